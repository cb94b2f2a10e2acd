//! Tests of packets that come another way than their flow, and of tasks that take the place of others.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};
use etherparse::PacketBuilder;
use portolan_model::{NetworkLink, Protocol};
use portolan_testbed::wait_until;

use crate::cluster::{Cluster, answer, udp};

/// Sends a datagram until it is answered, because a busy machine may take longer than the socket's timeout.
fn ask(socket: &UdpSocket, to: SocketAddr) -> Result<Vec<u8>> {
    let mut answer = [0; 16];
    let (length, from) = wait_until(Duration::from_secs(10), format!("{to} answers"), || {
        socket.send_to(b"ask", to)?;
        Ok(socket.recv_from(&mut answer).ok())
    })?;
    ensure!(from == to, "{from}");
    Ok(answer[..length].to_vec())
}

/// Returns what a node sends to another one through the tunnel: a datagram in a packet in a frame, with the tunnel's
/// header. The frame names the task to which or from which the packet goes (`struct label` of `bpf/tunnel.h`).
fn tunnelled(
    vni: u32,
    kind: u8,
    task: (Ipv4Addr, u16),
    (from, to): (SocketAddrV4, SocketAddrV4),
    payload: &[u8],
) -> Vec<u8> {
    let ([a, b, c, d], [high, low]) = (task.0.octets(), task.1.to_be_bytes());
    let mut frame = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
    let label = PacketBuilder::ethernet2([2, 0, high, low, 0, 0], [2, kind, a, b, c, d]);
    let packet = label.ipv4(from.ip().octets(), to.ip().octets(), 64).udp(from.port(), to.port());
    packet.write(&mut frame, payload).unwrap();
    frame
}

const TO_TASK: u8 = 0x71;
const TO_CLIENT: u8 = 0x72;
/// The VNI of the ingress network.
const VNI: u32 = 4096;

#[test]
fn an_answer_by_a_node_that_is_not_the_tasks_is_dropped() -> Result<()> {
    let cluster = Cluster::new(3)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    answer(&task, |_| b"task".into())?;
    cluster.publish(8080, Protocol::Udp, &[(2, "10.208.2.2")]);
    let client = cluster.lab.client("c1")?;
    let socket = udp(&client, 40_000)?;
    let node = cluster.nodes[0].at(8080);
    assert_eq!(ask(&socket, node)?, b"task");
    let way = (
        SocketAddrV4::new(cluster.nodes[0].ipv4(), 8080),
        SocketAddrV4::new(client.ipv4(), 40_000),
    );
    let task = ("10.208.2.2".parse()?, 80);
    let forged = tunnelled(VNI, TO_CLIENT, task, way, b"forged");
    let tunnel = cluster.nodes[0].at(4789);
    cluster.nodes[2].enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(&forged, tunnel)?))?;
    ensure!(socket.recv(&mut [0; 16]).is_err(), "it reached the client");
    assert_eq!(cluster.counter(1, "drop_misdirected"), 1);
    // The same packet counts as an answer if the task's own node sends it. The flow must not be idle by then.
    assert_eq!(ask(&socket, node)?, b"task");
    cluster.nodes[1].enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(&forged, tunnel)?))?;
    let mut answer = [0; 16];
    let length = socket.recv(&mut answer)?;
    assert_eq!(&answer[..length], b"forged");
    Ok(())
}

/// The old task's flow ended with it, whatever node it came through.
#[test]
fn a_task_with_the_address_of_another_has_none_of_its_flows() -> Result<()> {
    let cluster = Cluster::new(3)?;
    let task = cluster.task(3, "t1", "10.208.3.2")?;
    answer(&task, |_| b"old".into())?;
    cluster.publish(8080, Protocol::Udp, &[(3, "10.208.3.2")]);
    let client = cluster.lab.client("c1")?;
    let socket = udp(&client, 40_000)?;
    assert_eq!(ask(&socket, cluster.nodes[0].at(8080))?, b"old");
    cluster.threads[2].run(|inside| inside.overlay.detach(&"t1".parse().unwrap()).unwrap());
    drop(task);
    let task = cluster.task(3, "t2", "10.208.3.2")?;
    answer(&task, |_| b"new".into())?;
    // Ask through another node, from the same port.
    assert_eq!(ask(&socket, cluster.nodes[1].at(8080))?, b"new");
    assert_eq!(cluster.counter(3, "port_changed"), 0);
    Ok(())
}

#[test]
fn a_member_reaches_a_task_by_the_tasks_own_vni_alone() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    cluster.threads[1].run(|inside| {
        let ingress = inside.node_config.networks.values().next().unwrap();
        let second = NetworkLink {
            vni: 4097,
            subnet: "10.20.0.0/16".parse().unwrap(),
            ranges: ["10.20.0.0/16".parse().unwrap()].into(),
            gateway: [10, 20, 2, 0].into(),
            ..ingress.clone()
        };
        let networks = &mut inside.node_config.networks;
        networks.insert("second".parse().unwrap(), second);
        inside.configure();
    });
    // Remove the packet filter, so that only the programs protect the task.
    cluster.nodes[1].run(["nft", "delete", "table", "inet", "portolan_overlay"])?;

    let server = task.enter(|| Ok(UdpSocket::bind("10.208.2.2:80")?))?;
    server.set_read_timeout(Some(Duration::from_millis(500)))?;
    let member = cluster.nodes[0].enter(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let client = SocketAddrV4::new([192, 0, 2, 1].into(), 4000);
    let way = (client, SocketAddrV4::new(cluster.nodes[0].ipv4(), 8080));
    let send = |vni| {
        let frame = tunnelled(vni, TO_TASK, ("10.208.2.2".parse()?, 80), way, b"x");
        member.send_to(&frame, cluster.nodes[1].at(4789))?;
        anyhow::Ok(server.recv_from(&mut [0; 1]).map(|(_, from)| from))
    };
    // The second round tests a known flow.
    for dropped in 1..=2 {
        let got = send(4097)?.map_err(|error| error.kind());
        ensure!(got == Err(ErrorKind::WouldBlock), "{got:?}");
        assert_eq!(cluster.counter(2, "drop_misdirected"), dropped);
        assert_eq!(send(VNI)?.unwrap(), client.into());
    }
    Ok(())
}
