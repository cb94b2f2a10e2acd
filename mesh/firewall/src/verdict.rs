//! The verdict for each port, combined from the results of all tables and all links.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::{Arc, OnceLock},
};

use portolan_model::Protocol;

use crate::{
    Clients, Family, Filter, Rules,
    rule::{Hook, Of, Packet},
    walk::{self, Found},
};

/// The node for which the rules are evaluated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Node {
    /// The links on which clients' packets arrive.
    pub links: Vec<Link>,
    /// The node's own addresses.
    pub own: Clients,
    /// The bridges to which Docker forwards packets for published ports, with their subnets.
    pub containers: Vec<Link>,
    /// The link that leads to the gate, with the addresses behind it.
    pub gate: Option<Link>,
    /// The clients whose packets the kernel forwards, by the name of their link: all of IPv4, of IPv6, or of both.
    pub forwarding: BTreeMap<String, Clients>,
}

/// A link on which clients' packets arrive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The name, as in `iptables -i`.
    pub name: String,
    /// The clients whose packets may arrive on this link.
    pub clients: Clients,
}

/// The firewall of a node. It gives a [`Verdict`] for each port.
#[derive(Debug)]
pub struct Firewall {
    rules: Rules,
    node: Node,
    /// The first port of each group of consecutive ports that the rules treat alike.
    groups: BTreeSet<u16>,
    verdicts: BTreeMap<(Protocol, u16), OnceLock<Arc<Verdict>>>,
}

/// The clients that may reach a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Clients that certainly get in, because no rule keeps them out.
    pub open: Clients,
    /// Clients whose packets the kernel judges on their way to the gate as it would on their way to a container of Docker.
    pub gated: Clients,
    /// The clients in `open` whose packets certainly reach a process on the node. Default policies may keep out the
    /// others, but do not concern published ports on the fast path.
    pub let_in: Clients,
    /// Clients that the relay may serve: those in `open`, the node itself, and clients for whom rules in `PREROUTING`
    /// and `INPUT` decide in the kernel. The relay's packets pass these rules anyway.
    pub relayed: Clients,
    /// Clients for whom `DOCKER-USER`, or another part of `FORWARD`, decides in the kernel. Docker may serve them.
    pub by_docker_user: Clients,
    /// True if the relay may serve the clients in `by_docker_user` too, provided that its packets pass `DOCKER-USER`.
    /// The chain then decides the same as for Docker's packets.
    pub relay_can_ask: bool,
    /// True if a default policy, or a rule that does not name the port, keeps IPv4 clients in `open` from the relay.
    pub relay_is_shut: bool,
    /// The rules that keep clients out.
    pub closing: BTreeSet<String>,
    /// The rules that only the kernel can apply.
    pub deciding: BTreeSet<String>,
}

/// A tool with which administrators change the rules.
#[derive(Debug, Clone, Copy)]
enum Tool {
    Ufw,
    Firewalld,
    Iptables,
}

/// The result for one path through the firewall, over all links. One path leads to the node itself, the other to
/// Docker's containers.
#[derive(Debug, Default)]
struct PathResult {
    closed: Clients,
    let_in: Clients,
    unsure: Clients,
    closing: BTreeSet<String>,
    deciding: BTreeSet<String>,
}

impl Firewall {
    /// Creates the firewall of a node from its rules.
    pub fn new(rules: Rules, node: Node) -> Self {
        let all = rules.tables.iter().flat_map(|filter| filter.table.chains.values());
        let tests = all.flatten().flat_map(|rule| &rule.tests);
        let ranges = tests.filter_map(|test| match &test.of {
            Of::Port(ranges) => Some(ranges),
            _ => None,
        });
        let bounds = ranges.flatten().flat_map(|range| {
            let after = range.end().checked_add(1);
            [Some(*range.start()), after].into_iter().flatten()
        });
        let groups: BTreeSet<u16> = bounds.chain([0]).collect();
        let keys = [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .flat_map(|protocol| groups.iter().map(move |first| (protocol, *first)));
        Self { verdicts: keys.map(|key| (key, OnceLock::new())).collect(), rules, node, groups }
    }

    /// Returns the clients that may reach a published port.
    pub fn verdict(&self, protocol: Protocol, port: u16) -> Arc<Verdict> {
        let group = self.groups.range(..=port).next_back();
        let known = group.and_then(|first| self.verdicts.get(&(protocol, *first)));
        match known {
            Some(known) => {
                Arc::clone(known.get_or_init(|| Arc::new(self.evaluate(protocol, port))))
            }
            None => Arc::new(self.evaluate(protocol, port)),
        }
    }

    /// Returns the command that opens a port of the relay that a default policy closes.
    pub fn opener(&self, protocol: Protocol, port: u16) -> String {
        match self.tool() {
            Tool::Ufw => format!("ufw allow {port}/{protocol}"),
            Tool::Firewalld => format!(
                "firewall-cmd --add-port={port}/{protocol} && firewall-cmd --runtime-to-permanent"
            ),
            Tool::Iptables => format!("iptables -I INPUT -p {protocol} --dport {port} -j ACCEPT"),
        }
    }

    /// Returns the command that opens a port of the node itself to another node.
    pub fn opener_to(&self, from: IpAddr, protocol: Protocol, port: u16) -> String {
        match self.tool() {
            Tool::Ufw => format!("ufw allow proto {protocol} from {from} to any port {port}"),
            Tool::Firewalld => {
                let family = if from.is_ipv4() { "ipv4" } else { "ipv6" };
                format!(
                    "firewall-cmd --add-rich-rule='rule family={family} source address={from} port port={port} protocol={protocol} accept' && firewall-cmd --runtime-to-permanent"
                )
            }
            Tool::Iptables => {
                let program = if from.is_ipv4() { "iptables" } else { "ip6tables" };
                format!("{program} -I INPUT -s {from} -p {protocol} --dport {port} -j ACCEPT")
            }
        }
    }

    /// Returns true if the command of [`Self::opener_to`] overrides this rule of [`Verdict::closing`]. The command does
    /// not override rules of other `nft` tables, which still apply after it.
    pub fn opener_overrides(&self, rule: &str) -> bool {
        let of_nft = ["ip ", "ip6 ", "inet "].iter().any(|family| rule.starts_with(family));
        !of_nft || rule.starts_with("inet firewalld ")
    }

    /// Returns the tool that manages the rules.
    fn tool(&self) -> Tool {
        let tables = || self.rules.tables.iter();
        let mut chains = tables().flat_map(|filter| filter.table.chains.keys());
        if chains.any(|chain| chain.starts_with("ufw-")) {
            Tool::Ufw
        } else if tables().any(|filter| filter.shown.as_deref() == Some("inet firewalld")) {
            Tool::Firewalld
        } else {
            Tool::Iptables
        }
    }

    fn evaluate(&self, protocol: Protocol, port: u16) -> Verdict {
        let (mut here, mut forwarded, mut same) =
            (PathResult::default(), PathResult::default(), true);
        let (mut shut_out, mut is_named) = (Found::default(), false);
        for link in &self.node.links {
            let packet = |forwarded| Packet {
                protocol,
                port,
                link: &link.name,
                forwarded,
                node: &self.node,
            };
            let (mut to_node, mut to_docker) = (Found::default(), Found::default());
            for Filter { clients, table, .. } in &self.rules.tables {
                let clients = link.clients.and(clients);
                to_node.add(walk::at_hook(table, Hook::Prerouting, packet(false), &clients));
                to_node.add(walk::at_hook(table, Hook::Input, packet(false), &clients));
                let (found, named) = walk::shut_out(table, packet(false), &clients);
                shut_out.add(found);
                is_named |= named;
                let found = walk::at_hook(table, Hook::Forward, packet(true), &clients);
                same &= found.deciding.is_empty()
                    || found == walk::in_docker_user(table, packet(false), &clients);
                to_docker.add(found);
            }
            here.add(&link.clients, to_node);
            forwarded.add(&link.clients, to_docker);
        }
        let (here_closed, here_unsure) = here.settle();
        let (closed, unsure) = forwarded.settle();
        let closed = closed.or(&here_closed);
        let unsure = unsure.less(&closed);
        let open = Clients::all().less(&closed).less(&unsure).less(&here_unsure);
        // Only IPv4 clients count here: many nodes have no IPv6 clients, and no rule that lets any in.
        let v4 = open.and(&Family::V4.clients());
        Verdict {
            relayed: open
                .or(&here_unsure.less(&closed).less(&unsure))
                .or(&self.node.own)
                .or(&loopback()),
            relay_can_ask: same && !unsure.is_empty(),
            relay_is_shut: !is_named && v4.meets(&shut_out.closed),
            let_in: open.less(&shut_out.closed).less(&shut_out.unsure),
            gated: Clients::all().less(&here_closed).less(&here_unsure),
            by_docker_user: unsure,
            open,
            closing: here.closing.into_iter().chain(forwarded.closing).collect(),
            deciding: here.deciding.into_iter().chain(forwarded.deciding).collect(),
        }
    }
}

/// The addresses from which only the node itself connects.
fn loopback() -> Clients {
    let (first, last) = (Ipv4Addr::new(127, 0, 0, 0), Ipv4Addr::new(127, 255, 255, 255));
    Clients::range(first.into(), last.into()).or(&IpAddr::from(Ipv6Addr::LOCALHOST).into())
}

impl Default for Firewall {
    /// Returns a firewall without rules.
    fn default() -> Self {
        Self::new(Rules::default(), Node::default())
    }
}

impl PartialEq for Firewall {
    fn eq(&self, other: &Self) -> bool {
        // All other fields are computed from these two.
        self.rules == other.rules && self.node == other.node
    }
}

impl Eq for Firewall {}

impl PathResult {
    fn add(&mut self, clients: &Clients, found: Found) {
        self.let_in = self.let_in.or(&clients.less(&found.closed));
        self.closed = self.closed.or(&found.closed);
        self.unsure = self.unsure.or(&found.unsure);
        self.closing.extend(found.closing);
        self.deciding.extend(found.deciding);
    }

    /// Returns the clients that are kept out on every link on which their packets may arrive, and the clients for whom
    /// only the kernel can decide. The latter include clients that are kept out on only some of their links.
    fn settle(&mut self) -> (Clients, Clients) {
        let by_link = self.closed.and(&self.let_in);
        if !by_link.is_empty() {
            self.deciding.append(&mut self.closing.clone());
        }
        let closed = self.closed.less(&self.let_in);
        (closed.clone(), self.unsure.or(&by_link).less(&closed))
    }
}
