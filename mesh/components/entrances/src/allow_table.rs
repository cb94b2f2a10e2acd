//! A table whose rules refer to named allow lists, and the steps that load it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use portolan_firewall::Family;
use portolan_netfilter::{Chain, Definition, MAX_SHORT_SET, Patch, Set};
use portolan_plane::{AllowLists, Clients};

use crate::filter::{header, list_prefix};

/// The table with the allow lists of Docker's ports.
pub const TABLE: &str = "inet portolan_docker";

/// The contents of [`TABLE`], or of another table with allow lists.
#[derive(Debug, PartialEq, Eq)]
pub struct AllowTable {
    name: &'static str,
    chains: Vec<Chain>,
    /// The named lists that the rules refer to, each once for each IP version. A list that the node lacks allows
    /// nobody.
    lists: BTreeMap<(Family, String), Option<Arc<Clients>>>,
}

impl AllowTable {
    /// Combines the chains with the lists that they need.
    pub fn new(chains: Vec<Chain>, known: &AllowLists) -> Self {
        Self::named(TABLE, chains, known)
    }

    /// The same for another table.
    pub(crate) fn named(name: &'static str, chains: Vec<Chain>, known: &AllowLists) -> Self {
        let words = chains.iter().flat_map(|chain| &chain.rules).flat_map(|rule| rule.split(' '));
        let sets: BTreeSet<&str> = words.filter_map(|word| word.strip_prefix('@')).collect();
        let lists = sets.into_iter().flat_map(|set| {
            Family::BOTH.into_iter().filter_map(move |family| {
                let name = set.strip_prefix(list_prefix(family))?;
                Some(((family, name.to_owned()), known.get(name).cloned()))
            })
        });
        Self { name, lists: lists.collect(), chains }
    }

    pub(crate) const fn is_needed(&self) -> bool {
        !self.chains.is_empty()
    }

    pub(crate) fn has_long_lists(&self) -> bool {
        self.lists.values().flatten().any(|list| is_long(list))
    }

    /// Returns `None` if the table is not needed.
    pub fn definition(&self) -> Option<Definition> {
        let sets = self.lists.iter().map(|(key, clients)| set(key, clients.as_deref()));
        self.is_needed().then(|| Definition::new(self.name, sets.collect(), self.chains.clone()))
    }

    /// Returns the part that loads quickly, if that is not all. Each long list stays as it is in `old`, or allows
    /// nobody.
    pub(crate) fn without_long_lists(&self, old: Option<&Self>) -> Option<Self> {
        let mut lists = self.lists.clone();
        for (key, list) in lists.iter_mut().filter(|(_, list)| list.as_deref().is_some_and(is_long))
        {
            *list = old.and_then(|old| old.lists.get(key)?.clone());
        }
        (lists != self.lists).then(|| Self { name: self.name, chains: self.chains.clone(), lists })
    }

    /// Returns the commands that turn `old` into this table, or `None` if the table comes or goes.
    pub(crate) fn commands_from(&self, old: &Self) -> Option<String> {
        if !self.is_needed() || !old.is_needed() {
            return None;
        }

        let table = self.name;
        let changed = self.lists.iter().filter(|(key, list)| old.lists.get(key) != Some(list));
        let mut script: String = changed
            .map(|(key, clients)| Patch::set_commands(table, &set(key, clients.as_deref())))
            .collect();
        if self.chains != old.chains {
            script += &Patch::chain_commands(table, &old.chains, &self.chains);
        }
        let unused = old.lists.keys().filter(|key| !self.lists.contains_key(key));
        script.extend(unused.map(|key| format!("delete set {table} {}\n", set(key, None).name)));
        Some(script)
    }
}

/// Returns true if `nft` may need seconds to load a list.
pub(crate) fn is_long(list: &Clients) -> bool {
    list.ranges().nth(MAX_SHORT_SET).is_some()
}

/// Returns the set with a list's clients of one IP version.
fn set((family, name): &(Family, String), clients: Option<&Clients>) -> Set {
    let ranges = clients.into_iter().flat_map(Clients::ranges);
    let elements =
        ranges.filter(|[first, _]| Family::of(*first) == *family).map(|[first, last]| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        });
    let declaration = format!("typeof {} saddr; flags interval", header(*family));
    Set::new(format!("{}{name}", list_prefix(*family)), declaration, elements)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use ipnetwork::IpNetwork;

    use super::*;

    /// Returns a table whose rules use these lists, each with so many entries.
    fn table(lists: &[(&str, u32)]) -> AllowTable {
        let entry =
            |at: u32| IpNetwork::from(IpAddr::V4(Ipv4Addr::from_bits(0x6440_0000 + 2 * at)));
        let known = lists.iter().map(|(name, entries)| {
            ((*name).to_owned(), Arc::new((0..*entries).map(entry).collect::<Clients>()))
        });
        let rules = lists.iter().map(|(name, _)| format!("ip saddr != @allow_ip_{name} drop"));
        AllowTable::new(vec![Chain::new("lists", rules)], &known.collect())
    }

    #[test]
    fn a_change_loads_a_long_list_only_if_that_has_changed_and_only_after_the_rules() {
        let versions = [None, Some(1), Some(2), Some(2000), Some(3000)];
        let pairs = versions.into_iter().flat_map(|one| versions.map(|other| [one, other]));
        let with = |[one, other]: [Option<u32>; 2]| {
            let lists = [("base", Some(1)), ("one", one), ("other", other)].into_iter();
            table(&lists.filter_map(|(name, size)| Some((name, size?))).collect::<Vec<_>>())
        };
        for (before, after) in pairs.clone().flat_map(|a| pairs.clone().map(move |b| (a, b))) {
            let (old, new) = (with(before), with(after));
            let loads_long_list = (0..2).any(|at| after[at] > Some(2) && after[at] != before[at]);
            let first = new.without_long_lists(Some(&old));
            assert_eq!(first.is_some(), loads_long_list, "{before:?} to {after:?}");

            let first = first.as_ref().unwrap_or(&new);
            assert_eq!(first.chains, new.chains);
            assert!(first.commands_from(&old).unwrap().len() < 1000, "{before:?} to {after:?}");
            // A list that is being replaced keeps its clients.
            for (key, list) in first.lists.iter().filter(|(key, _)| old.lists.contains_key(key)) {
                assert!([&old, &new].iter().any(|table| table.lists[key] == *list), "{key:?}");
            }
        }
    }
}
