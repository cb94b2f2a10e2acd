//! The node's firewall, which the planes obey. The agent reads its rules and never changes them.
//!
//! The planes cannot apply all rules themselves. In that case the kernel sends the relay's packets
//! through Docker's chain for users ([`docker_user`]). If Docker serves a port, the kernel applies
//! the service's list of clients, which Docker does not know ([`docker_ports`]). If the port is a Swarm's and
//! Docker does not serve a client, the kernel leads it to the relay ([`detours`]).

mod detours;
mod docker_ports;
mod docker_user;
mod reading;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc,
        mpsc::{self, TryRecvError},
    },
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use portolan_firewall::{Clients, Family, Firewall, Link, Node};
use portolan_model::{Protocol, Snapshot};
use portolan_overlay::NodeNetwork;
use portolan_plane::{Frontend, FrontendAddress, Frontends};
use portolan_relay::Detours;

use docker_ports::DockerPorts;
use docker_user::DockerUser;
use reading::Reading;

use super::swarm_mesh;

/// The shortest pause after a check or a reading of the rules.
const PAUSE: Duration = Duration::from_millis(500);
/// The bridge of containers to which Docker forwards a Swarm's published ports.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// A port as firewall rules identify it.
type Port = (Protocol, u16);

/// The firewall as the thread of the planes sees it.
pub(crate) struct Watcher {
    reading: Arc<Reading>,
    paused_at: Instant,
    /// The next reading. A separate thread makes it, because it takes seconds if there are many rules.
    reader: Option<mpsc::Receiver<Reading>>,
    /// The rules and the node from which the current firewall was made.
    known: Option<(Arc<Reading>, Node)>,
    docker_user: DockerUser,
    docker_ports: DockerPorts,
    detours: detours::Tables,
}

impl Watcher {
    /// Reads the rules of the calling thread's network namespace.
    pub(crate) fn start() -> Self {
        Self {
            reading: Arc::new(Reading::new(None)),
            paused_at: Instant::now(),
            reader: None,
            known: None,
            docker_user: DockerUser::default(),
            docker_ports: DockerPorts::default(),
            detours: detours::Tables::default(),
        }
    }

    /// Starts to read the rules if they have changed. Call this every second.
    pub(crate) fn check(&mut self) {
        if self.is_reading() || self.paused_at.elapsed() < PAUSE {
            return;
        }
        self.paused_at = Instant::now();
        if self.reading.is_outdated() {
            let (before, (done, reader)) = (Arc::clone(&self.reading), mpsc::channel());
            crate::agent::spawn(c"firewall", move || drop(done.send(Reading::new(Some(&before)))));
            self.reader = Some(reader);
        }
    }

    /// Returns true while the rules are being read. Call [`Self::finish_reading`] soon then.
    pub(crate) const fn is_reading(&self) -> bool {
        self.reader.is_some()
    }

    /// Takes the new rules if they have been read, and returns true then. Does not wait.
    pub(crate) fn finish_reading(&mut self) -> bool {
        match self.reader.as_ref().map(mpsc::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return false,
            Some(Ok(reading)) => self.reading = Arc::new(reading),
            // The next check tries again.
            Some(Err(TryRecvError::Disconnected)) => {}
        }
        (self.reader, self.paused_at) = (None, Instant::now());
        true
    }

    /// Returns the firewall if its rules or the node's links have changed since the last call.
    pub(crate) fn changed(&mut self, node_network: Option<&NodeNetwork>) -> Option<Arc<Firewall>> {
        let node = node(node_network, &subnets());
        if self
            .known
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(&known.0, &self.reading) && known.1 == node)
        {
            return None;
        }
        let reading = Arc::clone(&self.reading);
        let firewall = Firewall::new(reading.rules.clone(), node.clone());
        self.known = Some((reading, node));
        Some(Arc::new(firewall))
    }

    /// Returns the ports that Docker leads to Swarm's own mesh.
    pub(crate) fn dockers_ports(&self) -> BTreeSet<Port> {
        let Some((reading, node)) = &self.known else {
            return BTreeSet::new();
        };
        let gateway = node.containers.iter().filter(|link| link.name == GATEWAY_BRIDGE);
        let gateway = gateway.map(|link| link.clients.clone()).collect();
        let of_mesh = reading.translations.iter().filter(|one| one.leads_to_mesh(&gateway));
        of_mesh.map(|one| one.port).collect()
    }

    /// Returns the published frontends that Swarm's own mesh serves for the same services.
    pub(crate) fn shared(&self, desired: &Frontends) -> BTreeSet<Frontend> {
        let ports = self.dockers_ports().into_iter();
        let frontends = ports.map(|(protocol, port)| Frontend {
            address: FrontendAddress::Node,
            port,
            protocol,
        });
        frontends.filter(|one| desired.get(one).is_some_and(|spec| spec.policy.is_swarms)).collect()
    }

    /// Leads clients to the relay's sockets for the ports of a Swarm's services.
    pub(crate) fn lead_to(&mut self, detours: &Detours, node_network: Option<&NodeNetwork>) {
        let resolvers = node_network.into_iter().flat_map(|node| {
            node.networks.values().map(|network| network.gateway).chain(node.resolver)
        });
        self.detours.program(detours, &self.dockers_ports(), &resolvers.collect(), &self.reading);
    }

    /// Sends packets through the rules that only the kernel can apply, and restricts the clients of
    /// the ports that Docker serves. Returns the relay's ports whose packets pass `DOCKER-USER`.
    pub(crate) fn enforce(
        &mut self,
        firewall: &Firewall,
        desired: &Frontends,
        shared: &BTreeSet<Frontend>,
        snapshot: &Snapshot,
    ) -> BTreeSet<Port> {
        let Some((reading, _)) = &self.known else {
            return BTreeSet::new();
        };
        let (mut via_docker_user, mut lists) = (BTreeSet::new(), BTreeMap::new());
        // Docker's mesh may take a port of its services at any moment.
        let has_ipvs = swarm_mesh::has_ipvs();
        let published = desired
            .values()
            .filter(|spec| !matches!(spec.frontend.address, FrontendAddress::Vip(..)));
        for spec in published {
            let port = (spec.frontend.protocol, spec.frontend.port);
            let verdict = firewall.verdict(port.0, port.1);
            let is_shared = shared.contains(&spec.frontend);
            // Swarm's mesh leaves IPv6 clients to the relay.
            if verdict.relay_can_ask
                && (!is_shared || verdict.by_docker_user.meets(&Family::V6.clients()))
            {
                via_docker_user.insert(port);
            }
            if !(is_shared || has_ipvs && spec.policy.is_swarms) {
                continue;
            }
            let service = snapshot.services.get(&spec.service);
            let allow = service.map_or(&[][..], |view| &view.service.allow);
            // The kernel applies all other rules to Docker's packets anyway.
            let mut clients = Clients::all().less(&verdict.closed_beside_docker);
            if !allow.is_empty() {
                clients = clients.and(&allow.iter().copied().collect());
            }
            lists.insert(port, clients);
        }
        lists.retain(|_, list| *list != Clients::all());
        self.docker_ports.limit(lists, reading);
        self.docker_user.install(via_docker_user, reading)
    }

    /// Returns the reasons why some rules are not obeyed.
    pub(crate) fn problems(&self) -> Vec<String> {
        let unread = self.reading.problems.clone();
        let own = self
            .docker_user
            .problem
            .iter()
            .chain(&self.docker_ports.problem)
            .chain(&self.detours.problem);
        unread.into_iter().chain(own.cloned()).collect()
    }
}

/// Removes the rules that [`Watcher`] created in the kernel.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean() -> Result<(), String> {
    let reading = Reading::new(None);
    let (mut user, mut ports) = (DockerUser::default(), DockerPorts::default());
    user.install(BTreeSet::new(), &reading);
    ports.limit(BTreeMap::new(), &reading);
    let mut detours = detours::Tables::default();
    detours.program(&Detours::new(), &BTreeSet::new(), &BTreeSet::new(), &reading);
    match user.problem.or(ports.problem).or(detours.problem) {
        Some(problem) => Err(problem),
        None => Ok(()),
    }
}

/// The subnets of the node's links, by name.
type Subnets = BTreeMap<String, BTreeSet<IpNetwork>>;

/// Reads the subnets of all links from the kernel.
fn subnets() -> Subnets {
    let ip = |address: Option<SockaddrStorage>| {
        let address = address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())))
    };
    let mut subnets = Subnets::new();
    for interface in getifaddrs().into_iter().flatten() {
        let of_link = subnets.entry(interface.interface_name).or_default();
        let network = ip(interface.address)
            .zip(ip(interface.netmask))
            .and_then(|(ip, mask)| IpNetwork::with_netmask(ip, mask).ok());
        // All links have the same `fe80::/64`.
        let apart = |network: &IpNetwork| !matches!(network.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        of_link.extend(network.filter(apart));
    }
    subnets
}

/// Returns the links and addresses for which the rules are evaluated. Until the overlay has read
/// the node's links, clients may use any of them.
fn node(node_network: Option<&NodeNetwork>, subnets: &Subnets) -> Node {
    let link = |name: &String| Link {
        name: name.clone(),
        clients: subnets.get(name).into_iter().flatten().copied().collect(),
    };
    // Docker forwards a Swarm's published ports to this bridge.
    let gateway = subnets.keys().filter(|name| *name == GATEWAY_BRIDGE).map(link);
    let mut containers: Vec<Link> = gateway.collect();
    let Some(node_network) = node_network else {
        let links = subnets.keys().filter(|name| *name != "lo");
        let links = links.map(|name| Link { name: name.clone(), clients: Clients::all() });
        let own = subnets.iter().filter(|(name, _)| *name != "lo").flat_map(|(_, all)| all);
        let own = own.map(IpNetwork::ip).collect();
        return Node { links: links.collect(), own, containers, ..Node::default() };
    };
    let near = node_network.containers.iter().copied().map(IpNetwork::V4);
    let near: Clients = near.collect();
    if containers.is_empty() {
        let bridges = node_network.outside.iter().map(link);
        containers.extend(bridges.filter(|bridge| bridge.clients.meets(&near)));
    }
    let links = node_network.outside.iter().chain(&node_network.without_ethernet);
    let links = links.map(|name| {
        let own = subnets.get(name).into_iter().flatten();
        let own: Clients = own.copied().collect();
        Link {
            name: name.clone(),
            // Only containers use a bridge of containers. All other clients use the other links.
            clients: if own.meets(&near) { own } else { Clients::all().less(&near) },
        }
    });
    // Clients outside the node cannot reach the DNS server's address.
    let own = node_network.own.iter().copied();
    let own = own.filter(|ip| node_network.resolver.is_none_or(|resolver| *ip != resolver));
    let gate = node_network.gate.as_ref().map(|gate| Link {
        name: gate.near_end.clone(),
        clients: gate.ranges.iter().copied().collect(),
    });
    let forwarding = node_network.cards.iter().map(|(name, card)| {
        let versions = [(card.forwards_ipv4, Family::V4), (card.forwards_ipv6, Family::V6)];
        let versions = versions.into_iter().filter(|(forwards, _)| *forwards);
        (name.clone(), versions.map(|(_, family)| family.clients()).collect())
    });
    let (own, forwarding) = (own.collect(), forwarding.collect());
    Node { links: links.collect(), own, containers, gate, forwarding }
}

#[cfg(test)]
mod tests {
    use portolan_firewall::Rules;

    use super::*;

    #[test]
    fn the_node_has_its_addresses_before_the_overlay_has_read_them() {
        let subnets = [("eth0", "192.0.2.7/24"), ("lo", "127.0.0.1/8")];
        let subnets =
            subnets.map(|(name, subnet)| (name.to_owned(), [subnet.parse().unwrap()].into()));
        assert_eq!(node(None, &subnets.into()).own, "192.0.2.7".parse().unwrap());
    }

    #[test]
    fn containers_come_by_their_bridge_and_all_others_by_the_card() {
        let subnets =
            [("eth0", "192.0.2.0/24"), ("docker0", "172.17.0.0/16"), ("lo", "127.0.0.0/8")];
        let subnets =
            subnets.map(|(name, subnet)| (name.to_owned(), [subnet.parse().unwrap()].into()));
        let subnets = Subnets::from(subnets);
        let node_network = NodeNetwork {
            outside: ["eth0", "docker0"].map(str::to_owned).into(),
            containers: ["172.17.0.0/16".parse().unwrap()].into(),
            own: ["192.0.2.7".parse().unwrap()].into(),
            ..NodeNetwork::default()
        };
        let node = node(Some(&node_network), &subnets);
        let near: Clients = "172.17.0.0/16".parse().unwrap();
        let link = |name: &str, clients| Link { name: name.to_owned(), clients };
        let others = Clients::all().less(&near);
        assert_eq!(node.links, [link("docker0", near), link("eth0", others)]);
        assert_eq!(node.own, "192.0.2.7".parse().unwrap());
        // So a rule for the network card applies to all clients from outside and to no containers.
        let mut rules = Rules::default();
        let example = "*filter\n:FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\n-A FORWARD -j DOCKER-USER\n\
                       -A DOCKER-USER ! -s 192.0.2.0/24 -i eth0 -j DROP\nCOMMIT\n";
        rules.add_legacy(Family::V4, example);
        let verdict = Firewall::new(rules, node).verdict(Protocol::Tcp, 80);
        assert!(verdict.deciding.is_empty(), "{verdict:?}");
        let [inside, outside] = ["172.17.0.9", "203.0.113.9"].map(|ip| ip.parse().unwrap());
        assert!(verdict.open.contains(inside) && !verdict.open.contains(outside));
    }
}
