//! The rules of the table `inet portolan_gate`. Its chains are of the type `nat`, so they see only the first packet of a
//! flow, and a flow stays in the gate whatever the rules become. They come just before Docker's.
//!
//! Packets to the gate do not pass `input`. If a rule there decides on a flow, its first packet is *screened*: it goes to the
//! node itself, and if it reaches the end of `input`, the fast path lets it arrive once more. This time it takes the gate.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::IpAddr,
    sync::Arc,
};

use portolan_firewall::{Clients, Family};
use portolan_model::{Card, GateLinks, Protocol};
use portolan_netfilter::{list, map};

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
    /// The objects in [`TABLE`].
    chains: String,
    /// The rule that leads a packet to the gate when it arrives for the second time.
    on_return: String,
    /// The table that hands a packet to the fast path.
    table: String,
}

impl Entrance {
    pub(super) fn new(address: Option<IpAddr>, clients: &Arc<Clients>, is_screened: bool) -> Self {
        Self { address, ports: Ports::new(), clients: Arc::clone(clients), is_screened }
    }

    /// Returns a key by which entrances always get the same order.
    pub(super) const fn order(&self) -> (Option<IpAddr>, &Ports, bool) {
        (self.address, &self.ports, self.is_screened)
    }

    /// Returns the conditions for the packets of one IP version, one for each protocol.
    fn conditions(&self, v4: bool) -> Vec<String> {
        let (ip, clients) = (header(v4), self.clients.and(&family(v4).clients()));
        if clients.is_empty() || self.address.is_some_and(|address| address.is_ipv4() != v4) {
            return Vec::new();
        }
        let to = self.address.map(|address| format!("{ip} daddr {address} ")).unwrap_or_default();
        let (listed, others) = (clients.prefixes(), family(v4).clients().less(&clients).prefixes());
        let from = if others.len() < listed.len() {
            list(others).map(|others| format!("{ip} saddr != {others} "))
        } else {
            list(listed).map(|listed| format!("{ip} saddr {listed} "))
        };
        let from = from.unwrap_or_default();
        by_protocol(&self.ports).map(|ports| format!("{ports} {to}{from}")).collect()
    }
}

impl Rules {
    /// Returns the definition of the tables.
    pub(super) fn script(&self) -> String {
        let (gate, seconds) = (&self.links.near_end, LEASE_DURATION.as_secs());
        let [mut arriving, mut leaving, mut own, mut chains, mut tables] =
            [const { String::new() }; 5];
        // Writing to a string does not fail.
        for range in &self.links.ranges {
            let v4 = range.is_ipv4();
            let ip = header(v4);
            // Clients must dial the node's own addresses.
            let _ = writeln!(arriving, "{ip} daddr {range} drop");
            let _ = writeln!(own, "{ip} daddr {range} goto renewal");
            let pairs = || self.addresses.iter().filter(|(own, _)| own.is_ipv4() == v4);
            let forwards = |interface: &Card| {
                if v4 { interface.forwards_ipv4 } else { interface.forwards_ipv6 }
            };
            let types = format!("{ip} daddr : {ip} daddr");
            let (Some(there), Some(back)) = (
                map(&format!("there_{ip}"), &types, pairs()),
                map(&format!("back_{ip}"), &types, pairs().map(|(own, gate)| (gate, own))),
            ) else {
                continue;
            };
            chains += &(there + &back);
            // A server may speak after connection tracking has forgotten its UDP flow.
            let _ = writeln!(leaving, "iifname {gate} snat {ip} to {ip} saddr map @back_{ip}");
            // The fast path can serve a new address before `back_*` has it. Drop such replies, because their entry in
            // connection tracking would block the client's DNAT.
            let _ = writeln!(leaving, "iifname {gate} {ip} saddr {range} drop");
            // Every engine hands out the same addresses, so a task may have that of its client.
            if let Some(bridges) = self.links_that(|interface| interface.has_containers) {
                let underlay = self.underlay.filter(|underlay| underlay.is_ipv4() == v4);
                let node = underlay.map_or(format!("ct original {ip} daddr"), |ip| ip.to_string());
                let _ =
                    writeln!(leaving, "{ip} daddr {range} iifname {bridges} snat {ip} to {node}");
            }
            // This keeps other programs, such as Tailscale, from masquerading the client.
            let _ = writeln!(leaving, "{ip} daddr {range} snat {ip} to {ip} saddr");
            let Some(links) = self.links_that(forwards) else { continue };
            // The relay gets packets with IP options or extension headers.
            let plain = if v4 { "ip hdrlength 5" } else { "ip6 nexthdr { tcp, udp }" };
            let is_forwarded = format!("{plain} iifname {links}");
            let _ = writeln!(arriving, "{is_forwarded} goto ports_{ip}");
            let mut ports = self.leading_to(v4, false, &format!("goto enter_{ip}"));
            if let Some(screening) = self.screening(v4, &is_forwarded) {
                ports += &screening.on_return;
                chains += &screening.chains;
                tables += &screening.table;
            }
            let _ = writeln!(
                chains,
                "chain enter_{ip} {{\nmeta pkttype != @lease jump abandoned\ndnat {ip} to {ip} daddr map @there_{ip}\n}}\n\
                 chain ports_{ip} {{\n{OF_GATED_FLOW} dnat {ip} to {ip} daddr map @there_{ip}\n{ONLY_FIRST}\n{ports}}}"
            );
        }
        let shared: String = by_protocol(&self.shared).map(|ports| ports + " accept\n").collect();
        let kept: String = by_protocol(&self.kept).map(|ports| ports + " return\n").collect();
        // The lease is an element that expires. Without it, Swarm's mesh and other listeners get new flows, as in
        // `ebpf/bpf/lease.h`.
        tables + &format!(
            "table {TABLE} {{
set lease {{ typeof meta pkttype; size 4; flags dynamic,timeout; timeout {seconds}s; elements = {{ host }} }}
chain renewal {{\nmeta mark {RENEWAL_MARK:#x} update @lease {{ meta pkttype }}\ndrop\n}}
chain abandoned {{\n{kept}{shared}socket transparent 0 accept\n}}
{chains}chain prerouting {{\ntype nat hook prerouting priority -102\n{arriving}}}
chain postrouting {{\ntype nat hook postrouting priority 99\n{leaving}}}
chain output {{\ntype nat hook output priority -102\n{own}}}
}}\n"
        )
    }

    /// Returns the rules for the clients that are not screened, or `None` if these are all.
    pub(super) fn without_screening(mut self) -> Option<Self> {
        let screened = self.entrances.extract_if(.., |one| one.is_screened).count();
        (screened > 0).then_some(self)
    }

    /// Returns the rules that send the packets of some entrances on with a statement.
    fn leading_to(&self, v4: bool, is_screened: bool, statement: &str) -> String {
        let entrances = self.entrances.iter().filter(|one| one.is_screened == is_screened);
        entrances.flat_map(|one| one.conditions(v4)).map(|one| one + statement + "\n").collect()
    }

    /// Returns the rules that screen the flows of one IP version, or `None` if no flow needs that.
    fn screening(&self, v4: bool, is_forwarded: &str) -> Option<Screening> {
        let (ip, GateLinks { near_end, mtu, ranges, .. }) = (header(v4), &self.links);
        let ports = self.leading_to(v4, true, &format!("goto screen_{ip}"));
        let gate = ranges.iter().find(|range| range.is_ipv4() == v4 && !ports.is_empty())?.ip();
        let mark = |interface: &Card| format!("{:#x}", SCREENED_MARK | interface.index);
        let marks = list(self.links().map(|(_, interface)| mark(interface)))?;
        let by_link =
            self.links().map(|(name, interface)| (format!("\"{name}\""), mark(interface)));
        let by_link = map(&format!("marks_{ip}"), "iifname : meta mark", by_link)?;
        let address = if v4 { "ipv4_addr" } else { "ipv6_addr" };
        let (flow, passed) =
            (format!("{ip} saddr . meta l4proto . th sport . th dport"), format!("passed_{ip}"));
        // A packet that does not return, or that does not fit the gate or the set, goes on to the relay.
        let chains = format!(
            "{by_link}set {passed} {{ type {address} . inet_proto . inet_service . inet_service; size 65535; flags dynamic,timeout; timeout 3s; }}
chain screen_{ip} {{\nmeta pkttype != @lease jump abandoned
{flow} != @{passed} meta length <= {mtu} add @{passed} {{ {flow} }} meta mark set iifname map @marks_{ip}\n}}
chain screened_{ip} {{\n{ONLY_FIRST}\n{ports}}}
chain input_{ip} {{\ntype filter hook input priority {END_OF_INPUT}\nct state new {is_forwarded} goto screened_{ip}\n}}\n"
        );
        let on_return = format!("{flow} @{passed} delete @{passed} {{ {flow} }} goto enter_{ip}\n");
        // Tables of the family `inet` cannot send a packet.
        let table = format!(
            "table {ip} {NAME} {{\nchain input {{\ntype filter hook input priority {}
meta mark {marks} ct state new dup to {gate} device {near_end} drop\n}}\n}}\n",
            END_OF_INPUT + 1
        );
        Some(Screening { chains, on_return, table })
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
