//! The rules that apply allow lists to the entrances that Docker carries, and close the entrances that would hide a required
//! client address.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    net::{IpAddr, Ipv4Addr},
};

use forwarding::planes::PlanesStatus;
use ipnetwork::IpNetwork;
use portolan_firewall::{Clients, Family};
use portolan_model::{Protocol, Restrictions};
use portolan_netfilter::{Chain, list};

use crate::list::{Carrier, Entrance, Role};

/// The node's own processes, and tasks that call a virtual address or the DNS server, are no clients of published ports.
pub(crate) const EXEMPT: &str = "iif lo accept\niifname \"ptbr*\" accept\niifname ptvx accept";
/// The only base chain that a node without containers can need. It closes the relay's listeners.
pub(crate) const LISTENERS_CHAIN: &str = "listeners";
/// A priority behind the gate's chains, which take the packets that they screen out of `input`.
pub(crate) const END_OF_INPUT: i32 = i32::MAX - 90;

/// Some ports of one protocol at one address, or at all addresses of an IP version. `Display` writes a condition for `nft`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortMatch {
    destination: Destination,
    ports: BTreeSet<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    family: Family,
    address: Option<IpAddr>,
    protocol: Protocol,
}

/// The treatment of new connections to some ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    /// Drop the clients outside these ranges, before Docker sees them.
    Allow(Allowed),
    /// The same, but only if Docker leads them to a container. Until then, the port may be another program's.
    AllowForwarded(Allowed),
    /// The same for a container's own address. The containers on its bridge are no clients.
    AllowRouted(Allowed),
    /// The same for the address of Swarm's balancer, where the containers on its bridge are clients too.
    AllowAtBalancer(Allowed),
    /// Refuse all clients that connect to that address.
    CloseBalancer,
    /// Keep all clients from the listeners on the node.
    CloseListener(Closure),
    /// The same for `docker-proxy` alone. The relay's sockets for a Swarm's ports are transparent, and stay open.
    CloseProxy(Closure),
    /// Keep all clients from Swarm's mesh.
    CloseMesh(Closure),
}

/// The clients that an `allow` option lets in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Allowed {
    ranges: Vec<IpNetwork>,
    lists: Vec<String>,
}

/// The answer to a client that is kept from an entrance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Closure {
    /// There is none, so the client tries again, and the fast path gets it then.
    Wait,
    Refuse,
}

/// The restrictions of all entrances, grouped into few rules.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rules {
    groups: BTreeMap<(Action, Destination), BTreeSet<u16>>,
    /// The clients that the node's firewall keeps from a port of the planes by a rule that Docker's packets do not pass.
    closed: BTreeMap<(Protocol, u16), Clients>,
    /// The address of the agent's DNS server.
    resolver: Option<Ipv4Addr>,
    /// The set of the engine's bridges in the syntax of `nft`.
    bridges: String,
}

impl Rules {
    pub(crate) fn new(
        all: &[Entrance],
        planes: &PlanesStatus,
        resolver: Option<Ipv4Addr>,
        bridges: String,
    ) -> Self {
        let mut rules = Self { resolver, bridges, ..Self::default() };
        // The ports that the fast path carries, or will carry once it is loaded.
        let fast = ports_of(all, Carrier::FastPath);
        let mesh = ports_of(all, Carrier::SwarmMesh);
        for entrance in all.iter().filter(|it| it.role != Role::Failed) {
            let destination = Destination::of(entrance);
            let is_fast = fast.contains(&(destination, entrance.port))
                || entrance.is_frontend && planes.fast.loading;
            let closure = if is_fast { Closure::Wait } else { Closure::Refuse };
            for action in actions(entrance, closure, mesh.contains(&(destination, entrance.port))) {
                rules.groups.entry((action, destination)).or_default().insert(entrance.port);
            }
            if entrance.is_frontend && entrance.carrier == Carrier::SwarmMesh {
                let verdict = planes.firewall.verdict(entrance.protocol, entrance.port);
                if !verdict.closed_beside_docker.is_empty() {
                    let closed = rules.closed.entry((entrance.protocol, entrance.port));
                    closed.or_insert_with(|| verdict.closed_beside_docker.clone());
                }
            }
        }
        rules
    }

    /// Returns the rules that `earlier` lacks. Those with long lists would refuse allowed clients at first, so only
    /// ports that are certainly new get them. If `earlier` is incomplete, no port counts as new.
    pub(crate) fn less(
        &self,
        earlier: &Self,
        is_whole: bool,
        is_long: impl Fn(&String) -> bool,
    ) -> Self {
        let mut groups = self.groups.clone();
        for ((action, destination), ports) in &mut groups {
            let has_long_list = action.allowed().is_some_and(|it| it.lists.iter().any(&is_long));
            if has_long_list && !is_whole {
                ports.clear();
            }
            let covering = earlier.groups.iter().filter(|((other, at), _)| {
                at == destination && (other == action || has_long_list && other.allowed().is_some())
            });
            for (_, covered) in covering {
                ports.retain(|port| !covered.contains(port));
            }
        }
        groups.retain(|_, ports| !ports.is_empty());
        Self { groups, resolver: self.resolver, bridges: self.bridges.clone(), ..Self::default() }
    }

    /// Returns only the chains that are needed, because each hook costs every packet.
    pub(crate) fn chains(&self) -> Vec<Chain> {
        let bridges = &self.bridges;
        let [mut prerouting, mut routed, mut forward, mut balancer, mut input] =
            [const { String::new() }; 5];
        // Writing to a string does not fail.
        for ((action, destination), ports) in &self.groups {
            let at = PortMatch { destination: *destination, ports: ports.clone() };
            let _ = match action {
                Action::Allow(allow) => writeln!(prerouting, "{at} {}", at.drop_others(allow)),
                Action::AllowRouted(allow) => {
                    writeln!(routed, "{at} fib daddr . iif oif missing {}", at.drop_others(allow))
                }
                Action::AllowForwarded(allow) => at.before_nat().try_for_each(|ports| {
                    writeln!(forward, "oifname {bridges} {ports} {}", at.drop_others(allow))
                }),
                Action::AllowAtBalancer(allow) => {
                    writeln!(balancer, "{at} {}", at.drop_others(allow))
                }
                Action::CloseBalancer => writeln!(balancer, "{at} {}", Closure::Refuse),
                Action::CloseMesh(closure) => at.before_nat().try_for_each(|ports| {
                    writeln!(forward, "oifname docker_gwbridge {ports} {closure}")
                }),
                Action::CloseListener(closure) => writeln!(input, "{at} {closure}"),
                Action::CloseProxy(closure) => {
                    writeln!(input, "{at} socket transparent 0 {closure}")
                }
            };
        }
        for ((protocol, port), clients) in &self.closed {
            for family in Family::BOTH {
                let Some(closed) = list(clients.and(&family.clients()).prefixes()) else {
                    continue;
                };
                let ip = header(family);
                let _ = writeln!(
                    prerouting,
                    "{protocol} dport {port} {ip} saddr {closed} counter drop"
                );
            }
        }
        let queries = self.resolver.map(|ip| format!("ip daddr {ip} th dport 53 accept\n"));
        let chains = [
            // This hook comes after connection tracking, and before Docker replaces the destination.
            (
                "lists",
                "prerouting priority mangle".to_owned(),
                format!(
                    "{EXEMPT}\nct state established,related accept\nfib daddr type != local accept\n{}",
                    queries.unwrap_or_default()
                ),
                prerouting,
            ),
            (
                "routed",
                "prerouting priority mangle".to_owned(),
                format!("{EXEMPT}\nct state established,related accept\n"),
                routed,
            ),
            (
                "forwarded",
                "forward priority -10".to_owned(),
                "ct state != new accept\nct status & dnat == 0 accept\n".to_owned(),
                forward,
            ),
            // The clients that Docker forwards from the node's addresses have passed the other chains.
            (
                "balancer",
                "forward priority -10".to_owned(),
                "oifname != docker_gwbridge accept\nct state established,related accept\nct status dnat accept\n"
                    .to_owned(),
                balancer,
            ),
            (
                LISTENERS_CHAIN,
                format!("input priority {END_OF_INPUT}"),
                format!("{EXEMPT}\ntcp flags & (syn | ack) != syn accept\n"),
                input,
            ),
        ];
        let used = chains.into_iter().filter(|(.., rules)| !rules.is_empty());
        let mut chains = Vec::new();
        if self.groups.keys().any(|(action, _)| action.refuses()) {
            chains.push(Chain::new("refuse", ["meta l4proto tcp reject with tcp reset", "reject"]));
        }
        for (name, hook, head, rules) in used {
            chains.push(Chain::hooked(name, format!("type filter hook {hook}"), [head, rules]));
        }
        chains
    }
}

fn ports_of(all: &[Entrance], carrier: Carrier) -> BTreeSet<(Destination, u16)> {
    let carried = all.iter().filter(|entrance| entrance.carrier == carrier);
    carried.map(|entrance| (Destination::of(entrance), entrance.port)).collect()
}

/// Returns the actions by which the restrictions of an entrance hold. [`crate::verdict::judge`] relies on them.
/// `is_in_mesh` is true if Swarm's mesh may serve the same port.
fn actions(entrance: &Entrance, closure: Closure, is_in_mesh: bool) -> Vec<Action> {
    let asked = &entrance.owner.restrictions;
    if entrance.carrier == Carrier::SwarmBalancer {
        return balancer_action(asked).into_iter().collect();
    }

    let mut all = Vec::new();
    if !asked.allow.is_empty() && !entrance.carrier.is_plane() {
        let allow = Allowed::of(asked);
        all.push(match (entrance.carrier, entrance.role) {
            (Carrier::DockerRoute, _) => Action::AllowRouted(allow),
            (Carrier::DockerNat, Role::Possible) => Action::AllowForwarded(allow),
            _ => Action::Allow(allow),
        });
    }
    if asked.requires_client_address && entrance.carrier.hides_clients() {
        // The relay refuses such clients too, but only this rule can let them wait.
        let is_mesh = entrance.carrier == Carrier::SwarmMesh;
        all.extend(is_mesh.then_some(Action::CloseMesh(closure)));
        all.extend((!is_mesh || !entrance.is_frontend).then_some(Action::CloseListener(closure)));
    }
    // Without an agent, Docker 29.8 and later take the relay's IPv6 clients to the mesh, which sends no PROXY header.
    if asked.requires_client_address
        && entrance.carrier == (Carrier::Relay { has_proxy_protocol: true })
        && is_in_mesh
    {
        all.push(Action::CloseProxy(closure));
    }
    all
}

/// Returns the action at the address of Swarm's balancer. Limits close it, because nothing could count its clients.
fn balancer_action(asked: &Restrictions) -> Option<Action> {
    if asked.requires_client_address || !asked.limits.is_none() {
        return Some(Action::CloseBalancer);
    }
    (!asked.allow.is_empty()).then(|| Action::AllowAtBalancer(Allowed::of(asked)))
}

impl Action {
    const fn allowed(&self) -> Option<&Allowed> {
        match self {
            Self::Allow(allowed)
            | Self::AllowForwarded(allowed)
            | Self::AllowRouted(allowed)
            | Self::AllowAtBalancer(allowed) => Some(allowed),
            _ => None,
        }
    }

    const fn refuses(&self) -> bool {
        matches!(
            self,
            Self::CloseBalancer
                | Self::CloseListener(Closure::Refuse)
                | Self::CloseProxy(Closure::Refuse)
                | Self::CloseMesh(Closure::Refuse)
        )
    }
}

impl Destination {
    const fn of(entrance: &Entrance) -> Self {
        Self { family: entrance.family, address: entrance.address, protocol: entrance.protocol }
    }
}

impl PortMatch {
    /// Returns the fewest conditions that match some entrances.
    pub(crate) fn of<'a>(entrances: impl Iterator<Item = &'a Entrance>) -> Vec<Self> {
        let mut groups: BTreeMap<Destination, BTreeSet<u16>> = BTreeMap::new();
        for entrance in entrances {
            groups.entry(Destination::of(entrance)).or_default().insert(entrance.port);
        }
        groups.into_iter().map(|(destination, ports)| Self { destination, ports }).collect()
    }

    /// Returns the conditions for the packets of connections to these ports, in both directions. Each needs its own rule.
    pub(crate) fn connections(&self) -> impl Iterator<Item = String> {
        let ip = header(self.destination.family);
        self.before_nat().map(move |ports| match self.destination.address {
            Some(address) => format!("{ports} ct original {ip} daddr {address}"),
            None => ports,
        })
    }

    /// Returns the same for packets whose destination Docker has replaced. They ignore the address.
    fn before_nat(&self) -> impl Iterator<Item = String> {
        let Destination { family, protocol, .. } = self.destination;
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for port in self.ports.iter().copied().map(u32::from) {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == port => *last = port,
                _ => runs.push((port, port)),
            }
        }
        runs.into_iter().map(move |(first, last)| {
            format!("meta nfproto {} {}", nfproto(family), original_ports(protocol, first, last))
        })
    }

    fn drop_others(&self, allowed: &Allowed) -> String {
        allowed.drop_others(self.destination.family)
    }

    /// Returns the condition for the clients of these ports that are not allowed, with a space at its end.
    pub(crate) fn forbidden(&self, allowed: &Allowed) -> String {
        format!("{self} {}", allowed.others(self.destination.family))
    }
}

impl Allowed {
    pub(crate) fn of(asked: &Restrictions) -> Self {
        Self { ranges: asked.allow.clone(), lists: asked.allow_lists.clone() }
    }

    /// Returns the end of a rule that drops all other clients of one IP version.
    pub(crate) fn drop_others(&self, family: Family) -> String {
        self.others(family) + "counter drop"
    }

    fn others(&self, family: Family) -> String {
        let ranges = self.ranges.iter().copied().collect::<Clients>().and(&family.clients());
        let lists = self.lists.iter().map(|name| format!("@{}{name}", list_prefix(family)));
        let sets = list(ranges.prefixes()).into_iter().chain(lists);
        sets.map(|set| format!("{} saddr != {set} ", header(family))).collect()
    }
}

/// Returns the condition for connections that were made to a range of ports, before NAT. A set would take fewer rules, but
/// nft 1.0 lists it in a form that it cannot load again, so a saved ruleset would fail as a whole.
pub(crate) fn original_ports(protocol: Protocol, first: u32, last: u32) -> String {
    let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
    format!("meta l4proto {protocol} ct original proto-dst {ports}")
}

/// Returns the start of the name of a named allow list's set. The list's name follows.
pub(crate) const fn list_prefix(family: Family) -> &'static str {
    match family {
        Family::V4 => "allow_ip_",
        Family::V6 => "allow_ip6_",
    }
}

impl fmt::Display for PortMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Destination { family, address, protocol } = self.destination;
        match address {
            Some(ip) => write!(f, "{} daddr {ip}", header(family))?,
            None => write!(f, "meta nfproto {}", nfproto(family))?,
        }
        write!(f, " {protocol} dport {}", list(&self.ports).unwrap_or_default())
    }
}

impl fmt::Display for Closure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Wait => "counter drop",
            Self::Refuse => "counter goto refuse",
        })
    }
}

pub(crate) const fn header(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

pub(crate) const fn nfproto(family: Family) -> &'static str {
    match family {
        Family::V4 => "ipv4",
        Family::V6 => "ipv6",
    }
}
