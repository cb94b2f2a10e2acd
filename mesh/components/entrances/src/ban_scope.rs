//! The chains that say where bans apply. The component `clients` adds the sets that say to whom.
//!
//! They match only the engine's bridges and published ports, so a ban does not cover the host's own ports, such as SSH.

use std::collections::BTreeSet;

use portolan_netfilter::{Chain, list};

use crate::{
    filter::PortMatch,
    list::{Carrier, Entrance, Role},
};

/// The sets that the chains refer to, each with its IP header and whether it has single addresses. Those are in hash tables,
/// which are cheap to change.
pub const BAN_SETS: [(&str, &str, bool); 4] = [
    ("banned_ip", "ip", false),
    ("banned_ip6", "ip6", false),
    ("hosts_ip", "ip", true),
    ("hosts_ip6", "ip6", true),
];

/// Returns the chains, or none if the node has no containers. `bridges` are quoted names.
pub(crate) fn chains(entrances: &[Entrance], bridges: &[String]) -> Vec<Chain> {
    let ports_of = |carrier: Carrier| {
        PortMatch::of(entrances.iter().filter(|entrance| entrance.carrier == carrier))
    };
    let refuse_connections = |carrier: Carrier| {
        let ports = ports_of(carrier);
        let conditions = ports.iter().flat_map(PortMatch::connections);
        conditions.map(|condition| condition + " goto refuse").collect::<Vec<_>>()
    };
    let mut chains = Vec::new();

    if let Some(all) = list(bridges) {
        // Each connection that the node translates to one of the bridges was made to a published port.
        let mut published = Chain::new("published", ["ct status dnat goto refuse"]);
        published.extend(refuse_connections(Carrier::SwarmBalancer));
        // The containers on one bridge are clients of the balancer, but not of each other.
        published
            .extend(bridges.iter().map(|name| format!("iifname {name} oifname {name} accept")));
        published.extend(refuse_connections(Carrier::DockerRoute));

        let rules = BAN_SETS.map(|(set, ip, _)| {
            format!(
                "ct direction original oifname {all} {ip} saddr @{set} goto published\n\
                 ct direction reply iifname {all} {ip} daddr @{set} goto published"
            )
        });
        chains.extend([
            published,
            Chain::hooked("forward", "type filter hook forward priority -10", rules),
        ]);
    }

    let proxied = PortMatch::of(with_proxy(entrances));
    if !proxied.is_empty() {
        let refusals = proxied.iter().map(|ports| format!("{ports} goto refuse"));
        let rules = BAN_SETS.map(|(set, ip, _)| format!("{ip} saddr @{set} goto proxied"));
        chains.push(Chain::new("proxied", refusals));
        chains.push(Chain::hooked("input", "type filter hook input priority -10", rules));
    }
    chains
}

/// Returns the entrances at which `docker-proxy` may listen. From Docker 29.8 on, it takes the IPv6 clients of Swarm's
/// mesh.
fn with_proxy(entrances: &[Entrance]) -> impl Iterator<Item = &Entrance> {
    // Such a port may belong to a process of the host, which bans leave alone.
    let failed = entrances.iter().filter(|entrance| entrance.role == Role::Failed);
    let failed: BTreeSet<_> = failed.map(|entrance| (entrance.protocol, entrance.port)).collect();

    entrances.iter().filter(move |entrance| match entrance.carrier {
        Carrier::DockerProxy => true,
        Carrier::SwarmMesh => !failed.contains(&(entrance.protocol, entrance.port)),
        _ => false,
    })
}
