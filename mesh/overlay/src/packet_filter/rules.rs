//! The rules of the table `inet portolan_overlay`.
//!
//! Most packets that do not concern the overlay pass three rules in each hook, and fail their first comparison. Numbers
//! are cheap, names of links cost more, and sets of addresses cost most. `@th,16,16` is the destination port of any
//! protocol, which costs half as much as `udp dport`. All links of the overlay are in one group, because a group is a
//! number. Each hook costs more than its rules. So packets that the node forwards pass only the hook `prerouting`, where
//! the filter looks up the route (`fib`) of those that concern the overlay.
//!
//! **Networks.** All networks share one VXLAN link, and `nft` cannot match the VNI of a packet that came through it.
//! So the chain `marks` sets the packet's mark to the VNI in the VXLAN header. The kernel keeps the mark while it
//! unpacks the packet. The chain `from_network` gives packets from a bridge their VNI as well, checks both addresses by
//! it, and clears the mark. Each check is one lookup, however many networks there are. The chain `strangers` rejects
//! packets to the overlay from links outside it, and from other networks.
//!
//! **Tasks** can reach only a few servers on the node: the DNS server, the relay at virtual addresses, and processes
//! that are tasks themselves. Tasks can also ping the node's addresses on their network. The filter rejects
//! everything else, such as other servers on the node and the node's addresses on other links. It recognises the
//! relay's sockets by `IP_TRANSPARENT` (ip(7)), because other processes may listen on all addresses and on any port.
//! On `ingress`, [`super::ingress`] decides which tasks and processes a task may call.
//!
//! **Processes** on the node can talk to tasks. For TCP, the filter only rejects connections that a task opens. For
//! UDP, the set `asked` contains the addresses and ports of each flow that the node began, for a minute after the
//! last packet. Flows that have a longer idle timeout are also in the set `lasting`. If that is full,
//! other flows do not suffer. The relay needs neither set, because its sockets are transparent.
//!
//! **Containers** of other software mostly send with the node's own address (masquerading). A receiver would mistake
//! a container's VXLAN packet for a member's, so the filter drops such packets. Virtual machines that are members can
//! send them, because the route back to such a machine leads through the same bridge.
//!
//! **The tunnel** of encryption carries only VXLAN, also Docker's, and gossip, and its addresses can be reached only through it. While
//! encryption is on, VXLAN packets from other links are dropped.
//!
//! **Connection tracking** ignores the VXLAN packets between members, and Docker's in the tunnel. Tracking lowers the rate of
//! new connections between nodes by an eighth, and fills the table, because VXLAN uses another source port for each flow. IPv6 packets
//! stay tracked, because firewalls let in a router's "packet too big" only if it relates to a tracked packet.
//!
//! **Virtual addresses** belong to the relay, whose sockets get the packets for all their ports (`tproxy`). If the module
//! `br_netfilter` is loaded, packets from a bridge pass `prerouting` while they are still being bridged. The kernel
//! forgets the socket when such a packet reaches the IP layer, and a hook with the first priority (`ip_sabotage_in`) skips
//! the second pass. The chain `bridged` has the same priority, and has to run before that hook. So it is created later: the
//! module adds its hooks when the node gets its first bridge. Without the module, there is no such chain, because it would
//! see fragments before the kernel puts them together. A node with the fast path needs none either, because its programs
//! lead tasks' packets past the module. That saves all other packets a hook.
//!
//! **NAT rules of other programs** do not apply to connections from tasks to virtual addresses, because connection
//! tracking ignores these. Docker redirects a port that a container publishes at all addresses of the node, including
//! virtual ones.
//!
//! **DNS queries** arrive at port 53, but the agent's DNS server listens on another port. This keeps port 53 free on
//! all addresses of the node, so that a service can publish it through the relay or Docker. The chain `to_node` runs
//! last, and changes a query's port after the filters of all programs have seen the query. The chain `output`
//! restores port 53 in the answer before other filters see it. So the rules of a firewall can refer to port 53.
//! Connection tracking ignores queries and answers, because Docker would redirect a tracked query to the container
//! that publishes port 53.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::Ipv4Network;
use portolan_netfilter::list;

use super::{
    CLEAR_TEXT, FLOW_SECONDS, FORGED_SOURCE, MISDIRECTED, NON_MEMBER, TABLE,
    exclusive::Exclusive,
    flow_seconds,
    ingress::IngressRules,
    internal::Internal,
    mask::AddressMask,
    tunnel::{TunnelRules, egress_script},
};
use crate::{
    PROBE_PORT, VipSockets,
    names::{self, LINK_GROUP},
};

/// The priority of the hooks that run first (`NF_IP_PRI_FIRST`).
const FIRST: i32 = i32::MIN;

/// The chains without a hook whose rules each transaction replaces.
const CHAINS: &str = "others to_vip to_relay from_network from_ingress routed to_other_network into_network to_own vxlan_packets \
    from_container outer marks from_task to_task to_self to_resolver to_node_address to_overlay from_overlay queries \
    answers listened from_wireguard";

/// The maximum number of UDP flows in each of the sets `asked` and `lasting`. The first has room for 4,000 new flows per second.
const FLOWS: u32 = 1 << 18;

/// The input from which the filter's rules are made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The UDP port of VXLAN. It is 0, which no packet has, if the port belongs to another program's VXLAN link.
    pub(crate) port: u16,
    /// The DNS server's address for containers.
    pub(crate) node_address: Option<Ipv4Addr>,
    /// The port to which DNS queries are redirected from port 53. With `None` there is no redirection.
    pub(crate) resolver_port: Option<u16>,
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

    /// Returns the transaction that programs the rules. Counters keep their values. If `complete` is false,
    /// the sets, and the rules that separate the networks, keep their earlier entries.
    pub(super) fn script(&self, complete: bool) -> String {
        let port = self.port;
        let dropped = |counter: &str| format!("counter name {counter} drop");
        let (non_member, misdirected) = (dropped(NON_MEMBER), dropped(MISDIRECTED));
        let from = "ip saddr . udp sport . ip daddr . udp dport";
        let to = "ip daddr . udp dport . ip saddr . udp sport";
        let (mut from_lasting, mut to_lasting) = (String::new(), String::new());
        for (timeout, tasks) in &self.lasting {
            let Some(tasks) = list(tasks) else { continue };
            let seconds = flow_seconds(timeout.conversation_ms());
            // A single query needs no room there.
            let is_brief_covered = flow_seconds(timeout.brief_ms()) <= FLOW_SECONDS;
            let repeated = if is_brief_covered { format!("{to} @asked") } else { String::new() };
            let update = |flow| format!("update @lasting {{ {flow} timeout {seconds}s }}");
            let _ =
                writeln!(from_lasting, "ip saddr {tasks} {from} @lasting {} accept", update(from));
            let _ = writeln!(to_lasting, "ip daddr {tasks} {repeated} {}", update(to));
            if is_brief_covered {
                let _ = writeln!(to_lasting, "ip daddr {tasks} {to} @lasting {}", update(to));
            }
        }
        let refused = format!("counter name {MISDIRECTED} reject with icmpx type host-unreachable");
        let node_address = self
            .node_address
            .map(|address| format!("ip daddr {address} iifname != lo jump to_node_address"));
        let node_address = node_address.unwrap_or_default();
        let Dns { untracked, queries, answers, to_server, from_server } =
            self.resolver_port.map(Dns::at).unwrap_or_default();
        let Vips { from_node, to_relay } = self.vip_sockets.map(Vips::at).unwrap_or_default();
        let tunnel =
            self.tunnel.as_ref().map(|tunnel| tunnel.texts(port, &non_member)).unwrap_or_default();
        let [to_tunnel, from_wireguard, outside_tunnel, into_tunnel] = tunnel;
        // Incomplete rules do not know all addresses that the kernel's sets contain.
        let mask = AddressMask::of(self.addresses()).filter(|_| complete);
        let to_overlay = mask.map(AddressMask::destination).unwrap_or_default();
        let from_overlay = mask.map(AddressMask::source).unwrap_or_default();
        let is_unused = self.exclusive.is_empty() && self.internal.is_empty();
        let exclusive = if complete && is_unused { "" } else { "jump exclusive" };
        let from_ingress = self.ingress.entry(complete);
        let mut script = format!("add table {TABLE}\n");
        if complete {
            let _ = writeln!(script, "flush table {TABLE}");
        }
        // A chain must exist before another one can jump to it. Do not name a chain `vxlan`, which is a keyword of newer
        // versions of `nft`. Sets need commands of their own: nft 0.9.8 (Debian 11, openSUSE Leap 15) crashes if they are in
        // the block of a table that exists.
        let _ = write!(
            script,
            r"add counter {TABLE} {NON_MEMBER}
add counter {TABLE} {MISDIRECTED}
add counter {TABLE} {FORGED_SOURCE}
add counter {TABLE} {CLEAR_TEXT}
add set {TABLE} members4 {{ typeof ip saddr; }}
add set {TABLE} members6 {{ typeof ip6 saddr; }}
add set {TABLE} resolvers {{ typeof ip daddr; }}
add set {TABLE} processes {{ typeof ip daddr; }}
add set {TABLE} vips {{ typeof ip daddr; }}
# The ranges of each network, by VNI.
add set {TABLE} ranges {{ type mark . ipv4_addr; flags interval; }}
add map {TABLE} bridges {{ typeof iifname : meta mark; }}
# The key is a VNI and the zero byte behind it. All versions of nft agree on the byte order of this type.
add map {TABLE} vnis {{ typeof tcp sequence : meta mark; }}
flush map {TABLE} vnis
add set {TABLE} asked {{
  type ipv4_addr . inet_service . ipv4_addr . inet_service
  size {FLOWS}; flags dynamic,timeout; timeout {FLOW_SECONDS}s;
}}
add set {TABLE} lasting {{
  type ipv4_addr . inet_service . ipv4_addr . inet_service
  size {FLOWS}; flags dynamic,timeout;
}}
table {TABLE} {{
  chain prerouting {{ type filter hook prerouting priority raw; }}
  # After all others, so that no other program changes the mark.
  chain to_node {{ type filter hook input priority 400; }}
  chain output {{ type filter hook output priority raw; }}
  chain strangers {{ }}
  chain exclusive {{ }}
}}
"
        );
        script += &self.ingress.script(complete);
        for chain in CHAINS.split_whitespace() {
            let _ = writeln!(script, "add chain {TABLE} {chain}\nflush chain {TABLE} {chain}");
        }
        for chain in ["prerouting", "to_node", "output"] {
            let _ = writeln!(script, "flush chain {TABLE} {chain}");
        }
        if complete {
            for set in ["members4", "members6", "resolvers", "processes", "vips", "ranges"] {
                let _ = writeln!(script, "flush set {TABLE} {set}");
            }
            let _ = writeln!(script, "flush map {TABLE} bridges");
        }
        let (members4, members6): (Vec<&IpAddr>, _) =
            self.members.iter().partition(|member| member.is_ipv4());
        for (set, elements) in [
            ("members4", list(members4)),
            ("members6", list(members6)),
            ("resolvers", list(&self.open.resolvers)),
            ("processes", list(&self.open.processes)),
            ("vips", list(&self.open.vips)),
            ("vnis", list(self.vnis.iter().map(|vni| format!("{} : {vni}", vni << 8)))),
        ] {
            if let Some(elements) = elements {
                let _ = writeln!(script, "add element {TABLE} {set} {elements}");
            }
        }
        let _ = write!(
            script,
            r#"table {TABLE} {{
  chain prerouting {{
    {to_tunnel}
    {exclusive}
    @th,16,16 {port} meta l4proto udp jump vxlan_packets
    iifgroup {LINK_GROUP} goto from_network
    {to_overlay}goto others
  }}
  chain from_wireguard {{
    {from_wireguard}
  }}
  chain others {{
    {untracked}
    {from_node}
    iif != lo goto strangers
  }}
  chain to_vip {{
    meta l4proto icmp accept
    notrack
    goto to_relay
  }}
  chain to_relay {{
    {to_relay}
  }}
  chain from_network {{
    # Only the fast path carries IPv6, and its packets do not come here.
    meta nfproto ipv6 drop
    {untracked}
    iifname != ptvx meta mark set iifname map @bridges
    meta mark . ip saddr != @ranges counter name {FORGED_SOURCE} drop
    meta mark . ip daddr != @ranges goto to_other_network
    {from_ingress}
    meta mark set 0
    goto routed
  }}
  chain from_ingress {{
    meta mark set 0
    ip saddr @ingress_nodes goto routed
    ip daddr @ingress_nodes goto routed
    fib daddr type local goto to_own
    iifname ptvx fib daddr oifname "ptbr*" goto between_tasks
    iifname != ptvx fib daddr oifname "pt*" goto between_tasks
    {refused}
  }}
  chain routed {{
    # This must precede the next lookups, which fail for packets that TPROXY has given to a socket (seen on 6.18).
    fib daddr type local goto to_own
    iifname ptvx fib daddr oifname "ptbr*" accept
    iifname != ptvx fib daddr oifname "pt*" accept
    {refused}
  }}
  chain to_other_network {{
    meta mark set 0
    jump strangers
    fib daddr type local goto to_own
    {refused}
  }}
  chain into_network {{
    fib daddr type local {misdirected}
    fib daddr oifname "pt*" {refused}
  }}
  chain to_own {{
    ip daddr @vips goto to_vip
    # The node's own flows to tasks stay tracked, because firewalls let in the answers by their state.
    tcp flags & (syn | ack) != syn accept
    {from} @asked accept
    meta l4proto icmp accept
    ip daddr @processes ip daddr != @ingress_nodes accept
    ip daddr @processes ip saddr @ingress_nodes accept
    # Docker's NAT would lead a forbidden call past the chain `from_task` if it were tracked.
    ip daddr @processes @th,16,16 != 53 jump calls
    notrack
  }}
  chain vxlan_packets {{
    # Linux 5.10 looks up the way back (`fib`) only in this hook.
    meta iifkind "bridge" jump from_container
    ip daddr @members4 notrack accept
  }}
  chain from_container {{
    ip daddr @members4 ip saddr != @members4 {non_member}
    ip daddr @members4 fib saddr . iif oif missing {non_member}
    ip6 daddr @members6 ip6 saddr != @members6 {non_member}
    ip6 daddr @members6 fib saddr . iif oif missing {non_member}
  }}
  chain to_node {{
    @th,16,16 {port} meta l4proto udp goto outer
    {to_overlay}jump to_resolver
    iifgroup {LINK_GROUP} goto from_task
  }}
  chain to_resolver {{
    {node_address}
    {queries}
  }}
  chain outer {{
    {outside_tunnel}
    # Members send to the node's underlay address, and to no other one.
    ip saddr @members4 ip daddr @members4 goto marks
    ip6 saddr @members6 ip6 daddr @members6 goto marks
    {non_member}
  }}
  chain marks {{
    # Before the VNI are 64 bits of UDP's header, and 32 of VXLAN's.
    meta mark set @th,96,32 map @vnis accept
    drop
  }}
  chain to_node_address {{
    # Containers reach only the DNS server here, and other hosts reach nothing. `exceptions.rs` opens the address.
    meta iifkind != "bridge" {misdirected}
    meta l4proto {{ tcp, udp }} th dport != 53 reject
  }}
  chain queries {{
    {to_server}
  }}
  chain answers {{
    {from_server}
  }}
  chain listened {{
    socket transparent 0 accept
    # While no agent runs, clients learn at once that they have to ask another server.
    udp dport set 53 reject
  }}
  chain from_task {{
    tcp flags & (syn | ack) != syn accept
    socket transparent 1 accept
    # Without a port for the DNS server, queries arrive here.
    meta l4proto {{ tcp, udp }} th dport 53 ip daddr @resolvers accept
    ip daddr @processes ip daddr != @ingress_nodes accept
    ip daddr @processes ip saddr @ingress_nodes accept
    # Other nodes probe this one here, so these packets are not counted.
    tcp dport {PROBE_PORT} reject with tcp reset
    {from_lasting}
    {from} @asked update @asked {{ {from} }} accept
    icmp type {{ echo-reply, destination-unreachable, time-exceeded, parameter-problem }} accept
    # This includes virtual addresses, because the bridge has them.
    icmp type echo-request fib daddr . iif type local accept
    icmp type echo-request ip daddr @resolvers accept
    ip daddr @processes jump calls
    # The answers are those of a port where nobody listens.
    counter name {MISDIRECTED}
    meta l4proto tcp reject with tcp reset
    reject
  }}
  chain output {{
    {into_tunnel}
    @th,16,16 {port} meta l4proto udp ip daddr @members4 notrack accept
    {to_overlay}jump to_overlay
    {from_overlay}goto from_overlay
  }}
  chain to_overlay {{
    oifgroup {LINK_GROUP} goto to_task
    oif lo goto to_self
  }}
  chain from_overlay {{
    oif lo ip saddr @vips notrack accept
    {answers}
  }}
  chain to_self {{
    ip daddr @vips notrack accept
    {untracked}
  }}
  chain to_task {{
    {answers}
    ip saddr @vips notrack
    meta l4proto tcp accept
    # Tasks of one bridge reach one another by the gateway, and are to go on doing so.
    icmp type redirect drop
    {to_lasting}
    update @asked {{ {to} }} accept
  }}
}}
"#
        );
        // Adding a chain first avoids an error if it does not exist.
        for verb in ["add", "flush", "delete"] {
            let _ = writeln!(script, "{verb} chain {TABLE} bridged");
        }
        if self.bridge_filters {
            let _ = write!(
                script,
                "add chain {TABLE} bridged {{ type filter hook prerouting priority {FIRST}; }}
add rule {TABLE} bridged iifgroup {LINK_GROUP} ip daddr @vips goto to_relay
"
            );
        }
        if complete {
            script += &self.exclusive.script();
            script += &self.internal.script();
        }
        script + &egress_script(self.tunnel.as_ref(), port, complete) + &self.networks()
    }

    /// Returns all addresses of the overlay, including those of its servers on the node.
    fn addresses(&self) -> impl Iterator<Item = Ipv4Network> {
        let servers = self.open.resolvers.iter().chain(&self.open.vips).chain(&self.node_address);
        self.networks.values().flatten().copied().chain(servers.map(|ip| (*ip).into()))
    }

    /// Returns the commands that add the networks.
    fn networks(&self) -> String {
        let within = |(vni, ranges): (&u32, &Vec<Ipv4Network>)| {
            disjoint(ranges.iter())
                .into_iter()
                .map(|range| format!("{vni} . {range}"))
                .collect::<Vec<_>>()
        };
        let bridges = self.networks.keys().map(|vni| format!("{} : {vni}", names::bridge(*vni)));
        let mut script = String::new();
        if let (Some(ranges), Some(bridges), Some(all)) = (
            list(self.networks.iter().flat_map(within)),
            list(bridges),
            list(disjoint(self.networks.values().flatten())),
        ) {
            let spared: String =
                self.elsewhere.iter().map(|ip| format!("ip daddr != {ip} ")).collect();
            let _ = write!(
                script,
                "add element {TABLE} ranges {ranges}
add element {TABLE} bridges {bridges}
add rule {TABLE} strangers ip daddr {all} {spared}goto into_network
"
            );
        }
        script
    }
}

/// The rules for DNS queries and answers. Without a port of the DNS server there are none.
#[derive(Default)]
struct Dns {
    /// Exempts queries from connection tracking.
    untracked: String,
    /// Lead to the chains `queries` and `answers`.
    queries: String,
    answers: String,
    /// The rules in these chains.
    to_server: String,
    from_server: String,
}

impl Dns {
    fn at(port: u16) -> Self {
        Self {
            untracked: "@th,16,16 53 ip daddr @resolvers notrack".to_owned(),
            queries: "@th,16,16 53 ip daddr @resolvers jump queries".to_owned(),
            answers: format!("@th,0,16 {port} ip saddr @resolvers jump answers"),
            to_server: format!(
                "tcp dport set {port} accept
    udp dport set {port} goto listened"
            ),
            from_server: "tcp sport set 53 notrack accept
    udp sport set 53 notrack accept"
                .to_owned(),
        }
    }
}

/// The rules for virtual addresses. If nothing serves these, there are none.
#[derive(Default)]
struct Vips {
    /// Leads the packets of the node's own processes to the chain `to_vip`.
    from_node: String,
    /// Leads packets to the relay's sockets.
    to_relay: String,
}

impl Vips {
    fn at(VipSockets { port, reply_mark }: VipSockets) -> Self {
        let to = format!("tproxy ip to 127.0.0.1:{port} accept");
        Self {
            from_node: format!("iif lo meta mark != {reply_mark:#x} ip daddr @vips goto to_vip"),
            to_relay: format!("meta l4proto tcp {to}\n    meta l4proto udp {to}"),
        }
    }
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

    fn rules() -> Rules {
        Rules {
            port: 4789,
            node_address: Some(Ipv4Addr::new(169, 254, 77, 53)),
            resolver_port: Some(7953),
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
            Rules { networks, ..rules() }.script(true).lines().count()
        };
        assert_eq!(lines(1), lines(100));
    }

    #[test]
    fn incomplete_rules_flush_no_set_and_no_network() {
        let added = rules().script(false);
        assert!(!added.contains("flush set"));
        assert!(!added.contains(&format!("flush map {TABLE} bridges")));
        assert!(!added.contains("flush table"));
        assert!(!added.contains(&format!("flush chain {TABLE} strangers")));
        let whole = rules().script(true);
        assert!(whole.contains("flush set"));
        assert!(
            whole.contains("members4 { 10.77.0.12 }") && whole.contains("members6 { fd77::12 }")
        );
    }

    #[test]
    fn ranges_within_others_are_left_out() {
        let ranges = ["10.0.0.0/8", "10.1.0.0/16", "10.0.0.0/8", "192.168.0.0/24"];
        let ranges = ranges.map(|range| range.parse().unwrap());
        let left = [ranges[0], ranges[3]];
        assert_eq!(disjoint(ranges.iter()), left.into());
    }
}
