//! The rules of the table `inet portolan_gate`. Its chains are of the type `nat`, so they see only the first packet of a
//! flow, and a flow stays on its way whatever the rules become. They come just before Docker's.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{Display, Write as _},
    net::IpAddr,
    sync::Arc,
};

use portolan_firewall::{Clients, Family};
use portolan_model::{Card, GateLinks, Protocol};

use crate::agent::kernel::fast_path::LEASE;

pub(super) const TABLE: &str = "inet portolan_gate";
/// The mark of the packets that renew the lease: `ptgt` in ASCII. Only privileged processes can set a mark.
pub(super) const RENEWAL_MARK: u32 = 0x7074_6774;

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
    pub(super) entrances: Vec<Entrance>,
}

/// Ports at one address, or at all, with the clients that take the gate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entrance {
    pub(super) address: Option<IpAddr>,
    pub(super) ports: Ports,
    clients: Arc<Clients>,
}

impl Entrance {
    pub(super) fn new(address: Option<IpAddr>, clients: &Arc<Clients>) -> Self {
        Self { address, ports: Ports::new(), clients: Arc::clone(clients) }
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
    /// Returns the transaction that replaces the table.
    pub(super) fn script(&self) -> String {
        let (gate, seconds) = (&self.links.near_end, LEASE.as_secs());
        let [mut arriving, mut leaving, mut own, mut chains] = [const { String::new() }; 4];
        // Writing to a string does not fail.
        for range in &self.links.ranges {
            let v4 = range.is_ipv4();
            let ip = header(v4);
            // Clients must dial the node's own addresses.
            let _ = writeln!(arriving, "{ip} daddr {range} drop");
            let _ = writeln!(own, "{ip} daddr {range} goto renewal");
            let pairs = || self.addresses.iter().filter(|(own, _)| own.is_ipv4() == v4);
            let forwards = |card: &Card| if v4 { card.forwards_ipv4 } else { card.forwards_ipv6 };
            let (Some(there), Some(back)) = (
                list(pairs().map(|(own, gate)| format!("{own} : {gate}"))),
                list(pairs().map(|(own, gate)| format!("{gate} : {own}"))),
            ) else {
                continue;
            };
            // A server may speak after connection tracking has forgotten its UDP flow.
            let _ = writeln!(leaving, "iifname {gate} snat {ip} to {ip} saddr map {back}");
            // Every engine hands out the same addresses, so a task may have that of its client.
            if let Some(bridges) = self.links_that(|card| card.has_containers) {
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
            let _ = writeln!(arriving, "{plain} iifname {links} goto ports_{ip}");
            let conditions = self.entrances.iter().flat_map(|entrance| entrance.conditions(v4));
            let ports: String = conditions.map(|one| one + "goto enter_" + ip + "\n").collect();
            let _ = writeln!(
                chains,
                "chain enter_{ip} {{\nmeta pkttype != @lease jump abandoned\ndnat {ip} to {ip} daddr map {there}\n}}\n\
                 chain ports_{ip} {{\ntcp flags & (syn | ack) != syn accept\n{ports}}}"
            );
        }
        let shared: String = by_protocol(&self.shared).map(|ports| ports + " accept\n").collect();
        // Only an existing table can be deleted, so add it first. The lease is an element that expires. Without it, Swarm's
        // mesh and other listeners get new flows, as in `ebpf/bpf/lease.h`.
        format!(
            "table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{
set lease {{ type pkt_type; size 4; flags dynamic,timeout; timeout {seconds}s; elements = {{ host }} }}
chain renewal {{\nmeta mark {RENEWAL_MARK:#x} update @lease {{ meta pkttype }}\ndrop\n}}
chain abandoned {{\n{shared}socket transparent 0 accept\n}}
{chains}chain prerouting {{\ntype nat hook prerouting priority -101\n{arriving}}}
chain postrouting {{\ntype nat hook postrouting priority 99\n{leaving}}}
chain output {{\ntype nat hook output priority -101\n{own}}}
}}\n"
        )
    }

    fn links_that(&self, is_wanted: impl Fn(&Card) -> bool) -> Option<String> {
        // `nft` has no way to write these characters in a name.
        let cards = self.cards.iter().filter(|(name, _)| !name.contains(['"', '*', '\\']));
        list(cards.filter(|(_, card)| is_wanted(card)).map(|(name, _)| format!("\"{name}\"")))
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

/// Returns the elements in the syntax of an `nft` set, or `None` if there are none.
fn list(elements: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let elements: Vec<String> = elements.into_iter().map(|one| one.to_string()).collect();
    (!elements.is_empty()).then(|| format!("{{ {} }}", elements.join(", ")))
}
