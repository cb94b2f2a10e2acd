//! Applies the bans to the ports that Docker or Podman serves. The kernel ends each ban, also without an agent.
//!
//! The table exists only while there are bans and containers. Like all tables of Portolan it is no part of the node's firewall for
//! the planes, so it sends nobody through the gate.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc};

use entrances::PortMatch;
use portolan_netfilter::{Table, list};
use portolan_plane::BanList;

use crate::ledger::NEVER;

const TABLE: &str = "inet portolan_bans";

/// The traffic to which the table applies.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The bridges of containers. Each connection that the node translates to one of them has dialled a published port.
    pub bridges: BTreeSet<String>,
    /// The ports at which a proxy of the engine accepts clients.
    pub ports: Vec<PortMatch>,
}

pub(crate) struct Filter {
    pub table: Table,
    applied: Option<(Arc<BanList>, Scope)>,
}

impl Filter {
    pub(crate) const fn new() -> Self {
        Self { table: Table::new(&[TABLE]), applied: None }
    }

    /// Writes the table if its contents have changed, or if another program has removed it.
    pub(crate) fn apply(
        &mut self,
        bans: Arc<BanList>,
        scope: Scope,
        now: u64,
    ) -> Result<(), String> {
        let wanted = (bans, scope);
        if self.applied.as_ref() != Some(&wanted) || self.table.is_lost() {
            let replaced =
                self.table.replace(&script(&wanted.0, &wanted.1, now).unwrap_or_default());
            replaced.map_err(|error| {
                format!("cannot apply the bans to the ports that Docker serves: {error}")
            })?;
            self.applied = Some(wanted);
        }
        Ok(())
    }
}

fn script(bans: &BanList, scope: &Scope, now: u64) -> Option<String> {
    // `nft` has no way to write these characters in a name.
    let bridges = scope.bridges.iter().filter(|name| !name.contains(['"', '*', '\\']));
    let bridges = list(bridges.map(|name| format!("\"{name}\"")));
    if bridges.is_none() && scope.ports.is_empty() {
        return None;
    }
    let [mut sets, mut forward, mut input] = [const { String::new() }; 3];
    // Writing to a string does not fail.
    for (ip, v4) in [("ip", true), ("ip6", false)] {
        let ranges =
            bans.ranges().iter().filter(|([first, _], end)| first.is_ipv4() == v4 && *end > now);
        let Some(elements) = list(ranges.map(|([first, last], end)| {
            let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
            let seconds = (end - now).div_ceil(1000);
            if *end == NEVER {
                range
            } else {
                format!("{range} timeout {}d{}s", seconds / 86_400, seconds % 86_400)
            }
        })) else {
            continue;
        };
        let _ = writeln!(
            sets,
            "set banned_{ip} {{ typeof {ip} saddr; flags interval,timeout; elements = {elements} }}"
        );
        if let Some(bridges) = &bridges {
            let _ = writeln!(
                forward,
                "ct status dnat ct direction original oifname {bridges} {ip} saddr @banned_{ip} goto refuse"
            );
            let _ = writeln!(
                forward,
                "ct status dnat ct direction reply iifname {bridges} {ip} daddr @banned_{ip} goto refuse"
            );
        }
        if !scope.ports.is_empty() {
            let _ = writeln!(input, "{ip} saddr @banned_{ip} goto proxied");
        }
    }
    if !input.is_empty() {
        let proxied: Vec<String> =
            scope.ports.iter().map(|it| format!("{it} goto refuse")).collect();
        input = format!(
            "chain proxied {{\n{}\n}}\nchain input {{\ntype filter hook input priority -10\n{input}}}\n",
            proxied.join("\n")
        );
    }
    (!sets.is_empty()).then(|| format!(
        "table {TABLE} {{\n{sets}chain refuse {{\nct state established meta l4proto tcp reject with tcp reset\ndrop\n}}
chain forward {{\ntype filter hook forward priority -10\n{forward}}}\n{input}}}\n"))
}
