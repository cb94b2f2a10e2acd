//! The table `inet portolan_overlay`. This file has its hooks, which pass packets on to the chains of the submodules.
//!
//! Most packets that do not concern the overlay pass three rules in each hook, and fail their first comparison. Numbers
//! are cheap, names of links cost more, and sets of addresses cost most. `@th,16,16` is the destination port of any
//! protocol, which costs half as much as `udp dport`. All links of the overlay are in one group, because a group is a
//! number. Each hook costs more than its rules. So packets that the node forwards pass only the hook `prerouting`, where
//! the filter looks up the route (`fib`) of those that concern the overlay.

mod networks;
mod node;
mod servers;
mod vxlan;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::Ipv4Network;
use portolan_netfilter::{Chain, Definition, Object, chains};

use super::{
    CLEAR_TEXT, FORGED_SOURCE, ISOLATED, MISDIRECTED, NON_MEMBER, TABLE,
    exclusive::Exclusive,
    ingress::IngressRules,
    internal::Internal,
    mask::AddressMask,
    tunnel::{TunnelRules, add_egress},
};
use crate::{VipSockets, names::LINK_GROUP};

/// The sets and chains that keep their earlier entries until the rules are complete.
const EXTENDED: &str =
    "members4 members6 resolvers processes vips ranges bridges strangers exclusive";

/// Matches a DNS query to the agent's server before its redirection.
const IS_QUERY: &str = "@th,16,16 53 ip daddr @resolvers";

/// The input from which the filter's rules are made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The UDP port of VXLAN. It is 0, which no packet has, if the port belongs to another program's VXLAN link.
    pub(crate) port: u16,
    /// The DNS server's address for containers.
    pub(crate) node_address: Option<Ipv4Addr>,
    /// The port to which DNS queries are redirected from port 53. With `None` there is no redirection.
    pub(crate) resolver_port: Option<u16>,
    /// True if NAT redirects the queries, because rules may not write to headers.
    pub(crate) translates_queries: bool,
    /// The sockets that serve virtual addresses.
    pub(crate) vip_sockets: Option<VipSockets>,
    /// True if the module `br_netfilter` handles the packets of tasks.
    pub(crate) bridge_filters: bool,
    /// The underlay addresses from which VXLAN packets are accepted.
    pub(crate) members: BTreeSet<IpAddr>,
    /// The tunnel of encryption, while the node has one.
    pub(crate) tunnel: Option<TunnelRules>,
    /// The VNIs of the VXLAN packets that are accepted.
    pub(crate) vnis: BTreeSet<u32>,
    /// The addresses of the node that are open to tasks.
    pub(crate) open: Open,
    /// The ranges of each VNI.
    pub(crate) networks: BTreeMap<u32, Vec<Ipv4Network>>,
    /// The node's addresses within these ranges that are not the overlay's.
    pub(crate) elsewhere: BTreeSet<Ipv4Addr>,
    /// The tasks whose UDP flows outlast the set `asked`, by their timeout.
    pub(crate) lasting: BTreeMap<portolan_model::UdpTimeout, BTreeSet<Ipv4Addr>>,
    pub(crate) exclusive: Exclusive,
    pub(crate) internal: Internal,
    pub(crate) ingress: IngressRules,
}

/// The node's addresses that tasks can reach, by what answers there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Open {
    /// The addresses of DNS servers. Port 53 is open.
    pub(crate) resolvers: BTreeSet<Ipv4Addr>,
    /// Addresses at which a process of the node is a task. Every port is open.
    pub(crate) processes: BTreeSet<Ipv4Addr>,
    /// Virtual addresses, at which only the relay answers.
    pub(crate) vips: BTreeSet<Ipv4Addr>,
}

impl Rules {
    /// Returns the same rules with exceptions for the given addresses, which the node has outside the overlay.
    /// Packets can reach these addresses through any link.
    pub(crate) fn sparing(self, elsewhere: &BTreeSet<Ipv4Addr>) -> Self {
        let ranges = self.networks.values().flatten();
        let within = |range: &Ipv4Network| elsewhere.range(range.network()..=range.broadcast());
        let elsewhere = ranges.flat_map(within).copied().collect();
        Self { elsewhere, ..self }
    }

    /// Returns the table, for a write in place. If `complete` is false, the sets, and the rules that separate the networks, keep
    /// their earlier entries.
    pub(super) fn definition(&self, complete: bool) -> Definition {
        let non_member = format!("counter name {NON_MEMBER} drop");
        let tunnel = self.tunnel.as_ref().map(|tunnel| tunnel.texts(self.port, &non_member));
        let [to_tunnel, from_wireguard, outside_tunnel, into_tunnel] = tunnel.unwrap_or_default();

        let mut table =
            Definition::new(TABLE, Vec::new(), self.hooks(&to_tunnel, &into_tunnel, complete));
        let counters = [NON_MEMBER, MISDIRECTED, FORGED_SOURCE, CLEAR_TEXT, ISOLATED];
        table.objects.extend(counters.map(Object::counter));
        table.chains.push(Chain::new("from_wireguard", [from_wireguard]));

        let exclusive = [self.exclusive.rules(), self.internal.rules()].concat();
        table.chains.push(Chain::new("exclusive", exclusive.iter().filter(|_| complete)));
        if !complete {
            table.extended.extend(EXTENDED.split(' ').map(String::from));
        }

        vxlan::add_to(&mut table, self, &outside_tunnel);
        networks::add_to(&mut table, self, complete);
        node::add_to(&mut table, self);
        servers::add_relay(&mut table, self);
        servers::add_resolver(&mut table, self);
        self.ingress.add_to(&mut table, complete);
        add_egress(&mut table, self.tunnel.as_ref(), self.port, complete);
        table
    }

    /// Returns the base chains, which start with the tunnel's rules, and the chains that sort their packets.
    fn hooks(&self, to_tunnel: &str, into_tunnel: &str, complete: bool) -> Vec<Chain> {
        let is_vxlan = format!("@th,16,16 {} meta l4proto udp", self.port);
        // Incomplete rules do not know all addresses that the kernel's sets contain.
        let mask = AddressMask::of(self.addresses()).filter(|_| complete);
        let to_overlay = mask.map(AddressMask::destination).unwrap_or_default();
        let from_overlay = mask.map(AddressMask::source).unwrap_or_default();
        let is_unused = self.exclusive.is_empty() && self.internal.is_empty();
        let exclusive = if complete && is_unused { "" } else { "jump exclusive" };
        let queries = self.query_tracking();
        let answers = self.jump_to_answers();
        let from_node =
            self.vip_sockets.map_or_else(String::new, |VipSockets { reply_mark, .. }| {
                format!("iif lo meta mark != {reply_mark:#x} ip daddr @vips goto to_vip")
            });

        chains! {
            "prerouting" at "type filter hook prerouting priority raw" {
                "{to_tunnel}"
                "{exclusive}"
                "{is_vxlan} jump vxlan_packets"
                "iifgroup {LINK_GROUP} goto from_network"
                "{to_overlay}goto others"
            }
            "others" { "{queries}" "{from_node}" "iif != lo goto strangers" }
            // After all others, so that no other program changes the mark.
            "to_node" at "type filter hook input priority 400" {
                "{is_vxlan} goto outer"
                "{to_overlay}jump to_resolver"
                "iifgroup {LINK_GROUP} goto from_task"
            }
            "output" at "type filter hook output priority raw" {
                "{into_tunnel}"
                "{is_vxlan} ip daddr @members4 notrack accept"
                "{to_overlay}jump to_overlay"
                "{from_overlay}goto from_overlay"
            }
            "to_overlay" { "oifgroup {LINK_GROUP} goto to_task" "oif lo goto to_self" }
            "to_self" { "ip daddr @vips notrack accept" "{queries}" }
            "from_overlay" { "oif lo ip saddr @vips notrack accept" "{answers}" }
        }
    }

    /// Returns the rule that keeps redirected DNS queries out of ordinary connection tracking.
    ///
    /// NAT needs tracking, so its queries get their own zone, numbered like the server's port. An entry from a time
    /// without the table then cannot keep a client untranslated. A later `notrack` has no effect on these queries.
    fn query_tracking(&self) -> String {
        let Some(port) = self.resolver_port else { return String::new() };
        if self.translates_queries {
            format!("{IS_QUERY} ct original zone set {port}")
        } else {
            format!("{IS_QUERY} notrack")
        }
    }

    /// Returns the rule that leads DNS answers to the chain `answers`, if queries are redirected.
    fn jump_to_answers(&self) -> String {
        let rule = |port| format!("@th,0,16 {port} ip saddr @resolvers jump answers");
        self.resolver_port.map(rule).unwrap_or_default()
    }

    /// Returns all addresses of the overlay, including those of its servers on the node.
    fn addresses(&self) -> impl Iterator<Item = Ipv4Network> {
        let servers = self.open.resolvers.iter().chain(&self.open.vips).chain(&self.node_address);
        self.networks.values().flatten().copied().chain(servers.map(|ip| (*ip).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules() -> Rules {
        Rules {
            port: 4789,
            node_address: Some(Ipv4Addr::new(169, 254, 77, 53)),
            resolver_port: Some(7953),
            translates_queries: false,
            vip_sockets: Some(VipSockets { port: 40_000, reply_mark: 7 }),
            bridge_filters: true,
            members: BTreeSet::from(["10.77.0.12".parse().unwrap(), "fd77::12".parse().unwrap()]),
            tunnel: None,
            vnis: BTreeSet::from([4096]),
            open: Open::default(),
            networks: BTreeMap::from([(4096, vec!["10.208.0.0/12".parse().unwrap()])]),
            elsewhere: BTreeSet::new(),
            lasting: BTreeMap::new(),
            exclusive: Exclusive::default(),
            internal: Internal::default(),
            ingress: IngressRules::default(),
        }
    }

    #[test]
    fn more_networks_do_not_add_rules() {
        let ranges = |vni: u32| [format!("10.{vni}.0.0/24"), format!("10.224.{vni}.0/24")];
        let network = |vni: u32| (vni, ranges(vni).map(|range| range.parse().unwrap()).to_vec());
        let lines = |networks: u32| {
            let networks = (1..=networks).map(network).collect();
            Rules { networks, ..rules() }.definition(true).script_in_place().lines().count()
        };
        assert_eq!(lines(1), lines(100));
    }

    #[test]
    fn incomplete_rules_flush_no_set_and_no_network() {
        let added = rules().definition(false).script_in_place();
        assert!(!added.contains("flush set"));
        assert!(!added.contains(&format!("flush map {TABLE} bridges")));
        assert!(!added.contains("flush table"));
        assert!(!added.contains(&format!("flush chain {TABLE} strangers")));
        let whole = rules().definition(true).script_in_place();
        assert!(whole.contains("flush set"));
        for (set, member) in [("members4", "{ 10.77.0.12 }"), ("members6", "{ fd77::12 }")] {
            assert!(whole.lines().any(|line| line.contains(set) && line.contains(member)));
        }
    }
}
