//! The node's firewall, which the planes obey. The agent reads its rules and never changes them.
//!
//! The planes cannot apply all rules themselves. In that case the kernel sends the relay's packets
//! through Docker's chain for users ([`UserChain`]). If the port is a Swarm's and Docker does not serve a client, the
//! kernel leads it to the relay ([`detours`]).

mod detours;
mod user_chain;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ipnetwork::IpNetwork;
use portolan_firewall::{Clients, Family, Firewall, Link, Node, Translation};
use portolan_model::Protocol;
use portolan_netfilter::{Reader, Reading, UserChain, Watch};
use portolan_overlay::{LinkTable, NodeNetwork};
use portolan_plane::{Frontend, FrontendAddress, Frontends};
use portolan_relay::Relay;

use crate::balancer::has_ipvs;

/// The bridge of containers to which Docker forwards a Swarm's published ports.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// A port as firewall rules identify it.
type Port = (Protocol, u16);

/// The firewall as the thread of the planes sees it.
pub(crate) struct Watcher {
    pub(crate) reader: Reader,
    link_table: LinkTable,
    /// The last reading that succeeded.
    subnets: Subnets,
    /// The rules and the node from which the current firewall was made.
    known: Option<(Arc<Reading>, Node)>,
    user_chain: user_chain::Writer,
    detours: detours::Tables,
}

impl Watcher {
    /// Reads the rules of the calling thread's network namespace.
    pub(crate) fn start(watch: Watch, link_table: LinkTable) -> Self {
        Self {
            link_table,
            subnets: Subnets::new(),
            reader: Reader::start(watch),
            known: None,
            user_chain: user_chain::Writer::default(),
            detours: detours::Tables::new(),
        }
    }

    /// Returns the firewall if its rules or the node's links have changed since the last call.
    pub(crate) fn changed(&mut self, node_network: Option<&NodeNetwork>) -> Option<Arc<Firewall>> {
        if let Ok(subnets) = self.link_table.subnets() {
            self.subnets = subnets;
        }
        let node = node(node_network, &self.subnets);
        if self
            .known
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(&known.0, self.reader.reading()) && known.1 == node)
        {
            return None;
        }
        let reading = Arc::clone(self.reader.reading());
        let firewall = Firewall::new(reading.rules.clone(), node.clone());
        self.known = Some((reading, node));
        Some(Arc::new(firewall))
    }

    /// Returns the ports that Docker leads to Swarm's own mesh, even if that cannot serve them.
    pub(crate) fn dockers_ports(&self) -> BTreeSet<Port> {
        self.to_mesh().iter().map(|rule| rule.port).collect()
    }

    /// Returns the ports that Swarm's own mesh serves.
    fn served_by_mesh(&self) -> BTreeSet<Port> {
        let mut rules = self.to_mesh();
        if !rules.is_empty() && !has_ipvs() {
            let dead: BTreeSet<Port> =
                rules.iter().filter(|rule| rule.needs_ipvs()).map(|rule| rule.port).collect();
            // `nft` may list a rule of iptables too.
            rules.retain(|rule| !dead.contains(&rule.port));
        }
        rules.iter().map(|rule| rule.port).collect()
    }

    fn to_mesh(&self) -> Vec<&Translation> {
        let Some((reading, node)) = &self.known else {
            return Vec::new();
        };
        let gateway = gateway_subnets(node);
        reading.translations.iter().filter(|rule| rule.leads_to_mesh(&gateway)).collect()
    }

    /// Returns the ports that the node forwards to the same port on Docker's gateway bridge, each with the address there.
    pub(crate) fn gateway_targets(&self) -> BTreeSet<(Port, IpAddr)> {
        let Some((reading, node)) = &self.known else {
            return BTreeSet::new();
        };
        let gateway = gateway_subnets(node);
        let rules = reading.translations.iter();
        rules.filter_map(|rule| Some((rule.port, rule.target_in(&gateway)?))).collect()
    }

    /// Returns the ports that a rule of the node translates.
    pub(crate) fn translated(&self) -> BTreeSet<(Family, Port)> {
        self.reader.reading().translations.iter().map(|it| (it.family(), it.port)).collect()
    }

    /// Returns the published frontends that Swarm's own mesh serves for the same services.
    pub(crate) fn shared(&self, desired: &Frontends) -> BTreeSet<Frontend> {
        let ports = self.served_by_mesh().into_iter();
        let frontends = ports.map(|(protocol, port)| Frontend {
            address: FrontendAddress::Node,
            port,
            protocol,
        });
        frontends.filter(|one| desired.get(one).is_some_and(|spec| spec.policy.is_swarms)).collect()
    }

    /// Leads clients to the relay's sockets for the ports that it does not bind. Returns false if that fails.
    pub(crate) fn lead_to(&mut self, relay: &Relay, node_network: Option<&NodeNetwork>) -> bool {
        let detours = &relay.detours();
        self.detours.by_address = relay.detours_by_address();
        let resolvers = node_network.into_iter().flat_map(|node| {
            node.networks.values().map(|network| network.gateway).chain(node.resolver)
        });
        let served = self.served_by_mesh();
        let mut dead_ends = self.dockers_ports().into_iter().filter(|port| !served.contains(port));
        self.detours.has_dead_mesh |= dead_ends.any(|port| detours.contains_key(&port));
        self.detours.has_dead_mesh &= !has_ipvs();
        self.detours.program(detours, &served, &resolvers.collect());
        self.detours.problem.is_none()
    }

    /// Sends packets through the rules that only the kernel can apply. Returns the relay's ports whose packets pass `DOCKER-USER`.
    pub(crate) fn enforce(
        &mut self,
        firewall: &Firewall,
        desired: &Frontends,
        shared: &BTreeSet<Frontend>,
    ) -> BTreeSet<Port> {
        let Some((reading, _)) = &self.known else {
            return BTreeSet::new();
        };
        let mut via_docker_user = BTreeSet::new();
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
        }
        self.user_chain.update(via_docker_user, reading)
    }

    /// Returns the time after which [`Self::enforce`] has to be repeated, because `iptables` is slow or has failed.
    pub(crate) fn next_attempt(&self) -> Option<Duration> {
        self.user_chain.next_update()
    }

    /// Waits for `iptables`, which could otherwise restore a removed chain, or overwrite that of the next agent.
    pub(crate) fn finish(&mut self) {
        self.user_chain.wait(Duration::MAX);
    }

    /// Returns the reasons why some rules are not obeyed.
    pub(crate) fn problems(&self) -> Vec<String> {
        let user_chain = self.user_chain.error().map(|error| {
            format!("cannot apply the rules in DOCKER-USER to packets for the relay: {error}")
        });
        let tables = self.detours.problem.clone();
        self.reader.reading().problems().chain(user_chain).chain(tables).collect()
    }
}

/// Removes the rules that [`Watcher`] created in the kernel.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean() -> Result<(), String> {
    let reader = Reader::start(Watch::default());
    let chain = UserChain::default().install(&BTreeSet::new(), reader.reading());
    let tables = detours::Tables::new().table.remove();
    chain.and(tables).map_err(|error| error.to_string())
}

fn gateway_subnets(node: &Node) -> Clients {
    let gateway = node.containers.iter().filter(|link| link.name == GATEWAY_BRIDGE);
    gateway.map(|link| link.clients.clone()).collect()
}

/// The subnets of the node's links, by name.
type Subnets = BTreeMap<String, BTreeSet<IpNetwork>>;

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
    let forwarding = node_network.cards.iter().map(|(name, interface)| {
        let versions =
            [(interface.forwards_ipv4, Family::V4), (interface.forwards_ipv6, Family::V6)];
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
        // So a rule for the network interface applies to all clients from outside and to no containers.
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
