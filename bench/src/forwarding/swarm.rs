//! Measures the mesh of a real Swarm, and then Portolan on the same nodes and with the same containers.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane};
use portolan_testbed::{Namespace, wait_until};

use super::{Comparison, ENTRY, FAR, demand_gate};
use crate::{
    machines::prepare,
    server::{Server, published},
};

pub(super) const MESH: &str = "Swarm's mesh";
pub(super) const PORTOLAN: &str = "fast path on that Swarm";

pub(super) fn measure(comparison: &mut Comparison) -> Result<()> {
    ensure!(Command::new("modprobe").arg("ip_vs").status()?.success(), "this kernel has no IPVS");
    let options = Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::prepare("bench", options)?;
    prepare(&cluster.lab, &[&cluster.client, cluster.node(ENTRY), cluster.node(FAR)])?;
    let _far = publish(&cluster, "far", FAR, 9000)?;
    let _near = publish(&cluster, "near", ENTRY, 9010)?;
    comparison.add(MESH, &cluster, 9000, false)?;
    comparison.add("Swarm's mesh, task on the entry node", &cluster, 9010, false)?;

    [ENTRY, FAR].into_iter().try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    ["far", "near"].into_iter().try_for_each(|service| cluster.wait_served(service, 1))?;
    comparison.add(PORTOLAN, &cluster, 9000, true)?;
    comparison.add("fast path on that Swarm, task on the entry node", &cluster, 9010, true)?;
    demand_gate(&cluster, "iptables -I DOCKER-USER")?;
    comparison.add("fast path on that Swarm, through the gate", &cluster, 9000, true)
}

/// Creates a service with one container on a node, and starts the servers in its network namespace.
fn publish(cluster: &Cluster, name: &str, node: usize, first: u16) -> Result<(Server, Namespace)> {
    let (ports, place) =
        (published(first), format!("node.hostname=={}", cluster.node(node).label()));
    let options = ports.iter().flat_map(|port| ["-p", port]).chain(["--constraint", &place]);
    cluster.engine(0)?.create_service(name, &options.collect::<Vec<_>>(), &["sleep", "1d"])?;
    let pid = wait_until(PATIENCE, "the container runs", || {
        let id = cluster.docker(node, &format!("ps -q -f name={name}"))?;
        let pid = cluster.docker(node, &format!("inspect -f {{{{.State.Pid}}}} {id}"))?;
        pid.parse().map(Some).context(pid)
    })?;
    let netns = Namespace::of_process(&format!("pt-{}-{name}", cluster.lab.prefix()), pid)?;
    prepare(&cluster.lab, &[&netns])?;
    Ok((Server::start(&netns)?, netns))
}
