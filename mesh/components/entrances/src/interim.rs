//! The table that restricts new ports while the main one is busy with a long list, which can take seconds.

use portolan_netfilter::Table;
use portolan_plane::AllowLists;

use crate::{allow_table::AllowTable, filter::Rules};

pub(crate) const TABLE: &str = "inet portolan_interim";

/// Writes [`TABLE`].
pub(crate) struct Interim {
    table: Table,
    /// The rules that the main table has, apart from inherited ones. `None` before its first write.
    written: Option<Rules>,
    /// An earlier agent may have left the table too.
    may_exist: bool,
}

impl Interim {
    pub(crate) fn new() -> Self {
        Self { table: Table::new(&[TABLE]), written: None, may_exist: true }
    }

    /// Applies the part of `wanted` that the main table lacks, while that gets `loading`. Long lists allow nobody. Blocks.
    pub(crate) fn cover(&mut self, wanted: &Rules, loading: &Rules, lists: &AllowLists) {
        // Before the first write, the earlier agent's table serves the ports in `loading`.
        let missing = wanted.less(self.written.as_ref().unwrap_or(loading));
        let whole = AllowTable::named(TABLE, missing.chains(), lists);
        let Some(table) = whole.without_long_lists(None).unwrap_or(whole).definition() else {
            return;
        };
        self.may_exist = true;
        if let Err(error) = self.table.replace(vec![table]) {
            tracing::warn!(%error, "cannot restrict new ports until a long allow list has loaded");
        }
    }

    /// Notes the rules that the main table has got. If they are still the latest ones, this table goes. Blocks.
    pub(crate) fn follow(&mut self, written: Rules, are_latest: bool) {
        self.written = Some(written);
        if are_latest && self.may_exist {
            self.may_exist = self.table.remove().is_err();
        }
    }
}
