//! Tests of flows that get in one another's way, and of flows whose entries are lost.

use std::{
    io::Read,
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_model::Protocol;
use portolan_testbed::{Node, http_get, udp_ask};
use rustix::net::{AddressFamily, SocketType, sockopt::set_socket_reuseaddr};

use crate::{
    cluster::Cluster,
    ipv6::{TASKS, tasks},
    reach::whoami,
};

#[test]
fn udp_keeps_the_client_too() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let tasks = tasks(&cluster)?;
    for task in &tasks {
        let socket = task.enter(|| Ok(UdpSocket::bind("[::]:80")?))?;
        socket.set_read_timeout(Some(Duration::from_secs(20)))?;
        thread::spawn(move || {
            while let Ok((_, from)) = socket.recv_from(&mut [0; 16]) {
                socket.send_to(from.ip().to_canonical().to_string().as_bytes(), from).unwrap();
            }
        });
    }
    cluster.publish(8080, Protocol::Udp, &TASKS);
    let (client, node) = (cluster.lab.client("c1")?, &cluster.nodes[0]);
    for at in [Node::at, Node::at, Node::at_v6, Node::at_v6] {
        let answer = udp_ask(&client, at(node, 8080), b"who", Duration::from_secs(5))?;
        assert_eq!(String::from_utf8(answer)?, at(&client, 0).ip().to_string());
    }
    let stats = cluster.threads[0].run(|inside| portolan_plane::DataPlane::stats(inside.plane()));
    for (_, name, stats) in &stats.frontends[0].backends {
        assert_eq!(stats.flows, 2, "{name}");
        assert!(stats.bytes_in > 0 && stats.bytes_out > 0, "{name}: {stats:?}");
    }
    Ok(())
}

/// One client address and port reach one task through two published ports and three nodes. To the task, all these
/// connections would have the same ends, so it sees other ports of the client.
#[test]
fn the_same_client_address_is_several_connections() -> Result<()> {
    let cluster = Cluster::new(3)?;
    let task = cluster.task(3, "t1", "10.208.3.2")?;
    let _nginx = whoami(&task)?;
    for port in [8080, 8081] {
        cluster.publish(port, Protocol::Tcp, &[(3, "10.208.3.2")]);
    }
    let client = cluster.lab.client("c1")?;
    let to = [(0, 8080), (0, 8081), (1, 8080), (2, 8080)];
    let begun = Instant::now();
    let mut open = to
        .iter()
        .map(|(node, port)| connect_from(&client, 40_000, cluster.nodes[*node].at(*port)))
        .collect::<Result<Vec<_>>>()?;
    for _ in 0..2 {
        for stream in &mut open {
            assert_eq!(crate::life::ask(stream)?, "10.208.3.2");
        }
    }
    assert!(begun.elapsed() < Duration::from_millis(900), "at once");
    assert_eq!(cluster.counter(3, "port_changed"), 3);
    Ok(())
}

/// A client comes again from the same port, through another node. The task still remembers the old connection
/// (`TIME_WAIT`), and would refuse a new one with the same ends.
#[test]
fn a_port_that_was_just_closed_works_through_another_node() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    let listener = task.enter(|| Ok(TcpListener::bind("10.208.2.2:80")?))?;
    cluster.publish(8080, Protocol::Tcp, &[(2, "10.208.2.2")]);
    let client = cluster.lab.client("c1")?;
    for round in 0..6 {
        let begun = Instant::now();
        let mut open = connect_from(&client, 40_000, cluster.nodes[round % 2].at(8080))?;
        let (served, _) = listener.accept()?;
        assert!(begun.elapsed() < Duration::from_millis(200), "round {round}");
        // The task closes first, so TIME_WAIT is its own.
        drop(served);
        ensure!(open.read(&mut [0])? == 0);
    }
    Ok(())
}

/// Opens a connection from this port of the client, which may have been used before.
fn connect_from(client: &Node, port: u16, to: SocketAddr) -> Result<TcpStream> {
    client.enter(|| {
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
        set_socket_reuseaddr(&socket, true)?;
        rustix::net::bind(&socket, &SocketAddr::new(client.ipv4().into(), port))?;
        rustix::net::connect(&socket, &to)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        Ok(stream)
    })
}

/// The task's node may forget through which node a flow came.
#[test]
fn a_lost_way_back_never_shows_a_task_to_the_client() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    cluster.publish(8080, Protocol::Udp, &[(2, "10.208.2.2")]);
    let client = cluster.lab.client("c1")?;
    let listener = client.enter(|| Ok(UdpSocket::bind("0.0.0.0:40000")?))?;
    listener.set_read_timeout(Some(Duration::from_millis(300)))?;
    let to = SocketAddr::new(client.ipv4().into(), 40_000);
    task.enter(|| {
        // This reply belongs to no flow. It comes from the task's address, and there is no way back for it.
        let socket = UdpSocket::bind("10.208.2.2:80")?;
        socket.send_to(b"leak", to)?;
        Ok(())
    })?;
    ensure!(listener.recv(&mut [0; 16]).is_err(), "it reached the client");
    assert_eq!(cluster.counter(2, "drop_no_back"), 1);
    Ok(())
}

/// A dead backend costs a new connection one retransmission, and later ones nothing.
#[test]
fn a_silent_backend_is_left_after_one_retransmission() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let live = cluster.task(2, "t1", "10.208.2.2")?;
    let _nginx = whoami(&live)?;
    // A task has this address, but it drops all packets.
    let deaf = cluster.task(2, "t2", "10.208.2.3")?;
    deaf.run(["ip", "link", "set", "lo", "up"])?;
    deaf.run(["nft", "add table ip deaf; add chain ip deaf in { type filter hook input priority 0; policy drop; }"])?;
    cluster.publish(8080, Protocol::Tcp, &[(2, "10.208.2.2"), (2, "10.208.2.3")]);
    let client = cluster.lab.client("c1")?;
    for _ in 0..6 {
        let answer = http_get(&client, &cluster.nodes[0].at(8080).to_string())?;
        assert!(answer.body.starts_with("10.208.2.2"));
    }
    assert_eq!(cluster.counter(1, "retried"), 1, "ejected from then on");
    Ok(())
}

/// The tunnel's port must not let in packets of strangers.
#[test]
fn a_tunnelled_packet_from_no_member_is_dropped() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    let _nginx = whoami(&task)?;
    cluster.publish(8080, Protocol::Tcp, &[(2, "10.208.2.2")]);
    let client = cluster.lab.client("c1")?;
    let node = cluster.nodes[0].at(8080).to_string();
    http_get(&client, &node)?;
    // Node 2 no longer counts node 1 as a member, and does not have the overlay's packet filter.
    cluster.nodes[1].run(["nft", "delete", "table", "inet", "portolan_overlay"])?;
    cluster.threads[1].run(|inside| {
        inside.node_config.peers.clear();
        inside.configure();
    });
    ensure!(http_get(&client, &node).is_err());
    ensure!(cluster.counter(2, "drop_not_member") > 0);
    Ok(())
}
