//! The rules that lead packets to the agent's relay and DNS server.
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
//!
//! In a user namespace, rules may not write to headers. There NAT changes the port, before Docker's NAT can. Filters
//! on the `input` and `output` hooks then see the server's own port.

use portolan_netfilter::{Chain, Definition, Set, chains};

use super::{IS_QUERY, Rules};
use crate::{VipSockets, names::LINK_GROUP, packet_filter::MISDIRECTED};

/// The priority of the hooks that run first (`NF_IP_PRI_FIRST`).
const FIRST: i32 = i32::MIN;
/// A NAT priority before Docker's and that of the relay's Swarm ports. Only a flow's first translation counts.
const BEFORE_OTHER_NAT: i32 = -110;

/// Adds the chain `to_vip`, and `bridged` if the node needs it.
pub(super) fn add_relay(table: &mut Definition, rules: &Rules) {
    table.sets.push(Set::new("vips", "typeof ip daddr", &rules.open.vips));

    let to_relay = rules.vip_sockets.iter().flat_map(|VipSockets { port, .. }| {
        ["tcp", "udp"]
            .map(|protocol| format!("meta l4proto {protocol} tproxy ip to 127.0.0.1:{port} accept"))
    });
    table
        .chains
        .push(Chain::new("to_vip", ["meta l4proto icmp accept", "notrack", "goto to_relay"]));
    table.chains.push(Chain::new("to_relay", to_relay));

    table.deleted.push("bridged".to_owned());
    if rules.bridge_filters {
        table.chains.extend(chains! {
            "bridged" at "type filter hook prerouting priority {FIRST}" {
                "iifgroup {LINK_GROUP} ip daddr @vips goto to_relay"
            }
        });
    }
}

/// Adds the chains `to_resolver` and `answers`, and those that they lead to.
pub(super) fn add_resolver(table: &mut Definition, rules: &Rules) {
    table.sets.push(Set::new("resolvers", "typeof ip daddr", &rules.open.resolvers));

    let mut to_resolver = Vec::new();
    // Containers reach only the DNS server here, and other hosts reach nothing. `exceptions.rs` opens the address.
    let mut to_node_address =
        vec![format!(r#"meta iifkind != "bridge" counter name {MISDIRECTED} drop"#)];
    if let Some(address) = rules.node_address {
        to_resolver.push(format!("ip daddr {address} iifname != lo jump to_node_address"));
    }

    let mut queries = Vec::new();
    let mut listened = Vec::new();
    let mut answers = Vec::new();
    match rules.resolver_port {
        None => {}
        Some(port) if rules.translates_queries => {
            table.chains.extend(query_translations(port));
            let is_translated = format!("@th,16,16 {port} ct original zone {port}");
            to_node_address.push(format!("{is_translated} return"));
            to_resolver.push(format!("{is_translated} accept"));
            answers.push("accept".to_owned());
        }
        Some(port) => {
            to_resolver.push(format!("{IS_QUERY} jump queries"));
            queries.push(format!("tcp dport set {port} accept"));
            queries.extend(set_udp_port(port, "goto listened"));

            listened.push("socket transparent 0 accept".to_owned());
            // While no agent runs, clients learn at once that they have to ask another server.
            listened.extend(set_udp_port(53, "reject"));

            answers.extend(
                ["tcp", "udp"].map(|protocol| format!("{protocol} sport set 53 notrack accept")),
            );
        }
    }
    to_node_address.push("meta l4proto { tcp, udp } th dport != 53 reject".to_owned());

    table.chains.extend([
        Chain::new("to_resolver", to_resolver),
        Chain::new("queries", queries),
        Chain::new("answers", answers),
        Chain::new("to_node_address", to_node_address),
        Chain::new("listened", listened),
    ]);
}

/// Returns the rules that change a datagram's destination port. A checksum of zero means that there is none (RFC 768),
/// but `nft` would update it like any other.
fn set_udp_port(port: u16, verdict: &str) -> [String; 2] {
    [
        format!("udp checksum 0 udp dport set {port} udp checksum set 0 {verdict}"),
        format!("udp dport set {port} {verdict}"),
    ]
}

/// Returns the NAT chains for the queries of containers and of the node's own processes.
fn query_translations(port: u16) -> [Chain; 2] {
    let rules = ["tcp", "udp"].map(|protocol| {
        format!("{protocol} dport 53 ip daddr @resolvers dnat ip to ip daddr : {port}")
    });
    ["prerouting", "output"].map(|hook| {
        let declaration = format!("type nat hook {hook} priority {BEFORE_OTHER_NAT}");
        Chain::hooked(format!("queries_{hook}"), declaration, rules.clone())
    })
}
