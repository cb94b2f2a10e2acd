//! Balancing in a cluster whose nodes have different planes.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, Plane,
    answers::{by_label, checked_by_label, each},
};
use portolan_testbed::{Protocol, ask_from};

/// Starts three nodes, of which the second has no fast path, and a service `web` with these options.
fn mixed(prefix: &str, options: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(prefix, Options::nodes(3).plane(Plane::Ebpf))?;
    cluster.set_plane(1, Plane::Relay);
    for node in 0..3 {
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    let ports = "['8080:80', '8080:80/udp']";
    cluster
        .apply(0, &format!("services: {{web: {{ports: {ports}, x-portolan: {{{options}}}}}}}"))?;
    Ok(cluster)
}

/// Checks that each client gets the same task at every node, and that all tasks have clients.
fn same_task_everywhere(cluster: &Cluster, clients: &[SocketAddr], tasks: usize) -> Result<()> {
    let mut first = None;
    for node in 0..3 {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let mut asked =
                ask_from(&cluster.client, clients, cluster.node(node).at(8080), protocol)?;
            ensure!(by_label(&asked).len() == tasks, "{:?}", by_label(&asked));
            asked.sort_by_key(|one| one.client);
            let labels: Vec<_> = asked.chunks(1).map(by_label).collect();
            let first = first.get_or_insert_with(|| labels.clone());
            ensure!(labels == *first, "n{}, {protocol}: {labels:?}, not {first:?}", node + 1);
        }
    }
    Ok(())
}

#[test]
fn source_hash_gives_a_client_the_same_task_on_both_planes() -> Result<()> {
    let mut cluster = mixed("hash", "balancing: source-hash")?;
    let _tasks = [cluster.whoami("a1", 0, "web")?, cluster.whoami("a3", 2, "web")?];
    cluster.wait_served("web", 2)?;
    let clients = cluster.client.add_clients(40, (0..3).map(|node| cluster.node(node)))?;
    let clients: Vec<_> = clients.into_iter().map(|ip| (IpAddr::V4(ip), 0).into()).collect();
    same_task_everywhere(&cluster, &clients, 2)?;
    let _beyond_reach = cluster.whoami("a2", 1, "web")?;
    cluster.wait_served("web", 3)?;
    same_task_everywhere(&cluster, &clients, 3)
}

#[test]
fn a_task_without_the_fast_path_gets_its_share_and_the_others_see_the_client() -> Result<()> {
    let mut cluster = mixed("share", "")?;
    let _tasks = [
        cluster.whoami("a1", 0, "web")?,
        cluster.whoami("a2", 1, "web")?,
        cluster.whoami("b2", 1, "web")?,
        cluster.whoami("a3", 2, "web")?,
    ];
    cluster.wait_served("web", 4)?;
    let fair = each(&["a1", "a2", "a3", "b2"], 3);
    let client = SocketAddr::from((cluster.client.ipv4(), 0));
    for (node, protocol) in
        [0, 2].map(|node| [(node, Protocol::Tcp), (node, Protocol::Udp)]).concat()
    {
        let to = cluster.node(node).at(8080);
        let mut asked = Vec::new();
        for _ in 0..12 {
            asked.extend(ask_from(&cluster.client, &[client], to, protocol)?);
        }
        ensure!(by_label(&asked) == fair, "{to}/{protocol}: {:?}", by_label(&asked));
        asked.retain(|one| {
            by_label(std::slice::from_ref(one)).keys().all(|task| !task.ends_with('2'))
        });
        ensure!(checked_by_label(&asked)? == each(&["a1", "a3"], 3));
    }
    // The fast path does not carry these clients, so the relay balances them over all tasks.
    let ipv6 = (cluster.node(0).ipv6(), 8080).into();
    let seen = cluster.answers(ipv6, Protocol::Tcp, 12)?;
    ensure!(seen == fair, "{seen:?}");
    Ok(())
}
