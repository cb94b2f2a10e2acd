//! Discovers the addresses and sockets of the containers. A written list would lack whatever Portolan adds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{installation, rows};
use portolan_testbed::wait_until;
use serde_json::Value;

use crate::{
    carrier::Carrier,
    container::Container,
    networks::LAN,
    workload::{Port, Workload},
    world::{CHANGE_TIMEOUT, NODES, Phase, World},
};

/// The name of the address that Swarm's mesh has on `docker_gwbridge`.
pub(crate) const BALANCER: &str = "Swarm's balancer";
/// The words with which the name of a published port's address begins.
pub(super) const PUBLISHED: &str = "port of";
const VIRTUAL: &str = "VIP on";

/// One socket of a container at one address.
#[derive(Debug)]
pub(super) struct Target<'a> {
    pub(super) container: &'a Container,
    /// The port at which the container listens.
    pub(super) port: Port,
    pub(super) address: SocketAddr,
    /// The name of the address, such as `ingress` or `port of n1 on the LAN`.
    pub(super) way: String,
    pub(super) scope: Scope,
}

/// The sources that call an address.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    Global,
    OtherContainers,
    /// The node's processes, containers and neighbour.
    Node(usize),
    /// The node's processes.
    Loopback(usize),
}

impl Target<'_> {
    /// Returns the carrier of an answer, if the address is that of a published port.
    pub(super) fn carrier(
        &self,
        world: &World,
        peer: IpAddr,
        is_host_process: bool,
    ) -> Option<Carrier> {
        let workload = world.workloads.iter().find(|load| load.name == self.container.name)?;
        self.way.starts_with(PUBLISHED).then(|| {
            if world.is_engine_port(workload) {
                Carrier::Engine
            } else {
                Carrier::from_peer(&world.networks, peer, is_host_process)
            }
        })
    }
}

/// Returns true if Docker answers a question of the matrix through IPVS.
pub(crate) fn needs_ipvs(question: &str) -> bool {
    question.contains(PUBLISHED) && !question.contains("-> plain") || question.contains(VIRTUAL)
}

pub(super) fn discover<'a>(
    world: &World,
    workloads: &[Workload],
    containers: &'a [Container],
) -> Result<Vec<Target<'a>>> {
    let entrances = entrances(world, workloads)?;
    let virtual_addresses = virtual_addresses(world)?;
    let mut targets = Vec::new();

    for container in containers {
        let workload = world.workloads.iter().find(|workload| workload.name == container.name);
        let workload = workload.context("a container has no workload")?;

        let mut addresses = Vec::new();
        for ip in container.netns().addresses()? {
            addresses.push((ip, name(world, ip), Scope::OtherContainers));
        }
        for (_, ip) in virtual_addresses.iter().filter(|(service, _)| *service == container.name) {
            addresses.push((*ip, format!("{VIRTUAL} {}", name(world, *ip)), Scope::Global));
        }

        for port in listening_ports(container)? {
            for (ip, way, scope) in addresses.iter().cloned() {
                let address = SocketAddr::new(ip, port.number);
                targets.push(Target { container, port, address, way, scope });
            }
        }
        for &(published, port) in &workload.ports {
            for (ip, way, scope) in entrances.iter().cloned() {
                let address = SocketAddr::new(ip, published);
                targets.push(Target { container, port, address, way, scope });
            }
        }
    }
    Ok(targets)
}

/// A container runs a moment before its server listens. The probe has two ports on two protocols.
fn listening_ports(container: &Container) -> Result<Vec<Port>> {
    wait_until(CHANGE_TIMEOUT, format!("{} listens", container.name), || {
        let ports = container.listening_ports()?;
        ensure!(ports.len() >= 4, "only at {ports:?}");
        Ok(Some(ports))
    })
}

fn name(world: &World, address: IpAddr) -> String {
    let family = if address.is_ipv6() { " (IPv6)" } else { "" };
    format!("{}{family}", world.networks.name(address))
}

/// Returns each address of a node at which a published port might answer. The bridges of other subjects are left
/// out, so that the questions do not depend on which subjects run.
fn entrances(world: &World, workloads: &[Workload]) -> Result<Vec<(IpAddr, String, Scope)>> {
    let is_used_by = |workloads: &[Workload], ip: IpAddr| {
        let mut networks = workloads.iter().filter_map(|workload| workload.network);
        networks.any(|network| network.name == world.networks.name(ip))
    };

    let mut entrances = Vec::new();
    for node in 0..NODES {
        let way = |place: &str| format!("{PUBLISHED} n{} on {place}", node + 1);
        entrances.push((Ipv4Addr::LOCALHOST.into(), way("loopback"), Scope::Loopback(node)));

        for ip in world.host(node).addresses()? {
            if is_used_by(&world.workloads, ip) && !is_used_by(workloads, ip) {
                continue;
            }
            let is_lan = world.networks.name(ip) == LAN;
            let scope = if is_lan { Scope::Global } else { Scope::Node(node) };
            entrances.push((ip, way(&name(world, ip)), scope));
        }
        if world.has_ipvs {
            let balancer = world.networks.balancers.get(node).context("no balancer")?;
            entrances.push((*balancer, way(BALANCER), Scope::Node(node)));
        }
    }
    Ok(entrances)
}

/// Returns Docker's and Portolan's virtual addresses, each with its service's name.
fn virtual_addresses(world: &World) -> Result<Vec<(String, IpAddr)>> {
    let mut addresses = Vec::new();
    let mut add = |service: &Value, address: &Value| -> Result<()> {
        let service = service.as_str().context("a service has no name")?;
        let address = address.as_str().and_then(|cidr| cidr.split('/').next());
        addresses.push((service.to_owned(), address.context("a VIP has no address")?.parse()?));
        Ok(())
    };

    let services = world.workloads.iter().filter(|workload| workload.is_service());
    let names: Vec<&str> = services.map(|workload| workload.name.as_str()).collect();
    let inspected = world.sh(0, &format!("docker service inspect {}", names.join(" ")))?;
    for service in rows(&serde_json::from_str(&inspected)?) {
        for vip in service.pointer("/Endpoint/VirtualIPs").into_iter().flat_map(rows) {
            add(service.pointer("/Spec/Name").unwrap_or(&Value::Null), &vip["Addr"])?;
        }
    }

    if world.phase != Phase::DockerAlone {
        for service in rows(&installation::ask(world.cluster.engine(0)?, "services")?) {
            for vip in rows(&service["vips"]) {
                add(&service["name"], &vip[1])?;
            }
        }
    }
    Ok(addresses)
}
