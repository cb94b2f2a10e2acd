//! The contents that a table should have, and the cheaper ways to them.

use std::fmt;

use crate::{Chain, Definition, MAX_SHORT_SET, Set, SetChange, syntax::removal};

/// The contents that a [`crate::Table`] should have. A function returns their definitions, because a later restoration must not
/// bring back what has ended meanwhile, such as a ban or a link.
pub struct Desired {
    tables: Box<dyn Fn() -> Vec<Definition> + Send + Sync>,
    pub(super) is_in_place: bool,
    /// See [`Self::with_stopgap`].
    pub(super) stopgap: Option<Box<Definition>>,
}

/// A transaction that leads from a table's last contents to the next ones.
#[derive(Debug)]
pub enum Patch {
    /// Commands for `nft`.
    Script(String),
    /// Changes of sets, which need no run of `nft`.
    Elements(Vec<SetChange>),
}

impl Desired {
    /// Describes tables that are deleted and recreated by each write. A table without a definition is removed.
    pub fn replacing(tables: impl Fn() -> Vec<Definition> + Send + Sync + 'static) -> Self {
        Self { tables: Box::new(tables), is_in_place: false, stopgap: None }
    }

    /// Describes tables that keep their named counters, and the elements that packets have added.
    pub fn in_place(tables: impl Fn() -> Vec<Definition> + Send + Sync + 'static) -> Self {
        Self { tables: Box::new(tables), is_in_place: true, stopgap: None }
    }

    /// Adds stricter contents that load quickly. If another program has removed the table or its rules, these come
    /// first, and apply while the real ones load.
    #[must_use]
    pub fn with_stopgap(self, stopgap: Option<Definition>) -> Self {
        Self { stopgap: stopgap.map(Box::new), ..self }
    }

    pub(super) fn tables(&self) -> Vec<Definition> {
        (self.tables)()
    }
}

impl Patch {
    /// Returns the commands that replace some of a table's chains and leave its sets alone.
    pub fn chain_commands(table: &str, old: &[Chain], new: &[Chain]) -> String {
        // A chain can only be deleted once no rule jumps to it.
        let removals = ["flush", "delete"].into_iter().flat_map(|verb| {
            old.iter().map(move |chain| format!("{verb} chain {table} {}\n", chain.name))
        });
        removals.collect::<String>() + &Definition::new(table, Vec::new(), new.to_vec()).script()
    }

    /// Returns the commands that create or refill one set.
    pub fn set_commands(table: &str, set: &Set) -> String {
        let Set { name, declaration, elements } = set;
        let kind = set.kind();
        let emptied = format!(
            "add {kind} {table} {name} {{ {declaration}; }}\nflush {kind} {table} {name}\n"
        );
        if elements.is_empty() {
            return emptied;
        }
        emptied + &set.addition(table) + "\n"
    }

    /// Returns a patch that replaces tables apart from the long sets that stay the same, or `None` if there are none.
    pub(super) fn around_long_sets(old: &[Definition], new: &[Definition]) -> Option<Self> {
        let stays = |set: &Set, before: &Definition| {
            set.elements.len() > MAX_SHORT_SET && before.sets.contains(set)
        };
        let mut pairs = new.iter().flat_map(|table| old.iter().map(move |before| (before, table)));
        let (before, table) = pairs.find(|(before, table)| {
            before.name == table.name
                && before.objects == table.objects
                && table.sets.iter().any(|set| stays(set, before))
        })?;

        let name = &table.name;
        let is_other = |other: &&Definition| other.name != *name;
        let mut script: String =
            old.iter().filter(is_other).map(|other| removal(&other.name)).collect();
        script.extend(new.iter().filter(is_other).map(Definition::script));
        let changed = table.sets.iter().filter(|set| !stays(set, before));
        script.extend(changed.map(|set| Self::set_commands(name, set)));
        script += &Self::chain_commands(name, &before.chains, &table.chains);
        let unused =
            before.sets.iter().filter(|set| table.sets.iter().all(|it| it.name != set.name));
        script.extend(unused.map(|set| format!("delete {} {name} {}\n", set.kind(), set.name)));
        Some(Self::Script(script))
    }

    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Script(script) => script.is_empty(),
            Self::Elements(changes) => changes.is_empty(),
        }
    }
}

impl fmt::Debug for Desired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Desired").field("is_in_place", &self.is_in_place).finish_non_exhaustive()
    }
}
