//! Tests with much data, through the tunnel and without it.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_model::Protocol;
use portolan_testbed::{Lab, Namespace, Node, wait_until};

use crate::cluster::{Cluster, TASKS, VIP, connect, vip};

/// Sends 8 MiB both ways at once between a client and a task.
fn both_ways(client: &Namespace, task: &Namespace, to: SocketAddr) -> Result<()> {
    let listener = task.enter(|| Ok(TcpListener::bind("[::]:80")?))?;
    let ends = [connect(client, to)?, listener.accept()?.0];
    // The pattern shows if a byte is lost, repeated or misplaced.
    let data =
        &(0..8_usize << 20).map(|at| (at ^ (at >> 8) ^ (at >> 16)) as u8).collect::<Vec<_>>();
    thread::scope(|scope| {
        for mut end in &ends {
            end.set_read_timeout(Some(Duration::from_secs(30)))?;
            end.set_write_timeout(Some(Duration::from_secs(30)))?;
            scope.spawn(move || end.write_all(data).and(end.shutdown(Shutdown::Write)).unwrap());
            scope.spawn(move || {
                let mut got = Vec::new();
                end.read_to_end(&mut got).unwrap();
                assert!(got == *data, "{to}: the {} bytes differ", got.len());
            });
        }
        Ok(())
    })
}

fn fragments(node: &Namespace) -> Result<u64> {
    let text = node.run(["nstat", "-asz", "IpFragCreates"])?.stdout;
    let value = text.lines().find(|line| line.starts_with("IpFragCreates"));
    Ok(value.and_then(|line| line.split_whitespace().nth(1)).unwrap_or("0").parse()?)
}

#[test]
fn every_byte_arrives_through_the_tunnel_and_none_in_fragments() -> Result<()> {
    for mtu in [1400, 1500, 9000] {
        let cluster = Cluster::build(Lab::unique("bp")?.with_mtu(mtu), 2)?;
        let tasks = [cluster.task(1, "t1", TASKS[0].1)?, cluster.task(2, "t2", TASKS[1].1)?];
        let (client, caller) =
            (cluster.lab.client("c1")?, cluster.task(1, "caller", "10.208.1.3")?);
        for (at, task) in TASKS.into_iter().zip(&tasks) {
            cluster.publish(8080, Protocol::Tcp, &[at]);
            cluster.serve(1, vip(at));
            both_ways(&client, task, cluster.nodes[0].at(8080))?;
            both_ways(&client, task, cluster.nodes[0].at_v6(8080))?;
            both_ways(&caller, task, (VIP, 80).into())?;
        }
        for node in &cluster.nodes {
            ensure!(fragments(node)? == 0, "fragments at MTU {mtu}");
        }
    }
    Ok(())
}

/// Path MTU discovery (RFC 1191, RFC 8201) works both ways, through a tunnel that carries less than the links at its ends. TCP is
/// not tested, because it keeps to the segment size in its SYNs.
#[test]
fn senders_learn_the_size_that_fits_the_tunnel() -> Result<()> {
    senders_learn(Node::at, 1322)?;
    senders_learn(Node::at_v6, 1302)
}

/// `fits` is the largest payload of a datagram through the tunnel.
fn senders_learn(at: fn(&Node, u16) -> SocketAddr, fits: usize) -> Result<()> {
    let cluster = Cluster::build(Lab::unique("bp")?.with_mtu(1400), 2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    cluster.publish(8080, Protocol::Udp, &[(2, "10.208.2.2")]);
    let client = cluster.lab.client("c1")?;
    let here = task.enter(|| Ok(UdpSocket::bind("[::]:80")?))?;
    let there = client.enter(|| Ok(UdpSocket::bind(at(&client, 0))?))?;
    for socket in [&here, &there] {
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    }
    // The client leaves checksums to its card. The node's answer leaves by a card that computes none, so it has to be
    // complete.
    let card = cluster.nodes[0].underlay();
    cluster.nodes[0].run(["ethtool", "-K", card, "tx", "off"])?;
    let node = at(&cluster.nodes[0], 8080);
    let mut datagram = [0; 2000];
    let learns = |namespace: &Namespace, to: &str, from: &[&str]| {
        wait_until(Duration::from_secs(5), "the size is known", || {
            let ask = [&["ip", "route", "get", to], from].concat();
            Ok(namespace.run(ask)?.stdout.contains("mtu 1350").then_some(()))
        })
    };
    there.send_to(&[1; 1340], node)?;
    learns(&client, &node.ip().to_string(), &[])?;
    there.send_to(&vec![2; fits], node)?;
    let (length, from) = here.recv_from(&mut datagram)?;
    ensure!((length, datagram[0]) == (fits, 2), "{length}");

    // Give the task's link too large an MTU, as somebody may do by hand.
    let ip = "10.208.2.2".parse()?;
    let link = cluster.threads[1].run(move |inside| inside.node_config.tasks[&ip].link.clone());
    cluster.nodes[1].run(["ip", "link", "set", &link, "mtu", "1400"])?;
    task.run(["ip", "link", "set", "pt0", "mtu", "1400"])?;
    here.send_to(&[3; 1340], from)?;
    if node.is_ipv4() {
        learns(&task, &client.ipv4().to_string(), &["from", "10.208.2.2"])?;
    } else {
        // The task's kernel does not store a size for a route that a rule with ports selects. But it gets the message, and
        // connections obey it.
        wait_until(Duration::from_secs(5), "the task is told the size", || {
            let told = task.run(["nstat", "-as", "Icmp6InPktTooBigs"])?;
            Ok(told.stdout.contains("Icmp6InPktTooBigs").then_some(()))
        })?;
    }
    here.send_to(&vec![4; fits], from)?;
    let (length, _) = there.recv_from(&mut datagram)?;
    ensure!((length, datagram[0]) == (fits, 4), "{length}");
    assert_eq!((cluster.counter(1, "too_big"), cluster.counter(2, "too_big")), (1, 1));
    Ok(())
}
