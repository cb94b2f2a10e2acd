//! Portolan next to the routing mesh of a real Swarm, which needs IPVS.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, Plane};
use portolan_testbed::{Node, http_get, output_within, wait_until};

/// The maximum time for Docker to carry out a command.
const DOCKER: Duration = Duration::from_mins(1);

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels` runs it on one"]
fn a_real_swarm_keeps_its_mesh_and_gets_the_fast_path_before_it() -> Result<()> {
    load_ipvs()?;
    let mut cluster = Cluster::prepare("ipvs", Options::nodes(2).on(Machines::Swarm))?;
    cluster.load_images()?;
    // The tasks run on the second node, so the first one forwards.
    let create = "service create -d --constraint node.hostname==n2";
    cluster.docker(0, &format!("{create} --name web -p 8080:80 web:blue"))?;
    let client = cluster.client.ipv4().to_string();
    served(&cluster, "Swarm's own mesh", |seen| seen != client)?;
    ensure!(Path::new("/proc/net/ip_vs").exists(), "the mesh works without IPVS");

    cluster.docker(0, "network create -d overlay --attachable front")?;
    cluster.docker(0, &format!("{create} --name shop --network front web:blue"))?;

    // With the relay alone, Swarm's mesh serves the ports. The relay may still open a new port before Docker does.
    start_agents(&mut cluster, Plane::Relay)?;
    let listed = format!("--name listed -p 8081:80 --label portolan.allow={client}/32 web:blue");
    cluster.docker(0, &format!("{create} {listed}"))?;
    cluster.wait_served("listed", 1)?;
    let unwanted = cluster.lab.client("c2")?;
    are_served(&cluster, &unwanted, 8081, "Swarm's mesh applies a list", [true, false])?;
    are_served(&cluster, &unwanted, 8080, "a port without a list is open", [true, true])?;
    stop_agents(&mut cluster)?;

    start_agents(&mut cluster, Plane::Ebpf)?;
    cluster.wait_served("web", 1)?;
    served(&cluster, "the fast path", |seen| seen == client)?;
    let log = cluster.agent(0)?.log_text()?;
    ensure!(
        !log.contains("in use by another process on this node"),
        "Docker's ports count as failures: {log}"
    );
    println!("\nplane: ebpf before Swarm's");
    are_served(&cluster, &unwanted, 8081, "the fast path applies a list", [true, false])?;
    // The example of Docker's documentation.
    let link = cluster.node(0).underlay();
    let rule = format!("iptables -I DOCKER-USER -i {link} ! -s {client} -j DROP");
    cluster.node(0).run(rule.split(' '))?;
    are_served(&cluster, &unwanted, 8080, "a rule in DOCKER-USER holds", [true, false])?;

    is_taken_over_from_docker_29_8(&cluster)?;

    // Docker's virtual addresses work with IPVS, so the agents leave them alone.
    let line = "run --rm --network front web:green wget -qO- http://shop/page";
    ensure!(cluster.docker(0, line)?.starts_with("page: blue"), "a container does not find shop");
    ensure!(!cluster.bpf_dir(0).join("docker-v1").exists(), "Docker's addresses are replaced");

    stop_agents(&mut cluster)?;
    served(&cluster, "Swarm's own mesh again", |seen| seen != client)
}

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels` runs it on one"]
fn each_restriction_holds_beside_ipvs_or_is_reported() -> Result<()> {
    load_ipvs()?;
    let options = Options::nodes(1).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::start("entrances", options)?;
    cluster.load_images()?;
    portolan_e2e::entrances::try_all(&mut cluster)
}

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels` runs it on one"]
fn restrictions_hold_at_the_address_of_swarms_balancer() -> Result<()> {
    load_ipvs()?;
    let options = Options::nodes(1).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::start("balancer", options)?;
    cluster.load_images()?;
    cluster.docker(0, "service create -d --name web -p 8080:80 -p 8080:80/udp web:blue")?;
    cluster.wait_served("web", 1)?;

    let address = portolan_e2e::entrances::balancer_address(&cluster)?;
    portolan_e2e::entrances::try_balancer(&mut cluster, address)
}

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels` runs it on one"]
fn held_clients_do_not_fall_through_to_swarms_mesh() -> Result<()> {
    load_ipvs()?;
    let options = Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf);
    let cluster = Cluster::start("single", options.args(&["--ipv6-clients", "auto"]))?;
    cluster.load_images()?;
    portolan_e2e::one_replica::loses_no_client(&cluster, 10, Duration::from_secs(80))
}

#[test]
#[ignore = "needs a kernel with IPVS: `make test-kernels` runs it on one"]
fn a_server_that_exits_immediately_cuts_no_request() -> Result<()> {
    load_ipvs()?;
    let options = Options::nodes(1).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::start("stopping", options)?;
    cluster.load_images()?;
    portolan_e2e::stopping_tasks::finish_their_requests(&mut cluster)
}

/// Docker 29.8 needs the socket of a port, and has its rule in the chain `DOCKER`.
fn is_taken_over_from_docker_29_8(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(0);
    // The agents were there before this port.
    let holder = node.run("ss -Hltnp sport 8081".split(' '))?.stdout;
    ensure!(holder.contains("docker") && !holder.contains("portolan"), "{holder}");
    let as_29_8 = "iptables-save | sed 's/^-A DOCKER-INGRESS -p/-A DOCKER ! -i docker_gwbridge -p/' | iptables-restore";
    node.run(["sh", "-c", as_29_8])?;
    // The agent has read the new rules when it counts this one.
    node.run("iptables -A INPUT -s 192.0.2.1 -p tcp --dport 8080 -j DROP".split(' '))?;
    let status = wait_until(DOCKER, "the agent has read the rules", || {
        Ok(Some(cluster.cli(0, &["status"])?).filter(|status| status.contains("and 1 more")))
    })?;
    ensure!(status.contains("Swarm's own mesh") && !status.contains("another process"), "{status}");
    let client = cluster.client.ipv4().to_string();
    served(cluster, "the fast path", |seen| seen == client)?;
    // Docker's own socket accepts no connection.
    http_get(&cluster.client, &node.at_v6(8080).to_string()).map(drop)
}

fn start_agents(cluster: &mut Cluster, plane: Plane) -> Result<()> {
    for node in 0..cluster.len() {
        cluster.set_plane(node, plane);
        // Users do not name a plane to get the fast path.
        let args: &[&str] = if plane == Plane::Ebpf { &["--plane", "auto"] } else { &[] };
        cluster.start_agent_with(node, args)?;
    }
    cluster.wait_ready()
}

fn stop_agents(cluster: &mut Cluster) -> Result<()> {
    (0..cluster.len()).try_for_each(|node| cluster.stop_agent(node, Duration::from_secs(20)))
}

/// Waits until the first node serves the clients at a port as expected: the cluster's client, and the other one.
fn are_served(
    cluster: &Cluster,
    other: &Node,
    port: u16,
    what: &str,
    expected: [bool; 2],
) -> Result<()> {
    let url = format!("http://{}/", cluster.node(0).at(port));
    let curl = ["curl", "-sS", "--max-time", "2", &url];
    let done = wait_until(DOCKER, what, || {
        let answers = [cluster.client.output(curl)?, other.output(curl)?];
        let served = answers.map(|curl| curl.status.success());
        ensure!(served == expected, "{served:?}");
        Ok(Some(()))
    });
    done.with_context(|| cluster.cli(0, &["status"]).unwrap_or_default())
}

pub(crate) fn load_ipvs() -> Result<()> {
    let loaded = output_within(std::process::Command::new("modprobe").arg("ip_vs"), DOCKER)?;
    loaded.success().context("this kernel has no IPVS").map(drop)
}

/// Waits until the port answers on every node, and `right` accepts the client's address that the task sees.
pub(crate) fn served(cluster: &Cluster, by: &str, right: impl Fn(&str) -> bool) -> Result<()> {
    for node in 0..cluster.len() {
        let at = cluster.node(node).at(8080).to_string();
        wait_until(DOCKER, format!("{at} is served by {by}"), || {
            let answer = http_get(&cluster.client, &at)?.body;
            let seen = answer.lines().find_map(|line| line.strip_prefix("client: "));
            let (seen, _) =
                seen.and_then(|seen| seen.rsplit_once(':')).with_context(|| answer.clone())?;
            ensure!(right(seen), "the task sees {seen}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}
