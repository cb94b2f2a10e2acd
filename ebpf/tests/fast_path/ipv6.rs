//! Tests that IPv6 clients reach tasks at the tasks' own IPv6 addresses, and that tasks see the clients' addresses.

use std::net::Ipv6Addr;

use anyhow::{Result, ensure};
use portolan_model::{Protocol, claims, ipv6_of};
use portolan_testbed::{Namespace, http_get};

use crate::{
    cluster::{Cluster, spec},
    policies::{are_reset, listener, open, serve},
    reach::whoami,
};

/// A task on each node.
pub(crate) const TASKS: [(usize, &str); 2] = [(1, "10.208.1.2"), (2, "10.208.2.2")];

fn of(task: &str) -> Ipv6Addr {
    ipv6_of(claims::ingress_network().vni, task.parse().unwrap())
}

pub(crate) fn tasks(cluster: &Cluster) -> Result<[Namespace; 2]> {
    Ok([cluster.task(1, "t1", TASKS[0].1)?, cluster.task(2, "t2", TASKS[1].1)?])
}

#[test]
fn tasks_see_clients_of_both_families_in_turn() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let tasks = tasks(&cluster)?;
    let _nginx = [whoami(&tasks[0])?, whoami(&tasks[1])?];
    cluster.publish(8080, Protocol::Tcp, &TASKS);
    let client = cluster.lab.client("c1")?;
    for (n, node) in (1..).zip(&cluster.nodes) {
        let mut seen = Vec::new();
        for to in [node.at_v6(8080), node.at_v6(8080), node.at(8080), node.at(8080)] {
            seen.push(http_get(&client, &to.to_string())?.body);
        }
        let (six, four) = seen.split_at_mut(2);
        six.sort();
        four.sort();
        let mut expected = TASKS.map(|(_, task)| format!("{} {}", of(task), client.ipv6()));
        expected.sort();
        assert_eq!(six, expected, "one round: each of them once");
        assert_eq!(four, TASKS.map(|(_, task)| format!("{task} {}", client.ipv4())));
        ensure!(cluster.counter(n, "new_flow") == 4);
    }
    Ok(())
}

#[test]
fn an_idle_connection_is_reset_at_both_ends() -> Result<()> {
    let cluster = Cluster::new(2)?;
    let tasks = tasks(&cluster)?;
    let client = cluster.lab.client("c1")?;
    for (port, (at, task)) in (8080..).zip(TASKS.iter().zip(&tasks)) {
        let listener = listener(task, &of(at.1).to_string())?;
        let mut spec = spec(1, port, Protocol::Tcp, &[*at]);
        spec.policy.tcp_idle_ms = Some(300);
        serve(&cluster, 1, spec);
        let ends = open(&client, &listener, cluster.nodes[0].at_v6(port))?;
        are_reset(&cluster, &ends)?;
    }
    Ok(())
}
