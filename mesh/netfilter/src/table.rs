//! Portolan's own tables of nftables.

use std::io;

use crate::{
    Error,
    netlink::{self, Instance},
    nft,
    run::Limit,
    syntax::removal,
};

/// A table of Portolan, or several that always change together. It belongs to the network namespace of one thread.
///
/// No table may have a set that can crash another version of `nft`. So a script declares its sets and maps with `typeof`,
/// unless they are concatenations, and gives each map a name ([`crate::map`]). Debug builds check this.
#[derive(Debug)]
pub struct Table {
    /// The family and the name of each table, such as `inet portolan_gate`.
    names: &'static [&'static str],
    /// The argument of [`Self::replace`], while that was the last change.
    definition: Option<String>,
    /// The tables after the last change, or `None` if that is not known.
    written: Option<Vec<Option<Instance>>>,
    /// The generation of nftables at the last comparison with `written`.
    compared: Option<u32>,
    is_lost: bool,
    /// True once the tables are known to have no harmful set.
    is_harmless: bool,
    /// See [`Self::often_empty`].
    is_often_empty: bool,
}

impl Table {
    /// Names the tables, as in `inet portolan_gate`. Changes nothing.
    pub const fn new(names: &'static [&'static str]) -> Self {
        Self {
            names,
            definition: None,
            written: None,
            compared: None,
            is_lost: false,
            is_harmless: false,
            is_often_empty: false,
        }
    }

    /// Marks a table that often has no rules. Otherwise such a table counts as flushed if another transaction overlaps its change.
    #[must_use]
    pub const fn often_empty(mut self) -> Self {
        self.is_often_empty = true;
        self
    }

    /// Replaces the tables in one transaction by those that a script creates. Does nothing if they are the result of the
    /// same script, and are not lost. An empty script removes them.
    ///
    /// # Errors
    /// The tables stay as they were.
    pub fn replace(&mut self, definition: &str) -> Result<(), Error> {
        if self.definition.as_deref() == Some(definition) && !self.is_lost() {
            return Ok(());
        }
        let before = netlink::generation().ok();
        if definition.is_empty() {
            for name in self.names.iter().filter(|name| may_exist(name)) {
                netlink::delete(name).map_err(|error| {
                    Error::Other(format!("cannot remove the nftables table {name}: {error}"))
                })?;
            }
        } else {
            let removals: String = self.names.iter().map(|name| removal(name)).collect();
            nft::apply(&(removals + definition))?;
        }
        (self.definition, self.is_lost, self.is_harmless) =
            (Some(definition.to_owned()), false, true);
        self.remember(!definition.is_empty(), before);
        Ok(())
    }

    /// Runs a script that creates or changes the tables, and keeps their counters and the elements that packets have added.
    /// A lost table stays lost.
    ///
    /// # Errors
    /// The tables stay as they were.
    pub fn change(&mut self, script: &str) -> Result<(), Error> {
        self.is_lost();
        let before = netlink::generation().ok();
        nft::apply(script)?;
        self.definition = None;
        self.remember(true, before);
        Ok(())
    }

    /// Removes the tables. This needs no `nft`.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn remove(&mut self) -> Result<(), Error> {
        self.replace("")
    }

    /// Returns true if another program has removed, flushed or replaced a table since [`Self::replace`], or since the
    /// first [`Self::change`]. This is cheap while no rule of the node changes.
    pub fn is_lost(&mut self) -> bool {
        if self.is_lost || self.written.is_none() {
            return self.is_lost;
        }
        let generation = netlink::generation().ok();
        if generation != self.compared
            && let Some(now) = self.instances()
        {
            (self.compared, self.is_lost) = (generation, Some(now) != self.written);
        }
        self.is_lost
    }

    /// Returns true if an earlier release has left a set in the tables on which some versions of `nft` crash. Only
    /// [`Self::replace`] removes it.
    pub fn is_harmful(&mut self) -> bool {
        if !self.is_harmless {
            let Ok(harmful) = netlink::harmful_tables() else { return false };
            self.is_harmless = harmful.iter().all(|table| !self.names.contains(&table.as_str()));
        }
        !self.is_harmless
    }

    /// Returns true if one of the tables exists, whoever has created it.
    pub fn exists(&self) -> bool {
        self.names.iter().any(|name| may_exist(name))
    }

    /// Returns the rules as `nft` prints them, without counters and without the elements of sets.
    ///
    /// # Errors
    /// Fails if a table does not exist.
    pub fn rules(&self) -> Result<String, Error> {
        // One run for each table, because nft 1.1.3 does not find the first table if it lists two of them in one run.
        let list =
            |name: &&str| nft::run(&["-s", "-t", &format!("list table {name}")], "", Limit::Usual);
        self.names.iter().map(list).collect()
    }

    /// Returns the packets that each of some named counters has counted.
    ///
    /// # Errors
    /// Fails if a table lacks one of them.
    pub fn packets<const N: usize>(&self, counters: [&str; N]) -> io::Result<[u64; N]> {
        let mut sums = [0; N];
        for (sum, counter) in sums.iter_mut().zip(counters) {
            *sum = self
                .names
                .iter()
                .map(|name| netlink::packets(name, counter))
                .sum::<io::Result<u64>>()?;
        }
        Ok(sums)
    }

    /// Notes the result of a change. `before` is the generation of nftables before it.
    fn remember(&mut self, must_exist: bool, before: Option<u32>) {
        (self.written, self.compared) = (self.instances(), None);
        // Without a generation, the change counts as the only transaction.
        let before = before.filter(|_| !self.is_often_empty);
        let transactions = before
            .zip(netlink::generation().ok())
            .map_or(1, |(before, now)| now.wrapping_sub(before));
        self.is_lost |=
            must_exist && self.written.as_ref().is_some_and(|all| may_be_undone(all, transactions));
    }

    fn instances(&self) -> Option<Vec<Option<Instance>>> {
        self.names.iter().map(|name| netlink::instance(name).ok()).collect()
    }
}

/// Returns true if another program may have removed or flushed tables between a change and the reading of its result.
/// `transactions` counts those of nftables in that time. If ours was the only one, a table without rules is what the script has asked for.
fn may_be_undone(tables: &[Option<Instance>], transactions: u32) -> bool {
    tables.iter().flatten().all(|table| !table.has_rules && transactions > 1)
}

/// Returns false if the kernel lacks the table, or all of nftables.
fn may_exist(table: &str) -> bool {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    netlink::instance(table).map_or_else(is_refused, |instance| instance.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_right_after_a_change_is_not_taken_for_its_result() {
        let table = |has_rules| [Some(Instance { handle: 1, has_rules })];
        assert!(may_be_undone(&table(false), 2));
        assert!(may_be_undone(&[None], 1));
        assert!(!may_be_undone(&table(false), 1));
        assert!(!may_be_undone(&table(true), 2));
    }
}
