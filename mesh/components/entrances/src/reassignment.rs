//! The additional rules for the time after a boot. Docker then gives its containers new addresses, and new published ports unless
//! they are fixed. Until Docker has listed them to an agent, an allow list covers every address and port that its container may have.

use std::collections::BTreeSet;

use portolan_firewall::Family;
use portolan_model::{Protocol, PublishedPort};
use portolan_netfilter::Chain;

use crate::{
    containers::{ContainerPorts, Published},
    filter::{Allowed, EXEMPT, header, nfproto, original_ports},
    list::Entrance,
};

/// The start of the names of these chains, by which an agent recognises them.
const PREFIX: &str = "reassigned_";

/// Returns true for a chain with these rules.
pub(crate) fn is_reassignment(chain: &Chain) -> bool {
    chain.name.starts_with(PREFIX)
}

/// Returns the chains with the rules. Docker chooses ports from `first_ephemeral` on, unless it was given a range.
pub(crate) fn chains(
    entrances: &[Entrance],
    containers: &ContainerPorts,
    first_ephemeral: u16,
) -> Vec<Chain> {
    let assigned = containers.iter().flat_map(|container| &container.assigned);
    let assigned = assigned.filter(|port| port.count == 1);
    let assigned: BTreeSet<_> = assigned.map(|port| (port.protocol, port.published)).collect();
    let on_node = entrances.iter().filter(|entrance| entrance.address.is_none());
    let bindings = containers.iter().flat_map(|container| &container.bindings);
    let bindings = bindings.filter(|binding| binding.address.is_none_or(|ip| ip.is_unspecified()));
    let ports = on_node.map(|entrance| (entrance.protocol, entrance.port));
    let ports = ports.chain(bindings.map(|binding| (binding.protocol, binding.port)));
    let fixed: BTreeSet<_> = ports.filter(|port| !assigned.contains(port)).collect();

    let mut at_ports = BTreeSet::new();
    let mut at_addresses = BTreeSet::new();
    for container in containers.iter().filter(|it| !it.owner.restrictions.allow.is_empty()) {
        let allowed = Allowed::of(&container.owner.restrictions);
        for port in &container.assigned {
            for ports in candidates(container, port, first_ephemeral, &fixed) {
                // In another order, `nft` would list the rule without its protocol, and could not load it again.
                at_ports.extend(Family::BOTH.map(|family| {
                    format!(
                        "meta nfproto {} {} dport {} ct status dnat {ports} {}",
                        nfproto(family),
                        port.protocol,
                        port.target,
                        allowed.drop_others(family)
                    )
                }));
            }
        }
        at_addresses.extend(address_rules(container));
    }

    let head = format!("{EXEMPT}\nct state established,related accept");
    let chains = [
        ("ports", "type filter hook forward priority -10", at_ports),
        ("addresses", "type filter hook prerouting priority mangle", at_addresses),
    ];
    let used = chains.into_iter().filter(|(.., rules)| !rules.is_empty());
    used.map(|(name, hook, rules)| {
        Chain::hooked(PREFIX.to_owned() + name, hook, [&head].into_iter().chain(&rules))
    })
    .collect()
}

/// Returns the conditions for the node's ports that Docker may choose in place of `port`. The `fixed` ones are taken.
fn candidates(
    container: &Published,
    port: &PublishedPort,
    first_ephemeral: u16,
    fixed: &BTreeSet<(Protocol, u16)>,
) -> Vec<String> {
    let PublishedPort { protocol, published, target, count, .. } = *port;
    if count > 1 {
        // Docker takes the range's first free port, even if a container that starts later asks for it.
        let last = published.saturating_add(count - 1);
        return vec![original_ports(protocol, published.into(), last.into())];
    }
    let mut ranges = container.assigned.iter().filter(|range| range.count > 1);
    let is_in = |range: &PublishedPort| range.pairs().any(|(port, _)| port == published);
    if ranges.any(|range| (range.protocol, range.target) == (protocol, target) && is_in(range)) {
        return Vec::new();
    }

    // An agent of 0.7 did not store the range from which a lower port was chosen.
    let first = if published < first_ephemeral { 1 } else { first_ephemeral };
    let taken =
        fixed.range((protocol, first)..=(protocol, u16::MAX)).map(|(_, port)| u32::from(*port));
    let mut next = u32::from(first);
    let mut conditions = Vec::new();
    for end in taken.chain([1 << 16]) {
        conditions.extend((next < end).then(|| original_ports(protocol, next, end - 1)));
        next = end + 1;
    }
    conditions
}

/// Returns the rules for a container's ports at all addresses of its bridges. They do not apply between containers on the same bridge.
fn address_rules(container: &Published) -> Vec<String> {
    let rules = container.direct.iter().filter_map(|direct| {
        let subnet = container.subnets.iter().find(|subnet| subnet.contains(direct.address))?;
        let family = Family::of(direct.address);
        Some(format!(
            "{} daddr {subnet} {} dport {} fib daddr . iif oif missing {}",
            header(family),
            direct.protocol,
            direct.port,
            Allowed::of(&container.owner.restrictions).drop_others(family)
        ))
    });
    rules.collect()
}
