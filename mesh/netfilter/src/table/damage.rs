//! Compares the contents of tables with an earlier reading, and with their definitions.

use std::{collections::HashSet, fmt, io, net::IpAddr};

use super::desired::Desired;
use crate::{
    Definition,
    netlink::contents::{self, Contents, SAMPLE, TableContents},
};

/// The reason why a table may lack its contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Damage {
    Removed,
    /// The table was created anew, or has a flag, a chain or a policy that no script takes away.
    Redefined,
    Chain(String),
    Set(String),
    /// A write has timed out, and may have taken effect. All other damage is the work of another program.
    Unfinished,
}

/// Returns the first difference that nothing but another program can have caused.
pub(super) fn since(before: &Contents, now: &Contents) -> Option<Damage> {
    if before.keys().any(|name| !now.contains_key(name)) {
        return Some(Damage::Removed);
    }
    let pairs = || now.iter().map(|(name, now)| (before.get(name), now));
    if pairs().any(|(before, now)| before.is_none_or(|before| is_redefined(before, now))) {
        return Some(Damage::Redefined);
    }
    pairs().find_map(|(before, now)| {
        let before = before?;
        // The kernel itself removes the chain of a link that has gone, and elements that have expired.
        let chain = now.chains.iter().find(|(name, chain)| before.chains.get(*name) != Some(chain));
        let set = before.sets.iter().find(|(name, set)| {
            now.sets.get(*name).is_none_or(|present| present.digest != set.digest)
        });
        let chain = chain.map(|(name, _)| Damage::Chain(name.clone()));
        chain.or_else(|| set.map(|(name, _)| Damage::Set(name.clone())))
    })
}

fn is_redefined(before: &TableContents, now: &TableContents) -> bool {
    let has_other_chain = now.chains.iter().any(|(name, chain)| {
        before.chains.get(name).is_none_or(|known| known.definition != chain.definition)
    });
    before.instance != now.instance || now.has_flags || has_other_chain
}

/// Returns the first part of the definitions that the tables lack or exceed.
pub(super) fn against(desired: &Desired, now: &Contents) -> Option<Damage> {
    let tables = desired.tables();
    let is_defined = |name: &String| tables.iter().any(|table| table.name == *name);
    if now.iter().any(|(name, table)| table.has_flags || !is_defined(name)) {
        return Some(Damage::Redefined);
    }

    tables.iter().find_map(|table| {
        let Some(present) = now.get(&table.name) else { return Some(Damage::Removed) };
        let chain = table.chains.iter().find(|chain| {
            let least = chain.rules.len();
            let most = if table.extended.contains(&chain.name) { usize::MAX } else { least };
            let found = present.chains.get(&chain.name);
            found.is_none_or(|found| !(least..=most).contains(&found.rules.len()))
        });
        let set = table.sets.iter().filter(|set| !set.is_dynamic()).find(|set| {
            let found = present.sets.get(&set.name);
            found.is_none_or(|found| found.elements < set.elements.len().min(SAMPLE))
        });
        let chain = chain.map(|chain| Damage::Chain(chain.name.clone()));
        chain.or_else(|| set.map(|set| Damage::Set(set.name.clone())))
    })
}

/// Returns true if a table is missing, or has fewer rules in some chain than its definition.
pub(super) fn lacks_rules(table: &Definition, now: &Contents) -> bool {
    table.chains.iter().any(|chain| {
        let found = now.get(&table.name).and_then(|present| present.chains.get(&chain.name));
        found.is_none_or(|found| found.rules.len() < chain.rules.len())
    })
}

/// Reads all elements of the sets that have no digest, and returns the first set that differs from its definition.
pub(super) fn in_elements(desired: &Desired, now: &Contents) -> io::Result<Option<Damage>> {
    for table in desired.tables() {
        let Some(present) = now.get(&table.name) else { continue };
        for set in table.sets.iter().filter(|set| !table.extended.contains(&set.name)) {
            if present.sets.get(&set.name).is_none_or(|found| found.digest.is_some()) {
                continue;
            }
            let is_complete = || has_elements(&table.name, &set.name, &set.elements);
            // A listing may skip elements while the kernel resizes the set.
            if !is_complete()? && !is_complete()? {
                return Ok(Some(Damage::Set(set.name.clone())));
            }
        }
    }
    Ok(None)
}

fn has_elements(table: &str, set: &str, desired: &[String]) -> io::Result<bool> {
    let present = contents::elements(table, set)?;
    // An element with a timeout may stay a little longer than the definition has it.
    let lasting = present.iter().filter(|element| !element.expires).count();
    let keys: HashSet<&[u8]> = present.iter().map(|element| element.key.as_slice()).collect();
    // Elements that begin with no address are only counted.
    let mut addresses =
        desired.iter().filter_map(|text| text.split([' ', '-']).next()?.parse().ok());
    let has_all = addresses.all(|address| match address {
        IpAddr::V4(ip) => keys.contains(&ip.octets()[..]),
        IpAddr::V6(ip) => keys.contains(&ip.octets()[..]),
    });
    Ok(has_all && (lasting..=present.len()).contains(&desired.len()))
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("another program removed it"),
            Self::Redefined => f.write_str("another program redefined it"),
            Self::Chain(name) => write!(f, "another program changed its chain {name}"),
            Self::Set(name) => write!(f, "another program changed its set {name}"),
            Self::Unfinished => f.write_str("nft did not finish its last change"),
        }
    }
}
