//! The packet filter inside a container that has rules. It judges the first packet of a call, so open connections stay.
//!
//! It drops what it refuses, and sends no reset. The record of a new caller may come a moment after its first SYN, and its
//! address may have been that of a caller that was not allowed. TCP's retry then gets through.

use std::{fmt::Write as _, net::IpAddr};

use ipnetwork::IpNetwork;
use portolan_model::{Beyond, CompiledPolicy, Grant, NOT_INTERNET, Ports, Protocol, Side};
use portolan_netfilter::list;

pub(super) const TABLE: &str = "inet portolan_rules";
/// The families, each with the type of its addresses.
pub(super) const FAMILIES: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// The number of different refused calls that a set remembers.
const REMEMBERED: u32 = 1024;

/// A call that is not allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refused {
    /// The list that lacks it.
    pub side: Side,
    /// The address of the other end.
    pub peer: IpAddr,
    /// The port of the destination.
    pub port: (Protocol, u16),
}

impl Refused {
    /// Reads a key of a [`set`]. Each of its parts fills whole words.
    pub(super) fn of_key(side: Side, key: &[u8]) -> Option<Self> {
        let (peer, [protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
        let short = <[u8; 4]>::try_from(peer).map(IpAddr::from);
        let peer = short.or_else(|_| <[u8; 16]>::try_from(peer).map(IpAddr::from)).ok()?;
        let is_tcp = i32::from(*protocol) == libc::IPPROTO_TCP;
        let protocol = if is_tcp { Protocol::Tcp } else { Protocol::Udp };
        Some(Self { side, peer, port: (protocol, u16::from_be_bytes([*high, *low])) })
    }
}

/// Returns the name of the set that counts the refused packets of a side and a family.
pub(super) fn set(side: Side, family: &str) -> String {
    format!("refused_{}_{family}", side.key())
}

/// Returns the script that creates the table, or replaces its rules and keeps its counters.
pub(super) fn script(policy: &CompiledPolicy) -> String {
    let mut script = format!("add table {TABLE}\n");
    for (side, grants) in [(Side::From, &policy.from), (Side::To, &policy.to)] {
        let (hook, link, end) =
            if side == Side::From { ("input", "iif", "saddr") } else { ("output", "oif", "daddr") };
        let _ = writeln!(
            script,
            "add chain {TABLE} {hook} {{ type filter hook {hook} priority filter; }}"
        );
        let _ = writeln!(script, "add chain {TABLE} {hook}_refused");
        let _ = writeln!(script, "flush chain {TABLE} {hook}\nflush chain {TABLE} {hook}_refused");
        let Some(grants) = grants else { continue };
        for (family, kind) in FAMILIES {
            let set = set(side, family);
            let _ = writeln!(
                script,
                "add set {TABLE} {set} {{ type {kind} . inet_proto . inet_service; size {REMEMBERED}; \
                 flags dynamic,timeout; timeout 10m; }}\n\
                 add rule {TABLE} {hook}_refused update @{set} {{ {family} {end} . meta l4proto . th dport counter }}"
            );
        }
        // The verdict has a rule of its own, because a full set ends the one above.
        let verdict = if policy.audit { "accept" } else { "drop" };
        let _ = writeln!(script, "add rule {TABLE} {hook}_refused {verdict}");
        let mut rules = vec![
            "tcp flags & (syn | ack) != syn accept".to_owned(),
            format!("{link} lo accept"),
            "meta l4proto != { tcp, udp } accept".to_owned(),
            "meta l4proto udp ct state established accept".to_owned(),
        ];
        let ingress = policy.ingress.iter().filter(|_| side == Side::From);
        rules.extend(
            ingress.map(|(to, at)| format!("{} {} accept", within("daddr", to), ports(*at))),
        );
        rules.extend(judge(policy, grants, end, &format!("goto {hook}_refused")));
        for rule in rules {
            let _ = writeln!(script, "add rule {TABLE} {hook} {rule}");
        }
    }
    script
}

/// Returns the rules that judge one `end` of a packet, from the nearest addresses to the farthest.
fn judge(policy: &CompiledPolicy, grants: &[Grant], end: &str, refuse: &str) -> Vec<String> {
    let mut rules = Vec::new();
    let accept = |grant: &Grant, peers: String| format!("{peers} {} accept", ports(grant.ports));
    for grant in grants {
        for (family, is_v4) in [("ip", true), ("ip6", false)] {
            let known = list(grant.known.iter().filter(|ip| ip.is_ipv4() == is_v4));
            rules.extend(known.map(|known| accept(grant, format!("{family} {end} {known}"))));
        }
    }
    rules.extend(policy.overlays.iter().map(|it| format!("{} {refuse}", within(end, it))));
    rules.extend(grants.iter().filter_map(|grant| match &grant.beyond {
        Beyond::Range(range) => Some(accept(grant, within(end, range))),
        _ => None,
    }));
    let others = policy.subnets.difference(&policy.overlays);
    rules.extend(others.map(|it| format!("{} {refuse}", within(end, it))));
    for grant in grants {
        let peers = match grant.beyond {
            Beyond::Nothing | Beyond::Range(_) => Vec::new(),
            Beyond::All => vec![String::new()],
            Beyond::Internet => {
                let private = NOT_INTERNET.map(|(ip, bits)| format!("{}/{bits}", IpAddr::from(ip)));
                vec![
                    format!("ip {end} != {{ {} }}", private.join(", ")),
                    format!("ip6 {end} 2000::/3"),
                ]
            }
        };
        rules.extend(peers.into_iter().map(|peers| accept(grant, peers)));
    }
    rules.push(refuse.to_owned());
    rules
}

fn within(end: &str, range: &IpNetwork) -> String {
    format!("{} {end} {range}", if range.is_ipv4() { "ip" } else { "ip6" })
}

fn ports(ports: Ports) -> String {
    let protocol = ports.protocol.map_or_else(|| "th".to_owned(), |it| it.to_string());
    match (ports.first, ports.last) {
        _ if ports == Ports::ALL => String::new(),
        (first, last) if first == last => format!("{protocol} dport {first}"),
        (first, last) => format!("{protocol} dport {first}-{last}"),
    }
}
