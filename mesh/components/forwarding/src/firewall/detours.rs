//! Leads clients to the relay at the ports that it leaves free for the engine: those of a Swarm's services, and those of a service
//! whose last container is ending. The rules come after Docker's translation, and have no effect without the relay's sockets.
//! So Docker serves whatever it would serve anyway.
//! Only if its translation leads to a mesh that lacks IPVS do the rules come first.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use portolan_model::Protocol;
use portolan_netfilter::{Chain, Definition, Set, Table, chains, list};
use portolan_relay::{DETOUR_MARK, Detours};

use super::Port;

const TABLES: [&str; 2] = ["ip portolan_swarm", "ip6 portolan_swarm"];
/// A priority before Docker's translations, and after those of the gate.
const BEFORE_DOCKER: i32 = -101;
const AFTER_DOCKER: &str = "type filter hook prerouting priority -90";

/// The tables that lead to the relay.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) table: Table,
    pub(super) problem: Option<String>,
    /// The ports at which a listener counts as Docker's. Docker closes its listener when a service's last task ends. It opens the
    /// next one before the agent can see Docker's rule for the port, just when the clients that have waited for a task are let
    /// in. So a port stays here while the relay serves it.
    bound_by_docker: BTreeSet<Port>,
    /// True if Docker opens the ports of its mesh although the kernel has no IPVS, as from 29.8 on. After the first such port this
    /// counts for all, so that Docker's next rule costs no client.
    pub(super) has_dead_mesh: bool,
    /// The sockets for the TCP ports that are published at a single address.
    pub(super) by_address: BTreeMap<SocketAddr, SocketAddr>,
}

impl Tables {
    pub(super) fn new() -> Self {
        Self {
            table: Table::new(&TABLES),
            problem: None,
            bound_by_docker: BTreeSet::new(),
            has_dead_mesh: false,
            by_address: BTreeMap::new(),
        }
    }

    /// Leads to these sockets. Swarm's mesh serves the IPv4 clients of the ports in `dockers`. The agent's DNS server
    /// answers at the addresses in `resolvers`.
    pub(super) fn program(
        &mut self,
        detours: &Detours,
        dockers: &BTreeSet<Port>,
        resolvers: &BTreeSet<Ipv4Addr>,
    ) {
        let tables = self.next_tables(detours, dockers, resolvers);
        let done = self.table.replace(tables);
        self.problem = done.err().map(|error| {
            format!("cannot redirect clients to the relay on the ports it leaves free for the engine: {error}; check that the kernel has the modules nft_tproxy, nft_socket, nft_fib_ipv4 and nft_fib_ipv6")
        });
    }

    /// Notes Docker's ports, and returns the tables that clients need.
    fn next_tables(
        &mut self,
        detours: &Detours,
        dockers: &BTreeSet<Port>,
        resolvers: &BTreeSet<Ipv4Addr>,
    ) -> Vec<Definition> {
        self.bound_by_docker.extend(dockers);
        self.bound_by_docker.retain(|port| detours.contains_key(port));
        let mut for_ipv4 = detours.clone();
        for_ipv4.retain(|port, _| !dockers.contains(port));
        let dead: BTreeSet<Port> =
            for_ipv4.keys().copied().filter(|_| self.has_dead_mesh).collect();

        let mut v4 = table(Ipv4Addr::LOCALHOST.into(), &for_ipv4, &dead, resolvers);
        let mut v6 =
            table(Ipv6Addr::LOCALHOST.into(), detours, &(&self.bound_by_docker | &dead), resolvers);
        v4.chains.extend(self.at_addresses("ip"));
        v6.chains.extend(self.at_addresses("ip6"));
        v4.chains.extend(without_translation(&dead));
        [v4, v6].into_iter().filter(|table| !table.chains.is_empty()).collect()
    }

    /// Returns the chain that leads the TCP clients of single addresses to their sockets, unless another socket is there for them.
    fn at_addresses(&self, ip: &str) -> Option<Chain> {
        let own = self.by_address.iter().filter(|(port, _)| port.is_ipv4() == (ip == "ip"));
        let rules = own.flat_map(|(port, socket)| {
            let at =
                format!("{ip} daddr {} tcp dport {} fib daddr type local", port.ip(), port.port());
            [format!("{at} socket transparent 0 accept"), format!("{at} tproxy to {socket}")]
        });
        let chain = Chain::hooked("addresses", AFTER_DOCKER, rules);
        (!chain.rules.is_empty()).then_some(chain)
    }
}

/// Returns the chains that keep Docker from translating the IPv4 packets to some ports. The kernel applies only the first
/// translation that it finds, and these change nothing.
fn without_translation(ports: &BTreeSet<Port>) -> Vec<Chain> {
    let rules = [Protocol::Tcp, Protocol::Udp].into_iter().filter_map(|protocol| {
        let numbers = list(ports.iter().filter(|port| port.0 == protocol).map(|port| port.1))?;
        Some(format!("{protocol} dport {numbers} fib daddr type local dnat to ip daddr"))
    });
    let chains = ["prerouting", "output"].map(|hook| {
        let declaration = format!("type nat hook {hook} priority {BEFORE_DOCKER}");
        Chain::hooked(format!("untranslated_{hook}"), declaration, rules.clone())
    });
    if ports.is_empty() { Vec::new() } else { chains.into() }
}

/// Returns the table for the IP version of a loopback address. It is empty if no client needs it, because its hooks cost every
/// packet. A listener at the ports in `dockers` is Docker's, and gets no clients.
fn table(
    loopback: IpAddr,
    detours: &Detours,
    dockers: &BTreeSet<Port>,
    resolvers: &BTreeSet<Ipv4Addr>,
) -> Definition {
    let v4 = loopback.is_ipv4();
    let (name, to) =
        if v4 { (TABLES[0], loopback.to_string()) } else { (TABLES[1], format!("[{loopback}]")) };
    let resolvers = list(resolvers.iter().filter(|_| v4));
    let queries = resolvers.map(|all| format!("th dport 53 ip daddr {all} accept"));
    let mut published =
        Chain::new("published", ["iifname \"ptbr*\" accept", "iifname ptvx accept"]);
    published.extend(queries);
    // A socket with an address of its own belongs to a connection, to a virtual address, or to another process.
    published.extend(["socket wildcard 0 accept", "fib daddr type != local accept"]);

    let mut maps = Vec::new();
    let mut ports = Vec::new();
    let mut output = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let all = detours.iter().filter(|(port, _)| port.0 == protocol);
        let pairs = all.filter_map(|(port, sockets)| {
            Some((port.1, sockets.iter().find(|at| at.ip() == loopback)?.port()))
        });
        let Some(numbers) = list(pairs.clone().map(|(published, _)| published)) else { continue };
        maps.push(Set::map(format!("{protocol}_sockets"), "tcp dport : tcp dport", pairs.clone()));
        ports.push(format!("{protocol} dport {numbers} goto published"));

        // Before 29.8 Docker holds the port for IPv6 too, and accepts no connection. At other ports, a listener keeps its clients.
        let idle = pairs.clone().filter(|(published, _)| dockers.contains(&(protocol, *published)));
        let not_idle = list(idle.map(|(published, _)| published))
            .map(|idle| format!("{protocol} dport != {idle} "));
        published.extend([
            format!(
                "meta l4proto {protocol} {}socket transparent 0 accept",
                not_idle.unwrap_or_default()
            ),
            format!(
                "meta l4proto {protocol} tproxy to {to}:{protocol} dport map @{protocol}_sockets"
            ),
        ]);

        // In a user namespace, the kernel may refuse this rule, and the relay writes the port itself.
        if protocol == Protocol::Udp && !portolan_overlay::in_user_namespace() {
            let back = pairs.map(|(published, own)| (own, published));
            maps.push(Set::map("udp_ports", "udp sport : udp sport", back));
            output = chains! {
                "output" at "type filter hook output priority -301" {
                    "meta mark {DETOUR_MARK:#x} udp sport set udp sport map @udp_ports meta mark set 0"
                }
            };
        }
    }
    if ports.is_empty() {
        return Definition::new(name, Vec::new(), Vec::new());
    }

    let prerouting = Chain::hooked("prerouting", AFTER_DOCKER, ["goto ports"]);
    let mut chains = vec![published, Chain::new("ports", ports), prerouting];
    // `mesh/overlay/src/packet_filter/rules/servers.rs` has the reason for this chain. Only the second pass has a state.
    if Path::new("/proc/sys/net/bridge").exists() {
        let hook = format!("type filter hook prerouting priority {}", i32::MIN);
        let rule = "meta iifkind \"bridge\" ct state != invalid goto ports";
        chains.push(Chain::hooked("bridged", hook, [rule]));
    }
    chains.extend(output);
    Definition::new(name, maps, chains)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_clients_pass_dockers_listener_also_between_two_tasks() {
        let port = (Protocol::Tcp, 8080);
        let served = Detours::from([(port, vec!["[::1]:40000".parse().unwrap()])]);
        let mut tables = Tables::new();
        let mut passes_listener = |detours: &Detours, dockers: &[Port]| {
            let dockers = dockers.iter().copied().collect();
            let next = tables.next_tables(detours, &dockers, &BTreeSet::new());
            next.iter().any(|table| table.script().contains("tcp dport != "))
        };
        assert!(!passes_listener(&served, &[]));
        assert!(passes_listener(&served, &[port]));
        assert!(passes_listener(&served, &[]), "Docker has removed its rule with the last task");
        assert!(!passes_listener(&Detours::new(), &[]));
        assert!(!passes_listener(&served, &[]), "the port belongs to a new service");
    }
}
