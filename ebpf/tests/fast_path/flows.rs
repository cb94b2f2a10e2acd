//! Tests of flows that get in one another's way, and of silent tasks and strangers.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_model::Protocol;
use portolan_testbed::{Node, http_get};
use rustix::net::{AddressFamily, SocketType, sockopt::set_socket_reuseaddr};

use crate::{cluster::Cluster, reach::whoami};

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
    let mut open = to
        .iter()
        .map(|(node, port)| connect_from(&client, 40_000, cluster.nodes[*node].at(*port)))
        .collect::<Result<Vec<_>>>()?;
    for _ in 0..2 {
        for stream in &mut open {
            assert_eq!(ask(stream)?, "10.208.3.2");
        }
    }
    let repeated = client.run(["nstat", "-asz", "TcpExtTCPSynRetrans"])?.stdout;
    assert_eq!(repeated.split_whitespace().nth(2), Some("0"), "{repeated}");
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

/// Sends a request on a connection. Returns the address of the task that answers.
fn ask(stream: &mut TcpStream) -> Result<String> {
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")?;
    let mut answer = [0; 1024];
    let length = stream.read(&mut answer)?;
    let text = String::from_utf8_lossy(&answer[..length]).into_owned();
    ensure!(length > 0, "closed");
    let body = text.rsplit("\r\n\r\n").next().unwrap_or_default();
    Ok(body.split(' ').next().unwrap_or_default().to_owned())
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
