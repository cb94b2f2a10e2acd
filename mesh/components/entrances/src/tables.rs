//! The tables that restrict Docker's ports, as values and in the kernel. They stay there when the agent ends.

use std::{collections::BTreeMap, sync::Arc};

use portolan_netfilter::{BLOCK_LISTS_TABLE, Chain, Desired, Error, Patch, Table, list_chains};

use crate::{
    allow_table::{AllowTable, TABLE},
    interim,
};

/// The table with the single bans. That of the block lists has the same chains.
pub const BANS_TABLE: &str = "inet portolan_bans";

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

/// Reads the tables that an earlier agent or the boot unit has left.
pub(crate) fn read_kernel() -> Result<KernelTables, Error> {
    let mut tables = KernelTables::new();
    for name in [TABLE, BANS_TABLE, BLOCK_LISTS_TABLE] {
        tables.extend(list_chains(name)?.map(|chains| (name, chains)));
    }
    if let Some(chains) = tables.get_mut(TABLE) {
        chains.extend(list_chains(interim::TABLE)?.into_iter().flatten());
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
        self.applied.as_ref().is_none_or(|table| table.is_needed()) || self.needs_update()
    }

    /// Returns true if [`Self::apply`] may change the state although the rules are the same.
    pub(crate) fn needs_update(&self) -> bool {
        self.state != FilterState::Current || self.table.failure().is_some()
    }

    /// Returns true if [`Self::apply`] may take seconds.
    pub(crate) fn may_be_slow(&self, wanted: &AllowTable) -> bool {
        let applied = self.applied.as_deref();
        (applied != Some(wanted) || self.has_failed)
            && applied.into_iter().chain([wanted]).any(AllowTable::has_long_lists)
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
