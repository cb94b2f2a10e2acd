//! Tests of datagrams that are larger than every MTU on their way.

use std::time::Duration;

use anyhow::Result;
use portolan_model::Protocol;
use portolan_testbed::wait_until;

use crate::cluster::{Cluster, TASKS, answer, udp};

#[test]
fn large_datagrams_pass_both_ways_whole() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let mut namespaces = Vec::new();
    for (node, address) in TASKS {
        let task = cluster.task(node, &format!("t{node}"), address)?;
        answer(&task, |question| question.iter().rev().copied().collect())?;
        namespaces.push(task);
    }
    cluster.publish(8080, Protocol::Udp, &TASKS);
    let client = cluster.lab.client("c1")?;
    let node = cluster.nodes[0].at(8080);
    for size in [1_400, 1_440, 1_473, 1_481, 4_000, 30_000] {
        for _ in TASKS {
            let socket = udp(&client, 0)?;
            let question: Vec<u8> = (0..size).map(|n: u32| (n % 251) as u8).collect();
            let answered = || {
                socket.send_to(&question, node)?;
                let mut answer = vec![0; 65_536];
                let (length, from) = socket.recv_from(&mut answer)?;
                answer[..length].reverse();
                Ok(Some((from, answer[..length].to_vec())))
            };
            // The client may first have to learn that the datagram does not fit in one piece.
            let answer = wait_until(Duration::from_secs(3), format!("{size} bytes"), answered)?;
            assert!(answer == (node, question), "{size} bytes arrive as they were");
        }
    }
    // The client was told once.
    assert_eq!(cluster.counter(1, "too_big"), 1);
    let counts = |name| [1, 2].map(|node| cluster.counter(node, name));
    assert_eq!(counts("to_relay_fragment"), [0, 0]);
    assert_eq!(counts("drop_not_carried"), [0, 0]);
    Ok(())
}
