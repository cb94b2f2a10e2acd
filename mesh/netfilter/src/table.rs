//! Portolan's own tables of nftables. A table is in force only while it has the contents that were written.

mod damage;
mod desired;
pub(crate) mod keeper;
mod namespace;
mod owner;

use std::{io, path::PathBuf, sync::Arc};

use crate::{Definition, Error, netlink};
use namespace::Namespace;
use owner::Owner;

pub use desired::{Desired, Patch};

/// A table of Portolan, or several that always change together. From its first write on, the [`crate::Keeper`] restores it
/// if another program changes it. Dropping this value ends that, and leaves the table in the kernel.
///
/// No table may have a set that can crash another version of `nft`. So a [`Definition`] declares its sets and maps with `typeof`,
/// unless they are concatenations, and gives each map a name ([`crate::Set::map`]). Debug builds check this.
#[derive(Debug)]
pub struct Table(Arc<Owner>);

impl Table {
    /// Names tables in the namespace of the calling thread, as in `inet portolan_gate`. Changes nothing.
    pub fn new(names: &[&str]) -> Self {
        Self::register(names, Namespace::Node)
    }

    /// Names tables in a container's namespace, which has this file and this inode. Does not keep the namespace alive.
    pub fn in_container(names: &[&str], file: PathBuf, inode: u64) -> Self {
        Self::register(names, Namespace::Container { file, inode })
    }

    fn register(names: &[&str], namespace: Namespace) -> Self {
        let owner = Arc::new(Owner::new(names, namespace));
        keeper::register(&owner);
        Self(owner)
    }

    /// Gives the tables new contents in one transaction. A `patch` leads there from the last contents. It is not used if
    /// another program has changed those.
    ///
    /// # Errors
    /// The last contents stay the desired ones.
    pub fn write(&self, desired: Desired, patch: Option<Patch>) -> Result<(), Error> {
        self.0.write(desired, patch)
    }

    /// Replaces the tables, unless these definitions were the last ones. A table without a definition is removed. Long
    /// sets are not loaded again if they stay the same.
    ///
    /// # Errors
    /// The last contents stay the desired ones.
    pub fn replace(&self, tables: Vec<Definition>) -> Result<(), Error> {
        let last = self.0.definitions();
        if last.as_ref() == Some(&tables) {
            return Ok(());
        }
        let patch = last.and_then(|last| Patch::around_long_sets(&last, &tables));
        self.write(Desired::replacing(move || tables.clone()), patch)
    }

    /// Removes the tables. This needs no `nft`.
    ///
    /// # Errors
    /// The kernel refuses it.
    pub fn remove(&self) -> Result<(), Error> {
        self.write(Desired::replacing(Vec::new), None)
    }

    /// Returns true if the kernel has the rules that were last written. Before the first write, it returns true if an
    /// earlier agent has left rules, and nobody has changed them since the first call.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub fn is_in_force(&self) -> Result<bool, Error> {
        self.0.is_in_force()
    }

    /// Returns true if another program is known to have changed the tables, and they are not restored yet. After a write
    /// has timed out, they count as changed if they are empty or unreadable. Waits for a restoration that has begun.
    pub fn is_damaged(&self) -> bool {
        self.0.is_damaged()
    }

    /// Returns the reason why the keeper cannot check or restore the tables. Does not block.
    pub fn failure(&self) -> Option<String> {
        self.0.failure()
    }

    /// Returns true if an earlier release has left a set in the node's tables on which some versions of `nft` crash.
    pub fn is_harmful(&self) -> bool {
        netlink::harmful_tables()
            .is_ok_and(|harmful| harmful.iter().any(|table| self.0.names.contains(table)))
    }

    /// Returns true if one of the node's tables exists, whoever has created it.
    pub fn exists(&self) -> bool {
        self.0.names.iter().any(|name| netlink::may_exist(name))
    }

    /// Returns the packets that each of some named counters in the node's tables has counted.
    ///
    /// # Errors
    /// Fails if a table lacks one of them.
    pub fn packets<const N: usize>(&self, counters: [&str; N]) -> io::Result<[u64; N]> {
        let mut sums = [0; N];
        for (sum, counter) in sums.iter_mut().zip(counters) {
            let each = self.0.names.iter().map(|name| netlink::packets(name, counter));
            *sum = each.sum::<io::Result<u64>>()?;
        }
        Ok(sums)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.0.release();
    }
}
