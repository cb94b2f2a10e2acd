//! The verdict for each port, combined from the results of all tables and all links.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    slice,
    sync::{Arc, OnceLock},
};

use portolan_model::Protocol;

use crate::{
    Clients, Family, Rules,
    docker::DOCKER_TABLE,
    rule::{Hook, Packet, Test},
    walk::{Counted, Found, Walk},
};

/// The hooks that all packets from outside pass.
const EARLY: &[Hook] = &[Hook::Ingress, Hook::Prerouting];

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
    /// Clients that would be in `gated`, but for a rule in `INPUT`. Docker's packets do not pass that chain.
    pub screened: Clients,
    /// True if it is not enough that the first packet of a flow passes these rules.
    pub is_metered: bool,
    /// Clients for whom only the kernel can decide, and who are not in `gated`.
    pub ungated: Clients,
    /// Clients that are not in `open`, and whose open flows can take the gate.
    pub judged: Clients,
    /// Clients of whose open flows a rule certainly drops the packets, at a place that the gate cannot stand in for.
    pub cut_off: Clients,
    /// The same for a rule in `DOCKER-USER` or another part of `FORWARD`, which the relay's packets do not pass.
    pub cut_off_forwarded: Clients,
    /// Clients whose packets certainly reach a process on the node. Default policies may keep out the
    /// others, but do not concern published ports on the fast path.
    pub let_in: Clients,
    /// Clients that the relay may serve: those in `open`, the node itself, and clients for whom rules in `PREROUTING`
    /// and `INPUT` decide in the kernel. The relay's packets pass these rules anyway.
    pub relayed: Clients,
    /// Clients that the kernel certainly drops in `PREROUTING`. Portolan does not have to refuse them.
    pub dropped_early: Clients,
    /// Clients that a rule closes by naming the port, in a place that Docker's packets do not pass.
    pub closed_beside_docker: Clients,
    /// Clients for whom `DOCKER-USER`, or another part of `FORWARD`, decides in the kernel. Docker may serve them.
    pub by_docker_user: Clients,
    /// True if the relay may serve the clients in `by_docker_user` too, provided that its packets pass the chains of
    /// [`Rules::chains_before_docker`]. These then decide the same as for Docker's packets.
    pub relay_can_ask: bool,
    /// True if a default policy, or a rule that does not name the port, keeps IPv4 clients from the relay.
    pub relay_is_shut: bool,
    /// The rules that keep clients out.
    pub closing: BTreeSet<String>,
    /// The rules that only the kernel can apply.
    pub deciding: BTreeSet<String>,
}

/// A rule that keeps a client out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// The rule's text.
    pub rule: String,
    /// False if only the kernel can tell whether the rule applies.
    pub is_certain: bool,
}

/// A tool with which administrators change the rules.
#[derive(Debug, Clone, Copy)]
enum Tool {
    Ufw,
    Firewalld,
    Iptables,
}

/// The clients that something holds for, over all links.
#[derive(Debug, Default)]
struct OverLinks {
    /// The clients for which it holds on at least one link, and those for which it fails on at least one.
    some: Clients,
    not_all: Clients,
}

impl Firewall {
    /// Creates the firewall of a node from its rules.
    pub fn new(rules: Rules, node: Node) -> Self {
        let all = rules.tables.iter().flat_map(|table| table.chains.values()).flatten();
        let ranges = all.flat_map(|rule| &rule.tests).filter_map(Test::ports).flatten();
        let bounds = ranges.flat_map(|range| [*range.start(), range.end().saturating_add(1)]);
        let groups: BTreeSet<u16> =
            bounds.filter_map(|port| port.try_into().ok()).chain([0]).collect();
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

    /// Returns the rule that stops a client on its way to a port that Docker forwards to a container, if there is one.
    pub fn block_before_container(
        &self,
        protocol: Protocol,
        port: u16,
        client: IpAddr,
    ) -> Option<Block> {
        let clients = Clients::from(client).less(&self.node.own).less(&loopback());
        let mut rule = None;
        let mut is_certain = true;
        for link in self.node.links.iter().filter(|link| link.clients.meets(&clients)) {
            let packet = Packet {
                protocol: Some(protocol),
                port: Some(port),
                link: Some(&link.name),
                onward: Some(&self.node.containers),
                ..Packet::any(Family::of(client), &self.node.own)
            };
            let mut found = self.walk(EARLY, packet, &clients, Counted::All);
            // In `forward` the packet has the container's port, which is not known here.
            let [before_docker, .., others] =
                self.forwarded(Packet { port: None, ..packet }, &clients);
            found.add(before_docker);
            found.add(others);
            is_certain &= found.closed.contains(client);
            if found.doubted.contains(client) {
                rule = rule.or(found.closing.first().or(found.deciding.first()).copied());
            }
        }
        rule.map(|rule| Block { rule: rule.to_owned(), is_certain })
    }

    /// Returns the command that opens a port of the relay that a default policy closes.
    pub fn opener(&self, protocol: Protocol, port: u16) -> String {
        match self.tool() {
            Tool::Ufw => format!("ufw allow {port}/{protocol}"),
            Tool::Firewalld => firewall_cmd(&format!("--add-port={port}/{protocol}")),
            Tool::Iptables => format!("iptables -I INPUT -p {protocol} --dport {port} -j ACCEPT"),
        }
    }

    /// Returns the command that opens a port of the node itself to another node.
    pub fn opener_to(&self, from: IpAddr, protocol: Protocol, port: u16) -> String {
        match self.tool() {
            Tool::Ufw => format!("ufw allow proto {protocol} from {from} to any port {port}"),
            Tool::Firewalld => {
                let family = if from.is_ipv4() { "ipv4" } else { "ipv6" };
                firewall_cmd(&format!(
                    "--add-rich-rule='rule family={family} source address={from} port port={port} protocol={protocol} accept'"
                ))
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
        let of_nft =
            ["ip ", "ip6 ", "inet ", "netdev "].iter().any(|family| rule.starts_with(family));
        !of_nft || rule.starts_with("inet firewalld ")
    }

    /// Returns the tool that manages the rules.
    fn tool(&self) -> Tool {
        let tables = || self.rules.tables.iter();
        let mut chains = tables().flat_map(|table| table.chains.keys());
        if chains.any(|chain| chain.starts_with("ufw-")) {
            Tool::Ufw
        } else if tables().any(|table| table.name == "firewalld") {
            Tool::Firewalld
        } else {
            Tool::Iptables
        }
    }

    fn evaluate(&self, protocol: Protocol, port: u16) -> Verdict {
        let node = &self.node;
        let [mut refused, mut dropped_early, mut beside_docker, mut cut_early, mut cut_at_input] =
            <[OverLinks; 5]>::default();
        // `firm` are the clients that the relay must not serve unless its packets pass the rules of `forward`.
        let [mut doubted, mut firm, mut optional, mut unaskable, mut gateable, mut ungated] =
            <[Clients; 6]>::default();
        let [mut named, mut at_node, mut inputs, mut later] = <[Found<'_>; 4]>::default();
        for (link, family) in node.links.iter().flat_map(|link| Family::BOTH.map(|one| (link, one)))
        {
            let clients = link.clients.and(&family.clients());
            let has_docker = self.rules.has_docker(family);
            let (protocol, port, name) = (Some(protocol), Some(port), Some(link.name.as_str()));
            let local = Packet { protocol, port, link: name, ..Packet::any(family, &node.own) };
            let dockers = Packet { onward: Some(&node.containers), ..local };
            let walk = |hooks, packet, counted| self.walk(hooks, packet, &clients, counted);

            let early_local = walk(EARLY, local, Counted::All);
            let early =
                if has_docker { walk(EARLY, dockers, Counted::All) } else { early_local.clone() };
            let input = walk(&[Hook::Input], local, Counted::Named);
            let [before_docker, asked, behind_docker, others] = self.forwarded(dockers, &clients);
            // Behind the translation, a rule of `prerouting` may drop only Docker's packet, or only the relay's.
            let only_dockers = early.closed.less(&early_local.doubted);
            let only_local = early_local.singled_out.less(&early.doubted);
            let beside = input.closed.or(&behind_docker.closed);
            let closed = before_docker.closed.or(&others.closed).or(&only_dockers);
            refused.add(&clients, &closed.or(&beside));
            beside_docker.add(&clients, &beside);
            dropped_early.add(&clients, &early.closed);
            let elsewhere = behind_docker.doubted.or(&others.singled_out);
            firm = firm.or(&before_docker.doubted).or(&elsewhere);
            unaskable = unaskable.or(&before_docker.differences(&asked)).or(&elsewhere);
            doubted = doubted.or(&early.doubted).or(&only_local).or(&others.closed);

            let limited = others.doubted.clone();
            let mut expected = early;
            expected.add(before_docker);
            expected.add(behind_docker);
            expected.add(others);
            let forwards =
                node.forwarding.get(&link.name).is_some_and(|all| all.meets(&family.clients()));
            if let Some(gate) =
                node.gate.as_ref().filter(|gate| forwards && gate.clients.meets(&family.clients()))
            {
                let packet = Packet { onward: Some(slice::from_ref(gate)), ..local };
                let real =
                    walk(&[Hook::Ingress, Hook::Prerouting, Hook::Forward], packet, Counted::All);
                gateable = gateable.or(&family.clients());
                ungated = ungated.or(&expected.differences(&real)).or(&only_local);
                // Without Docker, nothing but the gate would apply a limit in `forward`.
                let sink = if has_docker { &mut doubted } else { &mut optional };
                *sink = sink.or(&limited);
            }
            named.add(expected);
            inputs.add(input);
            let midway = Packet { is_first: false, ..local };
            let midway_input = walk(&[Hook::Input], midway, Counted::Named);
            cut_at_input.add(&clients, &midway_input.closed);
            later.add(midway_input);
            if early_local.closed.is_empty() {
                cut_early.add(&clients, &Clients::none());
            } else {
                cut_early.add(&clients, &walk(EARLY, midway, Counted::All).closed);
            }
            at_node.add(early_local);
            at_node.add(walk(&[Hook::Input], local, Counted::All));
        }
        let (gateable, here) = (gateable.less(&ungated), node.own.or(&loopback()));
        let (by_link, refused) = (refused.some.or(&dropped_early.some), refused.all());
        let gated = gateable.less(&inputs.doubted);
        let screened = gateable.less(&gated).less(&refused);
        let by_docker_user = firm.less(&refused);
        let served = Clients::all().less(&refused).less(&firm);
        let open = served.less(&doubted).less(&inputs.doubted).less(&optional.and(&gated));
        named.add(inputs);
        let texts =
            |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<BTreeSet<_>>();
        let undecided = Clients::all().less(&open).less(&refused).less(&dropped_early.all());
        if undecided.is_empty() {
            named.deciding.clear();
        } else if undecided.meets(&by_link) {
            // The kernel decides for a client that is kept out on only some of its links.
            named.deciding.extend(&named.closing);
        }
        Verdict {
            relayed: served.or(&here),
            dropped_early: dropped_early.all().less(&here),
            closed_beside_docker: beside_docker.all().less(&here),
            relay_can_ask: !by_docker_user.is_empty() && !by_docker_user.meets(&unaskable),
            // Only IPv4 clients count here: many nodes have no IPv6 clients, and no rule that lets any in.
            relay_is_shut: !at_node.accepts_by_name
                && open.or(&screened).and(&Family::V4.clients()).meets(&at_node.closed),
            let_in: Clients::all().less(&at_node.doubted),
            closing: texts(&named.closing),
            deciding: texts(&named.deciding),
            ungated: undecided.less(&gated),
            judged: gateable.less(&open),
            cut_off: cut_early
                .all()
                .less(&gateable)
                .or(&cut_at_input.all())
                .less(&open)
                .less(&here),
            cut_off_forwarded: self.dropped_midway(protocol, port, &refused.less(&here)),
            is_metered: later.is_metered,
            by_docker_user,
            gated,
            screened,
            open,
        }
    }

    /// Returns those of some clients whose open flows to a container of Docker would be dropped in `forward`.
    fn dropped_midway(&self, protocol: Protocol, port: u16, among: &Clients) -> Clients {
        let mut dropped = OverLinks::default();
        for link in &self.node.links {
            for family in Family::BOTH {
                let clients = link.clients.and(&family.clients()).and(among);
                let packet = Packet {
                    protocol: Some(protocol),
                    port: Some(port),
                    link: Some(&link.name),
                    onward: Some(&self.node.containers),
                    is_first: false,
                    ..Packet::any(family, &self.node.own)
                };
                if !clients.is_empty() {
                    let [before_docker, .., others] = self.forwarded(packet, &clients);
                    dropped.add(&clients, &before_docker.closed.or(&others.closed));
                }
            }
        }
        dropped.all()
    }

    /// Evaluates all base chains at these hooks.
    fn walk<'a>(
        &'a self,
        hooks: &[Hook],
        packet: Packet<'a>,
        clients: &Clients,
        counted: Counted,
    ) -> Found<'a> {
        let mut all = Found::default();
        for (table, base) in self.rules.bases(Some(packet.family), hooks) {
            all.add(Walk::new(table, base, packet, clients, counted).whole());
        }
        all
    }

    /// Evaluates `forward` for Docker's packet. The results are for the rules before Docker's own, for the relay's
    /// packet in the chains that these jump to, for the rules behind Docker's own, and for all other base chains.
    fn forwarded<'a>(&'a self, packet: Packet<'a>, clients: &Clients) -> [Found<'a>; 4] {
        let [mut before, mut asked, mut behind, mut others] = <[Found<'_>; 4]>::default();
        let has_docker = self.rules.has_docker(packet.family);
        let counted = if has_docker { Counted::All } else { Counted::Bans };
        let bases = self.rules.bases(Some(packet.family), &[Hook::Forward]);
        for (table, base) in bases.filter(|(table, _)| table.name != DOCKER_TABLE) {
            let start = |packet| Walk::new(table, base, packet, clients, counted);
            let (mut walk, mut relays) = (start(packet), start(Packet { onward: None, ..packet }));
            let Some((first, rest)) = table.split_at_docker(base) else {
                // Docker would accept its packets before all rules of this chain.
                if table.name == "filter" && base.chain == "FORWARD" && !has_docker {
                    walk.counted = Counted::Named;
                }
                others.add(walk.whole());
                continue;
            };
            before.add(walk.part(first));
            walk.counted = Counted::Named;
            behind.add(walk.part(rest));
            for jump in table.jumps_before_docker(base) {
                asked.add(relays.part(slice::from_ref(jump)));
            }
        }
        [before, asked, behind, others]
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

impl OverLinks {
    /// Records that it holds for `holds` among the clients of one link.
    fn add(&mut self, clients: &Clients, holds: &Clients) {
        self.some = self.some.or(holds);
        self.not_all = self.not_all.or(&clients.less(holds));
    }

    /// Returns the clients for which it holds on every link on which their packets may arrive.
    fn all(&self) -> Clients {
        self.some.less(&self.not_all)
    }
}

/// Returns the commands that apply an option now and after a reload. `--runtime-to-permanent` would also save temporary rules.
fn firewall_cmd(option: &str) -> String {
    format!("firewall-cmd {option} && firewall-cmd --permanent {option}")
}
