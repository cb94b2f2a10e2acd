//! Compares the contents of tables with an earlier reading, and with their script.

use std::{
    collections::{BTreeMap, HashSet},
    fmt, io,
    net::IpAddr,
};

use super::outline::{Outline, TableOutline};
use crate::netlink::contents::{self, Contents, SAMPLE, TableContents};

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

/// Returns the first part of a script that the tables lack or exceed. A script that works in place may leave earlier rules.
pub(super) fn against(outline: &Outline<'_>, is_in_place: bool, now: &Contents) -> Option<Damage> {
    if now.iter().any(|(name, table)| table.has_flags || !outline.contains_key(name)) {
        return Some(Damage::Redefined);
    }
    outline.iter().find_map(|(name, TableOutline { chains, flushed, sets })| {
        let Some(table) = now.get(name) else { return Some(Damage::Removed) };
        let chain = chains.iter().find(|(name, rules)| {
            let most = if is_in_place && !flushed.contains(*name) { usize::MAX } else { **rules };
            table
                .chains
                .get(**name)
                .is_none_or(|chain| !(**rules..=most).contains(&chain.rules.len()))
        });
        let set = sets.iter().find(|(name, elements)| {
            table.sets.get(**name).is_none_or(|set| set.elements < elements.len().min(SAMPLE))
        });
        let chain = chain.map(|(name, _)| Damage::Chain((*name).to_owned()));
        chain.or_else(|| set.map(|(name, _)| Damage::Set((*name).to_owned())))
    })
}

/// Reads all elements of the sets that have no digest, and returns the first set that differs from the script.
pub(super) fn in_elements(
    outline: &Outline<'_>,
    is_in_place: bool,
    now: &Contents,
) -> io::Result<Option<Damage>> {
    let nothing = BTreeMap::new();
    for (name, table) in now {
        let desired = outline.get(name).map_or(&nothing, |table| &table.sets);
        for (set, _) in table.sets.iter().filter(|(_, set)| set.digest.is_none()) {
            let desired = match desired.get(set.as_str()) {
                Some(elements) => elements.as_slice(),
                // An earlier script has left the set, and no rule uses it.
                None if is_in_place => continue,
                None => &[],
            };
            // A listing may skip elements while the kernel resizes the set.
            if !has_elements(name, set, desired)? && !has_elements(name, set, desired)? {
                return Ok(Some(Damage::Set(set.clone())));
            }
        }
    }
    Ok(None)
}

fn has_elements(table: &str, set: &str, desired: &[&str]) -> io::Result<bool> {
    let present = contents::elements(table, set)?;
    // An element with a timeout may stay a little longer than the script has it.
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
