//! The rules that keep the networks apart.
//!
//! All networks share one VXLAN link, and `nft` cannot match the VNI of a packet that came through it.
//! So the chain `marks` sets the packet's mark to the VNI in the VXLAN header. The kernel keeps the mark while it
//! unpacks the packet. The chain `from_network` gives packets from a bridge their VNI as well, checks both addresses by
//! it, and clears the mark. Each check is one lookup, however many networks there are. The chain `strangers` rejects
//! packets to the overlay from links outside it, and from other networks.

use std::collections::BTreeSet;

use ipnetwork::Ipv4Network;
use portolan_netfilter::{Chain, Definition, Set, chains, list};

use super::Rules;
use crate::{
    names,
    packet_filter::{FORGED_SOURCE, MISDIRECTED},
};

/// Adds the chains `from_network` and `strangers`, and those that they lead to.
pub(super) fn add_to(table: &mut Definition, rules: &Rules, complete: bool) {
    let ranges = rules.networks.iter().flat_map(|(vni, ranges)| {
        disjoint(ranges.iter()).into_iter().map(move |range| format!("{vni} . {range}"))
    });
    let all = list(disjoint(rules.networks.values().flatten()));
    let bridges = rules.networks.keys().map(|vni| (names::bridge(*vni), vni));
    table.sets.push(Set::new("ranges", "type mark . ipv4_addr; flags interval", ranges));
    table.sets.push(Set::map("bridges", "iifname : meta mark", bridges.filter(|_| all.is_some())));

    let spared: String = rules.elsewhere.iter().map(|ip| format!("ip daddr != {ip} ")).collect();
    let strangers = all.map(|all| format!("ip daddr {all} {spared}goto into_network"));
    table.chains.push(Chain::new("strangers", strangers));

    let refused = format!("counter name {MISDIRECTED} reject with icmpx type host-unreachable");
    let queries = rules.query_tracking();
    let from_ingress = rules.ingress.entry(complete);
    table.chains.extend(chains! {
        "from_network" {
            // Only the fast path carries IPv6, and its packets do not come here.
            "meta nfproto ipv6 drop"
            "{queries}"
            "iifname != ptvx meta mark set iifname map @bridges"
            "meta mark . ip saddr != @ranges counter name {FORGED_SOURCE} drop"
            "meta mark . ip daddr != @ranges goto to_other_network"
            "{from_ingress}"
            "meta mark set 0"
            "goto routed"
        }
        "from_ingress" {
            "meta mark set 0"
            "ip saddr @ingress_nodes goto routed"
            "ip daddr @ingress_nodes goto routed"
            "fib daddr type local goto to_own"
            r#"iifname ptvx fib daddr oifname "ptbr*" goto between_tasks"#
            r#"iifname != ptvx fib daddr oifname "pt*" goto between_tasks"#
            "{refused}"
        }
        "routed" {
            // This must precede the next lookups, which fail for packets that TPROXY has given to a socket (seen on 6.18).
            "fib daddr type local goto to_own"
            r#"iifname ptvx fib daddr oifname "ptbr*" accept"#
            r#"iifname != ptvx fib daddr oifname "pt*" accept"#
            "{refused}"
        }
        "to_other_network" {
            "meta mark set 0"
            "jump strangers"
            "fib daddr type local goto to_own"
            "{refused}"
        }
        "into_network" {
            "fib daddr type local counter name {MISDIRECTED} drop"
            r#"fib daddr oifname "pt*" {refused}"#
        }
    });
}

/// Returns the ranges that no other range contains, because `nft` refuses sets with overlapping elements.
fn disjoint<'a>(ranges: impl Iterator<Item = &'a Ipv4Network> + Clone) -> BTreeSet<Ipv4Network> {
    let within = |range: &Ipv4Network, other: &Ipv4Network| {
        other.prefix() < range.prefix() && other.contains(range.ip())
    };
    let others = ranges.clone();
    ranges.filter(|range| !others.clone().any(|other| within(range, other))).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_within_others_are_left_out() {
        let ranges = ["10.0.0.0/8", "10.1.0.0/16", "10.0.0.0/8", "192.168.0.0/24"];
        let ranges = ranges.map(|range| range.parse().unwrap());
        let left = [ranges[0], ranges[3]];
        assert_eq!(disjoint(ranges.iter()), left.into());
    }
}
