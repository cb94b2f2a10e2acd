//! The table that restricts new ports while the main one is busy with a long list, which can take seconds.

use portolan_netfilter::Table;
use portolan_plane::AllowLists;

use crate::{
    allow_table::{AllowTable, is_long},
    filter::Rules,
};

pub(crate) const TABLE: &str = "inet portolan_interim";

/// Writes [`TABLE`].
pub(crate) struct Interim {
    table: Table,
    /// The rules in the main table. `None` while that has an earlier agent's rules, whose ports are unknown.
    written: Option<Rules>,
    /// An earlier agent may have left the table too.
    may_exist: bool,
}

impl Interim {
    pub(crate) fn new() -> Self {
        Self { table: Table::new(&[TABLE]), written: None, may_exist: true }
    }

    /// Installs the rules in `wanted` that the main table lacks while it loads `loading`. Long lists allow nobody.
    /// Blocks.
    pub(crate) fn cover(&mut self, wanted: &Rules, loading: &Rules, lists: &AllowLists) {
        let is_long = |name: &String| lists.get(name).is_some_and(|list| is_long(list));
        let earlier = self.written.as_ref().unwrap_or(loading);
        let missing = wanted.less(earlier, self.written.is_some(), is_long);
        let whole = AllowTable::named(TABLE, missing.chains(), lists);
        let table = whole.without_long_lists(None).unwrap_or(whole).definition();
        // The earlier agent's table stays until the main one has its rules.
        if table.is_none() && self.written.is_none() {
            return;
        }

        self.may_exist = true;
        if let Err(error) = self.table.replace(Vec::from_iter(table)) {
            tracing::warn!(%error, "cannot restrict new ports until a long allow list has loaded");
        }
    }

    /// Records all rules of the main table, if they are known, and removes this table if they are current. Blocks.
    pub(crate) fn follow(&mut self, written: Option<Rules>, are_current: bool) {
        self.written = written;
        if are_current && self.may_exist {
            self.may_exist = self.table.remove().is_err();
        }
    }
}
