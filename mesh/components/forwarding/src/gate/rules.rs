//! The rules of the table `inet portolan_gate`. Its chains are of the type `nat`, so they see only the first packet of a
//! flow, and a flow stays in the gate whatever the rules become. They come just before Docker's.
//!
//! Packets to the gate do not pass `input`. If a rule there decides on a flow, its first packet is *screened*: it goes to the
//! node itself, and if it reaches the end of `input`, the fast path lets it arrive once more. This time it takes the gate.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::IpAddr,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use portolan_firewall::{Clients, Family};
use portolan_model::{Card, GateLinks, Protocol};
use portolan_netfilter::{Chain, Definition, MAX_SHORT_SET, Set, chains, list};

use crate::fast_path::LEASE_DURATION;

pub(super) const TABLE: &str = "inet portolan_gate";
const NAME: &str = "portolan_gate";
pub(super) const TABLES: [&str; 3] = [TABLE, "ip portolan_gate", "ip6 portolan_gate"];
/// Connection tracking also takes a packet from the middle of a TCP connection for a new flow.
const ONLY_FIRST: &str = "tcp flags & (syn | ack) != syn accept";
/// The priority by which the fast path tells such a packet that belongs here (`OF_GATED_FLOW` in `ebpf/bpf/gate.h`).
const OF_GATED_FLOW: &str = "meta priority 7074:6774";
/// The mark of the packets that renew the lease: `ptgt` in ASCII. Only privileged processes can set a mark.
pub(super) const RENEWAL_MARK: u32 = 0x7074_6774;
/// The mark of a screened packet, without the index of its link (`SCREENED` in `ebpf/bpf/gate.h`).
const SCREENED_MARK: u32 = 0x6f << 24;
/// A priority behind all chains of other programs, and before connection tracking confirms the flow.
const END_OF_INPUT: i32 = i32::MAX - 100;

type Ports = BTreeSet<(Protocol, u16)>;

/// The input from which the rules are made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) links: GateLinks,
    pub(super) cards: BTreeMap<String, Card>,
    /// The address that tasks see in place of a container's.
    pub(super) underlay: Option<IpAddr>,
    /// The address behind the gate for each of the node's own.
    pub(super) addresses: BTreeMap<IpAddr, IpAddr>,
    /// The ports that Swarm's own mesh serves too.
    pub(super) shared: Ports,
    /// The ports that stay with the gate after its lease has run out, because their tasks must see the clients' addresses.
    pub(super) kept: Ports,
    pub(super) entrances: Vec<Entrance>,
}

/// Ports at one address, or at all, with the clients that take the gate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entrance {
    address: Option<IpAddr>,
    pub(super) ports: Ports,
    clients: Arc<Clients>,
    is_screened: bool,
}

/// The rules that screen the flows of one IP version.
struct Screening {
    /// The sets and chains in [`TABLE`].
    sets: [Set; 2],
    chains: Vec<Chain>,
    /// The rule that leads a packet to the gate when it arrives for the second time.
    on_return: String,
    /// The table that hands a packet to the fast path.
    table: Definition,
}

impl Entrance {
    pub(super) fn new(address: Option<IpAddr>, clients: &Arc<Clients>, is_screened: bool) -> Self {
        Self { address, ports: Ports::new(), clients: Arc::clone(clients), is_screened }
    }

    /// Returns a key by which entrances always get the same order.
    pub(super) const fn order(&self) -> (Option<IpAddr>, &Ports, bool) {
        (self.address, &self.ports, self.is_screened)
    }

    /// Returns the conditions for the packets of one IP version, one for each protocol. A long list of clients is added
    /// to `sets`, where it survives changes of the rules.
    fn conditions(&self, v4: bool, sets: &mut Vec<Set>) -> Vec<String> {
        let (ip, clients) = (header(v4), self.clients.and(&family(v4).clients()));
        if clients.is_empty() || self.address.is_some_and(|address| address.is_ipv4() != v4) {
            return Vec::new();
        }
        let to = self.address.map(|address| format!("{ip} daddr {address} ")).unwrap_or_default();
        let (listed, others) = (clients.prefixes(), family(v4).clients().less(&clients).prefixes());
        let (relation, prefixes) =
            if others.len() < listed.len() { ("!= ", others) } else { ("", listed) };

        let set = if prefixes.len() > MAX_SHORT_SET {
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&prefixes);
            let name = format!("clients_{hash:x}");
            if sets.iter().all(|set| set.name != name) {
                sets.push(Set::new(&name, format!("typeof {ip} saddr; flags interval"), prefixes));
            }
            Some(format!("@{name}"))
        } else {
            list(prefixes)
        };
        let from = set.map(|set| format!("{ip} saddr {relation}{set} ")).unwrap_or_default();
        by_protocol(&self.ports).map(|ports| format!("{ports} {to}{from}")).collect()
    }
}

impl Rules {
    /// Returns [`TABLE`], after the tables that screening needs.
    pub(super) fn tables(&self) -> Vec<Definition> {
        // The lease is an element that expires. Without it, Swarm's mesh and other listeners get new flows, as in
        // `ebpf/bpf/lease.h`.
        let seconds = LEASE_DURATION.as_secs();
        let lease =
            format!("typeof meta pkttype; size 4; flags dynamic,timeout; timeout {seconds}s");
        let mut sets = vec![Set::new("lease", lease, ["host"])];
        let shared: String = by_protocol(&self.shared).map(|ports| ports + " accept\n").collect();
        let kept: String = by_protocol(&self.kept).map(|ports| ports + " return\n").collect();
        let mut chains = chains! {
            "renewal" { "meta mark {RENEWAL_MARK:#x} update @lease {{ meta pkttype }}" "drop" }
            "abandoned" { "{kept}" "{shared}" "socket transparent 0 accept" }
        };

        let [mut arriving, mut leaving, mut own] = [const { Vec::new() }; 3];
        let mut tables = Vec::new();
        for range in &self.links.ranges {
            let v4 = range.is_ipv4();
            let ip = header(v4);
            // Clients must dial the node's own addresses.
            arriving.push(format!("{ip} daddr {range} drop"));
            own.push(format!("{ip} daddr {range} goto renewal"));

            let pairs = || self.addresses.iter().filter(|(own, _)| own.is_ipv4() == v4);
            if pairs().next().is_none() {
                continue;
            }
            let types = format!("{ip} daddr : {ip} daddr");
            sets.push(Set::map(format!("there_{ip}"), &types, pairs()));
            sets.push(Set::map(
                format!("back_{ip}"),
                &types,
                pairs().map(|(own, gate)| (gate, own)),
            ));
            leaving.extend(self.source_translation(*range));

            let forwards = |interface: &Card| {
                if v4 { interface.forwards_ipv4 } else { interface.forwards_ipv6 }
            };
            let Some(links) = self.links_that(forwards) else { continue };
            // The relay gets packets with IP options or extension headers.
            let plain = if v4 { "ip hdrlength 5" } else { "ip6 nexthdr { tcp, udp }" };
            let is_forwarded = format!("{plain} iifname {links}");
            arriving.push(format!("{is_forwarded} goto ports_{ip}"));

            let mut ports = self.leading_to(v4, false, &format!("goto enter_{ip}"), &mut sets);
            if let Some(screening) = self.screening(v4, &is_forwarded, &mut sets) {
                ports += &screening.on_return;
                sets.extend(screening.sets);
                chains.extend(screening.chains);
                tables.push(screening.table);
            }
            let to_gate = format!("dnat {ip} to {ip} daddr map @there_{ip}");
            chains.extend(chains! {
                "enter_{ip}" { "meta pkttype != @lease jump abandoned" "{to_gate}" }
                "ports_{ip}" { "{OF_GATED_FLOW} {to_gate}" "{ONLY_FIRST}" "{ports}" }
            });
        }

        chains.extend([
            Chain::hooked("prerouting", "type nat hook prerouting priority -102", arriving),
            Chain::hooked("postrouting", "type nat hook postrouting priority 99", leaving),
            Chain::hooked("output", "type nat hook output priority -102", own),
        ]);
        tables.push(Definition::new(TABLE, sets, chains));
        tables
    }

    /// Returns the rules in `postrouting` for the packets from and to one of the gate's ranges.
    fn source_translation(&self, range: IpNetwork) -> Vec<String> {
        let (gate, ip) = (&self.links.near_end, header(range.is_ipv4()));
        let mut rules = vec![
            // A server may speak after connection tracking has forgotten its UDP flow.
            format!("iifname {gate} snat {ip} to {ip} saddr map @back_{ip}"),
            // The fast path can serve a new address before `back_*` has it. Drop such replies, because their entry in
            // connection tracking would block the client's DNAT.
            format!("iifname {gate} {ip} saddr {range} drop"),
        ];
        // Every engine hands out the same addresses, so a task may have that of its client.
        if let Some(bridges) = self.links_that(|interface| interface.has_containers) {
            let underlay = self.underlay.filter(|underlay| underlay.is_ipv4() == range.is_ipv4());
            let node = underlay.map_or(format!("ct original {ip} daddr"), |ip| ip.to_string());
            rules.push(format!("{ip} daddr {range} iifname {bridges} snat {ip} to {node}"));
        }
        // This keeps other programs, such as Tailscale, from masquerading the client.
        rules.push(format!("{ip} daddr {range} snat {ip} to {ip} saddr"));
        rules
    }

    /// Returns the rules for the clients that are not screened, or `None` if these are all.
    pub(super) fn without_screening(mut self) -> Option<Self> {
        let screened = self.entrances.extract_if(.., |one| one.is_screened).count();
        (screened > 0).then_some(self)
    }

    /// Returns the rules that send the packets of some entrances on with a statement.
    fn leading_to(
        &self,
        v4: bool,
        is_screened: bool,
        statement: &str,
        sets: &mut Vec<Set>,
    ) -> String {
        let entrances = self.entrances.iter().filter(|one| one.is_screened == is_screened);
        entrances
            .flat_map(|one| one.conditions(v4, sets))
            .map(|one| one + statement + "\n")
            .collect()
    }

    /// Returns the rules that screen the flows of one IP version, or `None` if no flow needs that.
    fn screening(&self, v4: bool, is_forwarded: &str, lists: &mut Vec<Set>) -> Option<Screening> {
        let (ip, GateLinks { near_end, mtu, ranges, .. }) = (header(v4), &self.links);
        let ports = self.leading_to(v4, true, &format!("goto screen_{ip}"), lists);
        let gate = ranges.iter().find(|range| range.is_ipv4() == v4 && !ports.is_empty())?.ip();
        let mark = |interface: &Card| format!("{:#x}", SCREENED_MARK | interface.index);
        let marks = list(self.links().map(|(_, interface)| mark(interface)))?;
        let by_link =
            self.links().map(|(name, interface)| (format!("\"{name}\""), mark(interface)));
        let address = if v4 { "ipv4_addr" } else { "ipv6_addr" };
        let flows = format!(
            "type {address} . inet_proto . inet_service . inet_service; size 65535; flags dynamic,timeout; timeout 3s"
        );
        let (flow, passed) =
            (format!("{ip} saddr . meta l4proto . th sport . th dport"), format!("passed_{ip}"));
        let sets = [
            Set::map(format!("marks_{ip}"), "iifname : meta mark", by_link),
            Set::empty(&passed, flows),
        ];

        let chains = chains! {
            "screen_{ip}" {
                "meta pkttype != @lease jump abandoned"
                // A packet that does not return, or that does not fit the gate or the set, goes on to the relay.
                "{flow} != @{passed} meta length <= {mtu} add @{passed} {{ {flow} }} meta mark set iifname map @marks_{ip}"
            }
            "screened_{ip}" { "{ONLY_FIRST}" "{ports}" }
            "input_{ip}" at "type filter hook input priority {END_OF_INPUT}" {
                "ct state new {is_forwarded} goto screened_{ip}"
            }
        };
        let on_return = format!("{flow} @{passed} delete @{passed} {{ {flow} }} goto enter_{ip}");

        // Tables of the family `inet` cannot send a packet.
        let hook = format!("type filter hook input priority {}", END_OF_INPUT + 1);
        let send = format!("meta mark {marks} ct state new dup to {gate} device {near_end} drop");
        let input = Chain::hooked("input", hook, [send]);
        let table = Definition::new(format!("{ip} {NAME}"), Vec::new(), vec![input]);
        Some(Screening { sets, chains, on_return, table })
    }

    fn links(&self) -> impl Iterator<Item = (&String, &Card)> {
        // `nft` has no way to write these characters in a name, and a mark has room for 24 bits of an index.
        self.cards.iter().filter(|(name, interface)| {
            !name.contains(['"', '*', '\\']) && interface.index >> 24 == 0
        })
    }

    fn links_that(&self, is_wanted: impl Fn(&Card) -> bool) -> Option<String> {
        list(
            self.links()
                .filter(|(_, interface)| is_wanted(interface))
                .map(|(name, _)| format!("\"{name}\"")),
        )
    }
}

const fn family(v4: bool) -> Family {
    if v4 { Family::V4 } else { Family::V6 }
}

const fn header(v4: bool) -> &'static str {
    if v4 { "ip" } else { "ip6" }
}

/// Returns the conditions for some ports, one for each protocol.
fn by_protocol(ports: &Ports) -> impl Iterator<Item = String> {
    [Protocol::Tcp, Protocol::Udp].into_iter().filter_map(|protocol| {
        let numbers = ports.iter().filter(|port| port.0 == protocol).map(|port| port.1);
        Some(format!("{protocol} dport {}", list(numbers)?))
    })
}
