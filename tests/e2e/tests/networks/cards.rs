//! A network card that is added while the agent runs, removed, and added again.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, on_both_planes};
use portolan_testbed::{LoadOptions, Namespace, Protocol, wait_until};

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '8080:80/udp']
";
/// The deadline for the plane to serve a new card.
const NOTICED: Duration = Duration::from_secs(2);

/// The first node's address on its second card. The client there has 10.78.0.101.
const OTHER: &str = "10.78.0.11";

/// Adds a network card to a node, with a client at its other end.
fn plug_in(cluster: &Cluster, client: &Namespace) -> Result<()> {
    let (node, name) = (cluster.node(0), client.name());
    let both = [
        (&**node, format!("link add eth1 type veth peer name eth0 netns {name}")),
        (&**node, format!("address add {OTHER}/24 dev eth1")),
        (&**node, "link set eth1 up".to_owned()),
        (client, "address add 10.78.0.101/24 dev eth0".to_owned()),
        (client, "link set eth0 up".to_owned()),
    ];
    for (machine, args) in both {
        machine.run(["ip"].into_iter().chain(args.split(' ')))?;
    }
    Ok(())
}

/// Checks that the plane serves clients behind the card.
fn is_served(cluster: &Cluster, client: &Namespace) -> Result<()> {
    let to: SocketAddr = format!("{OTHER}:8080").parse()?;
    let begin = Instant::now();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        // The relay answers until the fast path has noticed the card.
        let left = NOTICED.saturating_sub(begin.elapsed());
        wait_until(left, format!("{to}/{protocol} is served"), || {
            cluster.ask_from(client, to, protocol)?;
            Ok(Some(()))
        })?;
        let seen = cluster.answers_from(client, to, protocol, 8)?;
        // The load takes part in the same round robin, so the distribution is not exact.
        ensure!(seen.len() == 2, "{to}/{protocol}: {seen:?}");
    }
    Ok(())
}

on_both_planes! {
    a_card_serves_soon_after_it_came_also_when_it_comes_back,
}

fn a_card_serves_soon_after_it_came_also_when_it_comes_back(plane: Plane) -> Result<()> {
    let (cluster, _tasks) =
        Cluster::with_web("card", Options::nodes(2).plane(plane), STACK, [0, 1])?;
    // Clients of the first card must not notice the changes of the second one.
    let load = cluster.load(cluster.node(0).at(8080), LoadOptions::per_second(50))?;
    let client = cluster.lab.task("behind")?;
    plug_in(&cluster, &client)?;
    is_served(&cluster, &client)?;
    cluster.node(0).run(["ip", "link", "del", "eth1"])?;
    plug_in(&cluster, &client)?;
    is_served(&cluster, &client)?;
    cluster.node(0).run(["ip", "link", "del", "eth1"])?;
    // A removed card is not reported as a problem.
    cluster.wait_no_problem(0)?;
    load.stop()?.without_failures()?;
    Ok(())
}
