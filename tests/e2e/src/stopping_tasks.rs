//! Removing a Swarm's tasks while slow clients use them.

use std::{
    io::{Write, read_to_string},
    net::{SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_testbed::{Engine, Protocol, wait_until};

use crate::{Cluster, PATIENCE};

const PORT: u16 = 8090;
/// How long a client waits between its connection and its request.
const THINK_TIME: Duration = Duration::from_millis(400);
const CLIENTS: usize = 6;

/// Checks that scaling down cuts no request. If Docker has a balancer, which it empties first, the server exits immediately.
pub fn finish_their_requests(cluster: &mut Cluster) -> Result<()> {
    let cluster = &*cluster;
    let signal = if Engine::has_balancer() { "KILL" } else { "TERM" };
    let create = format!("service create -d --name brief --replicas 3 --stop-signal {signal}");
    cluster.docker(0, &format!("{create} -p {PORT}:80 web:blue"))?;
    cluster.wait_served("brief", 3)?;
    let at = cluster.node(0).at(PORT);
    wait_until(PATIENCE, "all tasks answer", || {
        Ok((cluster.answers(at, Protocol::Tcp, 9)?.len() == 3).then_some(()))
    })?;

    let is_over = AtomicBool::new(false);
    let ask_until_over = || {
        let mut answers = 0;
        while !is_over.load(Ordering::Relaxed) {
            ask_slowly(at).with_context(|| format!("after {answers} answers"))?;
            answers += 1;
        }
        Ok(answers)
    };
    thread::scope(|scope| {
        let clients: Vec<_> =
            (0..CLIENTS).map(|_| scope.spawn(|| cluster.client.enter(ask_until_over))).collect();
        let scaled = [2, 1].into_iter().try_for_each(|tasks| scale_down(cluster, tasks));
        is_over.store(true, Ordering::Relaxed);
        for client in clients {
            let answers = client.join().map_err(|_| anyhow!("a client panicked"))??;
            ensure!(answers > 1, "a client got only {answers} answers");
        }
        scaled
    })
}

/// Returns once the removed task's container has ended.
fn scale_down(cluster: &Cluster, tasks: usize) -> Result<()> {
    wait_until(2 * PATIENCE, format!("{tasks} tasks are left"), || {
        // The Swarm may drop an update that coincides with a change of a task.
        cluster.docker(0, &format!("service scale -d brief={tasks}"))?;
        let mut running = 0;
        for node in 0..cluster.len() {
            running += cluster.docker(node, "ps -qf name=brief")?.lines().count();
        }
        Ok((running == tasks).then_some(()))
    })
}

#[expect(clippy::disallowed_methods, reason = "the client's delay is what the test is about")]
fn ask_slowly(at: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&at, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    thread::sleep(THINK_TIME);
    stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;
    let answer = read_to_string(stream)?;
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer:?}");
    Ok(())
}
