//! IPv6 at a task's end.
//!
//! The client is an address on the node's loopback link. Its packets reach the task through the network's bridge, not
//! through the fast path. So this test sets up what the fast path does not need: IPv6 on the bridge, the gateway's
//! address, a route, and an open packet filter.

use std::{
    io::{Read, Write},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_model::{Protocol, ipv6_of};
use portolan_overlay::{Overlay, PortRange};
use portolan_testbed::Namespace;

use crate::{
    cluster::{Cluster, ip},
    lifecycle::{assert_same, state},
    outside::like_docker,
};

const CLIENT: &str = "2001:db8::7";
const PORT: u16 = 5300;
const ON: [(&str, &str); 1] = [("ingress", "10.208.1.2")];
const SOON: Duration = Duration::from_secs(2);

pub(crate) fn own() -> Ipv6Addr {
    ipv6_of(4096, ip(ON[0].1))
}

/// Returns a node, and a namespace with IPv6 disabled, as in containers.
pub(crate) fn node() -> Result<(Cluster, Namespace)> {
    let cluster = Cluster::new("ov", 1)?;
    cluster.reconcile()?;
    let task = cluster.lab.task("t1")?;
    task.run(
        "sysctl -qw net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1"
            .split(' '),
    )?;
    Ok((cluster, task))
}

/// Attaches the namespace to the ingress network, and makes the bridge carry IPv6.
pub(crate) fn attach(cluster: &Cluster, task: &Namespace, ipv6: bool) -> Result<()> {
    let mut request = cluster.attachment(1, task, "t1", &ON);
    if ipv6 {
        let served = [Protocol::Tcp, Protocol::Udp].map(|protocol| PortRange {
            protocol,
            first: PORT,
            last: PORT + 1,
        });
        request.endpoints[0].ipv6.extend(served);
        request.endpoints[0].udp.insert(served[1]);
    }
    cluster.overlays[0].run(move |overlay| overlay.attach(&request))?;
    let gateway = ipv6_of(4096, ip("10.208.1.0"));
    for command in [
        "sysctl -qw net.ipv6.conf.ptbr4096.disable_ipv6=0 net.ipv6.conf.lo.disable_ipv6=0",
        &format!("ip -6 addr replace {gateway}/96 dev ptbr4096 nodad"),
        &format!("ip -6 addr replace {CLIENT}/128 dev lo nodad"),
        "nft flush ruleset",
    ] {
        cluster.nodes[0].run(command.split(' '))?;
    }
    // This filter comes before the source filter, as the fast path's program does.
    let pass = "for link in $(ip -br link show type veth | cut -d@ -f1 | grep ^ptv); do
        tc filter add dev $link ingress pref 1 protocol ipv6 u32 match u32 0 0 classid 1:1
    done";
    cluster.nodes[0].run(["sh", "-ec", pass])?;
    Ok(())
}

/// Starts a server that is bound to no address. It answers a datagram with as many bytes as the datagram says, and a
/// connection with the client's address.
fn serve(task: &Namespace) -> Result<()> {
    let (udp, tcp) = task.enter(|| {
        let udp = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT))?;
        Ok((udp, TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?))
    })?;
    thread::spawn(move || {
        let mut request = [0; 16];
        while let Ok((length, from)) = udp.recv_from(&mut request) {
            let asked = std::str::from_utf8(&request[..length]).unwrap();
            drop(udp.send_to(&vec![b'x'; asked.parse().unwrap()], from));
        }
    });
    thread::spawn(move || {
        while let Ok((mut stream, from)) = tcp.accept() {
            drop(stream.write_all(from.ip().to_string().as_bytes()));
        }
    });
    Ok(())
}

fn asks_udp(at: &Namespace, from: &str, to: Ipv6Addr, bytes: usize) -> Result<bool> {
    let socket = at.enter(|| Ok(UdpSocket::bind((from.parse::<Ipv6Addr>()?, 0))?))?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    // A connected socket receives only from this address.
    socket.connect((to, PORT))?;
    socket.send(bytes.to_string().as_bytes())?;
    let mut answer = vec![0; 1 << 16];
    Ok(socket.recv(&mut answer).is_ok_and(|length| length == bytes))
}

fn asks_tcp(at: &Namespace) -> Result<String> {
    use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
    let mut stream = at.enter(|| {
        let socket = socket(AddressFamily::INET6, SocketType::STREAM, None)?;
        bind(&socket, &SocketAddr::new(CLIENT.parse()?, 0))?;
        connect(&socket, &SocketAddr::new(own().into(), PORT)).context("connect")?;
        Ok(TcpStream::from(socket))
    })?;
    stream.set_read_timeout(Some(SOON))?;
    let mut seen = String::new();
    stream.read_to_string(&mut seen)?;
    Ok(seen)
}

fn answered(cluster: &Cluster) -> Result<()> {
    ensure!(asks_tcp(&cluster.nodes[0])? == CLIENT);
    for bytes in [5, 1400, 9000] {
        let answered = asks_udp(&cluster.nodes[0], CLIENT, own(), bytes)?;
        ensure!(answered, "{bytes} bytes are not answered");
    }
    Ok(())
}

#[test]
fn a_task_answers_clients_that_speak_ipv6() -> Result<()> {
    let (cluster, task) = node()?;
    attach(&cluster, &task, true)?;
    serve(&task)?;
    answered(&cluster)?;
    let addresses = task.run(["ip", "-6", "-o", "addr"])?.stdout;
    ensure!(addresses.lines().count() == 1, "{addresses}");
    Ok(())
}

#[test]
fn answers_leave_through_the_link_of_their_request() -> Result<()> {
    let (cluster, task) = node()?;
    let host = like_docker(&cluster, &task)?;
    for (at, command) in [
        (&task, "sysctl -qw net.ipv6.conf.dock0.disable_ipv6=0"),
        (&task, "ip -6 addr add fd00:17::2/64 dev dock0 nodad"),
        (&host, "ip -6 addr add fd00:17::1/64 dev far0 nodad"),
        (&task, "ip -6 route add default via fd00:17::1"),
    ] {
        at.run(command.split(' '))?;
    }
    attach(&cluster, &task, true)?;
    serve(&task)?;
    answered(&cluster)?;
    // A request through the other link is answered through it.
    ensure!(asks_udp(&host, "fd00:17::1", "fd00:17::2".parse()?, 5)?);
    // Connections that the task opens take the other link too.
    let way = task.run(["ip", "-6", "route", "get", "2001:db8::9"])?.stdout;
    ensure!(way.contains("via fd00:17::1"), "{way}");
    Ok(())
}

#[test]
fn ipv6_can_be_turned_on_and_off() -> Result<()> {
    let (cluster, task) = node()?;
    attach(&cluster, &task, false)?;
    let without = state(&task)?;
    ensure!(!without.contains("inet6"), "{without}");
    attach(&cluster, &task, true)?;
    serve(&task)?;
    let with = state(&task)?;
    answered(&cluster)?;
    // Attaching the namespace again changes nothing in it.
    attach(&cluster, &task, true)?;
    assert_same(&with, &state(&task)?);
    attach(&cluster, &task, false)?;
    assert_same(&without, &state(&task)?);
    Ok(())
}

#[test]
fn missing_ipv6_settings_are_restored() -> Result<()> {
    let (cluster, task) = node()?;
    attach(&cluster, &task, true)?;
    serve(&task)?;
    let before = state(&task)?;
    for command in [
        "sysctl -qw net.ipv6.conf.pt0.disable_ipv6=1",
        "ip -6 rule del ipproto udp sport 5300-5301",
    ] {
        task.run(command.split(' '))?;
    }
    ensure!(!asks_udp(&cluster.nodes[0], CLIENT, own(), 5)?);
    attach(&cluster, &task, true)?;
    assert_same(&before, &state(&task)?);
    answered(&cluster)
}

#[test]
fn detaching_leaves_nothing_in_the_task() -> Result<()> {
    let (mut cluster, task) = node()?;
    let _host = like_docker(&cluster, &task)?;
    task.run("ip link set lo up".split(' '))?;
    let before = state(&task)?;
    attach(&cluster, &task, true)?;
    ensure!(state(&task)?.contains("ip6 portolan_task"));
    // After a restart, the overlay knows the attachment only from the kernel.
    cluster.restart(1)?;
    cluster.overlays[0].run(|overlay: &mut Overlay| overlay.detach(&"t1".parse().unwrap()))?;
    assert_same(&before, &state(&task)?);
    Ok(())
}

/// Programs try the addresses of a name one after the other. An unreachable one must not delay them.
#[test]
fn ipv6_connections_of_the_task_fail_at_once() -> Result<()> {
    let (cluster, task) = node()?;
    attach(&cluster, &task, true)?;
    let (connected, took) = task.enter(|| {
        let to = SocketAddr::new("2001:db8::9".parse()?, 443);
        let began = Instant::now();
        let connected = TcpStream::connect_timeout(&to, Duration::from_secs(5));
        Ok((connected.map(drop), began.elapsed()))
    })?;
    ensure!(connected.is_err() && took < Duration::from_millis(500));
    // getaddrinfo(3) sorts addresses by this test.
    let socket = task.enter(|| Ok(UdpSocket::bind("[::]:0")?))?;
    ensure!(socket.connect("[2001:db8::9]:443").is_err());
    Ok(())
}

#[test]
fn a_link_too_narrow_for_ipv6_is_told() -> Result<()> {
    let (cluster, _task) = node()?;
    let why = || {
        cluster.overlays[0].run(|overlay| {
            overlay.node_network()?;
            anyhow::Ok(overlay.no_ipv6())
        })
    };
    ensure!(why()?.is_none());
    cluster.nodes[0].set_mtu(1300)?;
    ensure!(why()?.is_some_and(|why| why.contains("MTU of 1250")));
    Ok(())
}
