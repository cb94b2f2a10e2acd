//! The tables that restrict Docker's ports, as values and in the kernel. They stay there when the agent ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use portolan_firewall::Family;
use portolan_netfilter::{
    BLOCK_LISTS_TABLE, Chain, Definition, Desired, Error, Patch, Set, Table, list_chains,
};
use portolan_plane::{AllowLists, Clients};

use crate::filter::{header, list_prefix};

/// The table with the allow lists.
pub const TABLE: &str = "inet portolan_docker";
/// The table with the single bans. That of the block lists has the same chains.
pub const BANS_TABLE: &str = "inet portolan_bans";

/// The most ranges in a list that `nft` loads in a few milliseconds.
const MAX_SHORT_LIST: usize = 1000;

/// The chains of those tables that exist, by the tables' names.
pub(crate) type KernelTables = BTreeMap<&'static str, Vec<Chain>>;

/// What must stay closed at Docker's ports. A table without chains is not needed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Closed {
    /// The chains of [`TABLE`].
    pub allow: Vec<Chain>,
    /// The same for the next boot, when containers may get other addresses and ports.
    pub allow_at_boot: Vec<Chain>,
    /// The chains of the tables for bans and block lists, now and at the next boot. They jump to a chain `refuse`.
    pub bans: Vec<Chain>,
}

/// The state of [`TABLE`] in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum FilterState {
    #[default]
    Current,
    /// An earlier agent's table cannot be read, so it stays unchanged until this agent knows everything.
    Inherited,
    Failed(String),
}

/// Writes [`TABLE`].
pub(crate) struct Filter {
    table: Table,
    /// The contents of the last write that worked.
    applied: Option<Arc<AllowTable>>,
    /// True if a later write has failed. One that timed out may have taken effect.
    has_failed: bool,
    pub state: FilterState,
}

/// The contents of [`TABLE`].
#[derive(Debug, PartialEq, Eq)]
pub struct AllowTable {
    chains: Vec<Chain>,
    /// The named lists that the rules refer to, each once for each IP version. A list that the node lacks allows nobody.
    lists: BTreeMap<(Family, String), Option<Arc<Clients>>>,
}

impl AllowTable {
    /// Combines the chains with the lists that they need.
    pub fn new(chains: Vec<Chain>, known: &AllowLists) -> Self {
        let words = chains.iter().flat_map(|chain| &chain.rules).flat_map(|rule| rule.split(' '));
        let sets: BTreeSet<&str> = words.filter_map(|word| word.strip_prefix('@')).collect();
        let lists = sets.into_iter().flat_map(|set| {
            Family::BOTH.into_iter().filter_map(move |family| {
                let name = set.strip_prefix(list_prefix(family))?;
                Some(((family, name.to_owned()), known.get(name).cloned()))
            })
        });
        Self { lists: lists.collect(), chains }
    }

    /// Returns `None` if the table is not needed.
    pub fn definition(&self) -> Option<Definition> {
        let sets = self.lists.iter().map(|(key, clients)| set(key, clients.as_deref()));
        (!self.chains.is_empty())
            .then(|| Definition::new(TABLE, sets.collect(), self.chains.clone()))
    }

    /// Returns the part that loads quickly, if that is not all. Each long list stays as it is in `old`, or allows nobody.
    fn without_long_lists(&self, old: Option<&Self>) -> Option<Self> {
        let is_long = |list: &Arc<Clients>| list.ranges().nth(MAX_SHORT_LIST).is_some();
        let mut lists = self.lists.clone();
        for (key, list) in lists.iter_mut().filter(|(_, list)| list.as_ref().is_some_and(is_long)) {
            *list = old.and_then(|old| old.lists.get(key)?.clone());
        }
        (lists != self.lists).then(|| Self { chains: self.chains.clone(), lists })
    }

    /// Returns the commands that turn `old` into this table, or `None` if the table comes or goes.
    fn commands_from(&self, old: &Self) -> Option<String> {
        if self.chains.is_empty() || old.chains.is_empty() {
            return None;
        }

        let changed = self.lists.iter().filter(|(key, list)| old.lists.get(key) != Some(list));
        let mut script: String = changed
            .map(|(key, clients)| Patch::set_commands(TABLE, &set(key, clients.as_deref())))
            .collect();
        if self.chains != old.chains {
            script += &Patch::chain_commands(TABLE, &old.chains, &self.chains);
        }
        let unused = old.lists.keys().filter(|key| !self.lists.contains_key(key));
        script.extend(unused.map(|key| format!("delete set {TABLE} {}\n", set(key, None).name)));
        Some(script)
    }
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

/// Reads the tables that an earlier agent or the boot unit has left.
pub(crate) fn read_kernel() -> Result<KernelTables, Error> {
    let mut tables = KernelTables::new();
    for name in [TABLE, BANS_TABLE, BLOCK_LISTS_TABLE] {
        tables.extend(list_chains(name)?.map(|chains| (name, chains)));
    }
    Ok(tables)
}

impl Filter {
    pub(crate) fn new() -> Self {
        Self {
            table: Table::new(&[TABLE]),
            applied: None,
            has_failed: false,
            state: FilterState::Inherited,
        }
    }

    pub(crate) fn remove() -> Result<(), String> {
        Self::new().table.remove().map_err(|error| error.to_string())
    }

    /// Writes the table if it has changed. `is_switch` is true if a restricted port gets another list. Blocks.
    pub(crate) fn apply(&mut self, wanted: AllowTable, is_switch: bool) {
        let state = match self.write(wanted, is_switch) {
            Ok(()) => self.table.failure().map_or(FilterState::Current, FilterState::Failed),
            Err(error) => FilterState::Failed(format!(
                "cannot apply service restrictions to the ports that Docker serves, so they may be open to all clients: {error}"
            )),
        };
        if let FilterState::Failed(reason) = &state
            && state != self.state
        {
            tracing::warn!("{reason}; trying again");
        }
        self.state = state;
    }

    /// Returns true if the table has rules, or has to be written.
    pub(crate) fn is_active(&self) -> bool {
        self.applied.as_ref().is_none_or(|table| !table.chains.is_empty()) || self.needs_update()
    }

    /// Returns true if [`Self::apply`] may change the state although the rules are the same.
    pub(crate) fn needs_update(&self) -> bool {
        self.state != FilterState::Current || self.table.failure().is_some()
    }

    /// Writes the rules and the short lists first, so that a new port does not wait for a long list.
    fn write(&mut self, wanted: AllowTable, is_switch: bool) -> Result<(), Error> {
        // Two steps would refuse allowed clients after a switch, and with an earlier agent's lists, which are unknown.
        let is_inherited = self.applied.is_none() && self.table.exists();
        if let Some(first) = wanted.without_long_lists(self.applied.as_deref())
            && !is_inherited
            && !is_switch
        {
            self.step(first)?;
        }
        self.step(wanted)
    }

    /// Changes the table in one transaction.
    fn step(&mut self, wanted: AllowTable) -> Result<(), Error> {
        if self.applied.as_deref() == Some(&wanted) && !self.has_failed {
            return Ok(());
        }

        let patch = self.applied.as_ref().and_then(|old| wanted.commands_from(old));
        let stopgap = wanted.without_long_lists(None).and_then(|closed| closed.definition());
        let wanted = Arc::new(wanted);
        let contents = Arc::clone(&wanted);
        let desired = Desired::replacing(move || Vec::from_iter(contents.definition()));
        let written = self.table.write(desired.with_stopgap(stopgap), patch.map(Patch::Script));
        self.has_failed = written.is_err();
        written?;
        self.applied = Some(wanted);
        Ok(())
    }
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
