//! Tests of virtual addresses, in a network namespace that represents a node.
#![cfg(test)]

#[path = "relay/support.rs"]
#[expect(dead_code, reason = "the other tests use the rest")]
mod support;

use std::{
    collections::BTreeSet,
    io::Write,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};

use portolan_model::Protocol;
use portolan_plane::{FrontendAddress, FrontendSpec, contract};
use portolan_relay::REPLY_MARK;
use portolan_testbed::Namespace;

use crate::support::{Rig, ask, is_reset};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 224, 0, 200);
const BACKENDS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 224, 0, 2), Ipv4Addr::new(10, 224, 0, 3)];

/// A node and a task, which are connected by a veth pair.
struct Lab {
    node: Namespace,
    task: Namespace,
}

impl Lab {
    fn new(name: &str) -> Self {
        let namespace = |role: &str| Namespace::create(&format!("pt-rl-{name}-{role}")).unwrap();
        let (node, task) = (namespace("n"), namespace("t"));
        let run = |at: &Namespace, line: &str| drop(at.run(line.split(' ')).unwrap());
        run(&node, &format!("ip link add task type veth peer name eth0 netns {}", task.name()));
        run(&node, "ip addr add 10.224.0.1/24 dev task");
        run(&node, "ip link set task up");
        run(&task, "ip addr add 10.224.0.10/24 dev eth0");
        run(&task, "ip link set eth0 up");
        for ip in BACKENDS.iter().chain([&VIP]) {
            run(&node, &format!("ip addr add {ip}/32 dev task"));
        }
        Self { node, task }
    }

    /// Runs the test in the node's namespace. Each backend has a TCP and a UDP server on each port, which answer with
    /// their address.
    fn run(&self, test: impl FnOnce(Rig) + Send) {
        let inside = || {
            for ip in BACKENDS {
                for port in [80, 6379] {
                    serve((ip, port).into());
                }
            }
            let rig = Rig::new();
            self.lead_to(rig.relay.transparent_port());
            test(rig);
            Ok(())
        };
        self.node.enter(inside).unwrap();
    }

    /// Leads the packets for the virtual address to the relay, as the overlay's packet filter does.
    fn lead_to(&self, port: u16) {
        let rules = format!(
            "table ip lead {{
               chain prerouting {{
                 type filter hook prerouting priority raw;
                 meta mark {REPLY_MARK} accept
                 ip daddr {VIP} meta l4proto tcp tproxy to 127.0.0.1:{port}
                 ip daddr {VIP} meta l4proto udp tproxy to 127.0.0.1:{port}
               }}
             }}"
        );
        self.node.run(["nft", &rules]).unwrap();
    }
}

fn serve(address: SocketAddr) {
    let tcp = TcpListener::bind(address).unwrap();
    std::thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            let _ = stream.write_all(address.to_string().as_bytes());
        }
    });
    let udp = UdpSocket::bind(address).unwrap();
    std::thread::spawn(move || {
        let mut bytes = [0; 4000];
        while let Ok((_, from)) = udp.recv_from(&mut bytes) {
            let _ = udp.send_to(address.to_string().as_bytes(), from);
        }
    });
}

fn vip(protocol: Protocol) -> FrontendSpec {
    let mut spec = contract::spec(0, protocol, &BACKENDS);
    spec.frontend.address = FrontendAddress::Vip("back".parse().unwrap(), VIP.into());
    for backend in &mut spec.backends {
        backend.port = 0;
    }
    spec
}

fn ask_tcp(port: u16) -> String {
    ask((VIP, port).into()).unwrap()
}

/// Sends a datagram to the virtual address. The socket is not connected, so that the test sees the source address of
/// the answer.
fn ask_udp(port: u16) -> (String, SocketAddr) {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    // This datagram needs several packets.
    socket.send_to(&[b'?'; 3000], (VIP, port)).unwrap();
    let mut bytes = [0; 100];
    let (length, from) = socket.recv_from(&mut bytes).unwrap();
    (String::from_utf8_lossy(&bytes[..length]).into_owned(), from)
}

fn both_backends(port: u16) -> BTreeSet<String> {
    BACKENDS.iter().map(|ip| format!("{ip}:{port}")).collect()
}

#[test]
fn every_port_of_a_virtual_address_leads_to_that_port_of_the_tasks() {
    let lab = Lab::new("tcp");
    lab.run(|mut rig| {
        rig.serve(&vip(Protocol::Tcp));
        for port in [80, 6379] {
            let asked = lab.task.enter(|| Ok([ask_tcp(port), ask_tcp(port)])).unwrap();
            assert_eq!(BTreeSet::from(asked), both_backends(port));
            let on_the_node = BTreeSet::from([ask_tcp(port), ask_tcp(port)]);
            assert_eq!(on_the_node, both_backends(port));
        }
        rig.remove(&vip(Protocol::Tcp));
        assert!(is_reset(&ask((VIP, 80).into())));
    });
}

#[test]
fn answers_leave_from_the_virtual_address_and_port() {
    let lab = Lab::new("udp");
    lab.run(|mut rig| {
        rig.serve(&vip(Protocol::Udp));
        for port in [80, 6379] {
            let asked = lab.task.enter(|| Ok([ask_udp(port), ask_udp(port)])).unwrap();
            let on_the_node = [ask_udp(port), ask_udp(port)];
            for answers in [asked, on_the_node] {
                assert!(answers.iter().all(|(_, from)| *from == (VIP, port).into()));
                let names = answers.map(|(name, _)| name);
                assert_eq!(BTreeSet::from(names), both_backends(port));
            }
        }
    });
}

#[test]
fn a_port_that_no_task_has_is_refused_and_harms_no_other() {
    let lab = Lab::new("none");
    lab.run(|mut rig| {
        rig.serve(&vip(Protocol::Tcp));
        for _ in 0..3 {
            assert!(is_reset(&ask((VIP, 9).into())));
            assert_eq!(BTreeSet::from([ask_tcp(80), ask_tcp(80)]), both_backends(80));
        }
    });
}
