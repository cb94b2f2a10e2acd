//! Tests of policies in special cases: callers that are tasks, an agent that is away, and tasks that refuse.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_model::Protocol;
use portolan_plane::DataPlane;
use portolan_testbed::{Namespace, wait_until};

use crate::cluster::{Cluster, TASKS, VIP, answer, connect, spec, udp, vip};

/// Opens a connection, and sends one byte each way.
fn open(client: &Namespace, task: &TcpListener, to: SocketAddr) -> Result<[TcpStream; 2]> {
    let mut there = connect(client, to)?;
    let mut here = task.accept()?.0;
    here.set_read_timeout(Some(Duration::from_secs(5)))?;
    there.write_all(b"x")?;
    here.read_exact(&mut [0])?;
    here.write_all(b"y")?;
    there.read_exact(&mut [0])?;
    Ok([there, here])
}

/// Sweeps until both ends of a connection are reset.
fn are_reset(cluster: &Cluster, ends: &[TcpStream; 2]) -> Result<()> {
    let reset = |stream: &TcpStream| -> Result<bool> {
        stream.set_nonblocking(true)?;
        let read = stream.peek(&mut [0]);
        Ok(matches!(read, Err(error) if error.kind() == ErrorKind::ConnectionReset))
    };
    let mut seen = [false; 2];
    wait_until(Duration::from_secs(5), "both ends are reset", || {
        let swept = cluster.threads[0].run(|inside| inside.plane().sweep().unwrap());
        ensure!(swept.untold == 0, "{swept:?}");
        for (seen, end) in seen.iter_mut().zip(ends) {
            *seen = *seen || reset(end)?;
        }
        Ok((seen == [true; 2]).then_some(()))
    })
}

fn listener(task: &Namespace) -> Result<TcpListener> {
    task.enter(|| Ok(TcpListener::bind("[::]:80")?))
}

#[test]
fn the_next_agent_resets_idle_connections_of_tasks_and_of_clients_of_both_families() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let (client, caller) = (cluster.lab.client("c1")?, cluster.task(1, "caller", "10.208.1.3")?);
    for (n, address) in TASKS {
        let task = cluster.task(n, &format!("t{n}"), address)?;
        let listener = listener(&task)?;
        for mut spec in [spec(1, 8080, Protocol::Tcp, &[(n, address)]), vip((n, address))] {
            spec.policy.tcp_idle_ms = Some(300);
            cluster.serve(1, spec);
        }
        let connections = [
            open(&client, &listener, cluster.nodes[0].at(8080))?,
            open(&client, &listener, cluster.nodes[0].at_v6(8080))?,
            open(&caller, &listener, (VIP, 80).into())?,
        ];
        cluster.threads[0].run(|inside| {
            inside.open();
            inside.configure();
        });
        connections.iter().try_for_each(|ends| are_reset(&cluster, ends))?;
        let stats = cluster.threads[0].run(|inside| inside.plane().stats());
        assert_eq!(stats.frontends.iter().map(|stats| stats.idle_timeouts).sum::<u64>(), 3);
        cluster.threads[0]
            .run(move |inside| inside.node_config.tasks.remove(&address.parse().unwrap()));
    }
    Ok(())
}

/// The client misses the first reset. Its next packet makes the task's end reset the connection again.
#[test]
fn an_end_that_missed_the_reset_learns_it_from_the_other() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let task = cluster.task(2, "t1", "10.208.2.2")?;
    let listener = listener(&task)?;
    let mut spec = spec(1, 8080, Protocol::Tcp, &[(2, "10.208.2.2")]);
    spec.policy.tcp_idle_ms = Some(300);
    cluster.serve(1, spec);
    let client = cluster.lab.client("c1")?;
    let [mut there, here] = open(&client, &listener, cluster.nodes[0].at(8080))?;
    client.run([
        "nft",
        "add table ip deaf; add chain ip deaf in { type filter hook input priority 0; }; \
         add rule ip deaf in tcp flags rst drop",
    ])?;
    wait_until(Duration::from_secs(5), "the connection is idle", || {
        let swept = cluster.threads[0].run(|inside| inside.plane().sweep().unwrap());
        Ok((swept.idle == 1).then_some(()))
    })?;
    client.run(["nft", "delete", "table", "ip", "deaf"])?;
    there.write_all(b"still there?")?;
    let read = there.read(&mut [0]).unwrap_err();
    assert_eq!(read.kind(), ErrorKind::ConnectionReset);
    let read = here.peek(&mut [0]).unwrap_err();
    assert_eq!(read.kind(), ErrorKind::ConnectionReset);
    Ok(())
}

/// A client that meets the closed port gets no error, and gets an answer the next time.
#[test]
fn a_closed_udp_port_is_not_the_clients_affair() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let tasks = [cluster.task(1, "t1", TASKS[0].1)?, cluster.task(2, "t2", TASKS[1].1)?];
    answer(&tasks[0], <[u8]>::to_vec)?;
    cluster.publish(8080, Protocol::Udp, &TASKS);
    let client = cluster.lab.client("c1")?;
    for _ in 0..4 {
        let socket = udp(&client, 0)?;
        socket.connect(cluster.nodes[0].at(8080))?;
        let ask = || socket.send(b"x").and_then(|_| socket.recv(&mut [0]));
        if let Err(error) = ask() {
            ensure!(error.kind() == ErrorKind::WouldBlock, "{error}");
            ask()?;
        }
    }
    ensure!(cluster.counter(1, "drop_refused") == 1);
    Ok(())
}
