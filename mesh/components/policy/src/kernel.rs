//! The packet filters inside containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use portolan_model::{CompiledPolicy, Rules, Service, TaskId};
use portolan_overlay::{ContainerNetns, PolicyTable, TcpSocket};
use sandboxes::{Inventory, Netns, NetnsError};
use serde::{Deserialize, Serialize};

const UNREADABLE: &str = "its packet filter cannot be read";

/// The source of a filter's rules. The filter stores its JSON, so that an agent without state can go on resolving the names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilterOrigin {
    pub sandbox: TaskId,
    pub service: Option<Service>,
    /// True if the filter may have addresses from the records of other nodes.
    pub has_peers: bool,
}

/// The contents of a filter.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Contents {
    pub origin: FilterOrigin,
    pub rules: Rules,
    pub policy: CompiledPolicy,
}

/// The operations in a namespace. They block.
pub(crate) trait Kernel: Sync {
    /// Returns false if there is no filter, or if another program has changed it.
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError>;

    /// Returns true if the component `tables` fails to keep a filter that this agent has written. Asks no kernel.
    fn is_unkept(&self, netns: &Netns) -> bool;

    /// Returns `None` if the filter has no origin that this version can read.
    fn origin(&self, netns: &Netns) -> Result<Option<FilterOrigin>, NetnsError>;

    /// Replaces the filter, or with `None` removes it. `old` is its present contents, if known.
    /// After an error the filter is unchanged.
    fn set_filter(
        &self,
        netns: &Netns,
        contents: Option<&Contents>,
        old: Option<&Contents>,
    ) -> Result<(), NetnsError>;

    /// Returns true if the namespace is known to route packets for others.
    fn has_forwarded(&self, netns: &Netns) -> bool;

    /// Lists the open TCP connections.
    fn connections(&self, netns: &Netns) -> Result<Vec<TcpSocket>, NetnsError>;

    /// Aborts the connections with these cookies. Returns the number of those that were still open.
    fn abort(&self, netns: &Netns, cookies: &[u64]) -> Result<usize, NetnsError>;
}

/// The real kernel. A filter is restored after another program's change for as long as its table is here.
#[derive(Default)]
pub(crate) struct Nftables(Mutex<BTreeMap<NetnsKey, Arc<PolicyTable>>>);

/// The inode, the cookie and the file of a namespace.
type NetnsKey = (u64, Option<u64>, PathBuf);

impl Nftables {
    /// Leaves the filters of all other namespaces to themselves.
    pub(crate) fn retain(&self, inventory: &Inventory) {
        let present: BTreeSet<NetnsKey> =
            inventory.all.iter().flat_map(|sandbox| &sandbox.netns).map(key).collect();
        self.tables().retain(|netns, _| present.contains(netns));
    }

    fn table(&self, netns: &Netns, inside: &ContainerNetns) -> std::io::Result<Arc<PolicyTable>> {
        let mut tables = self.tables();
        let table = match tables.remove(&key(netns)) {
            Some(known) => known,
            None => Arc::new(inside.policy_table()?),
        };
        tables.insert(key(netns), Arc::clone(&table));
        Ok(table)
    }

    fn tables(&self) -> MutexGuard<'_, BTreeMap<NetnsKey, Arc<PolicyTable>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key(netns: &Netns) -> NetnsKey {
    (netns.inode, netns.cookie, netns.at.path())
}

impl Kernel for Nftables {
    fn is_unkept(&self, netns: &Netns) -> bool {
        self.tables().get(&key(netns)).is_some_and(|table| table.has_failed())
    }

    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError> {
        netns.with(UNREADABLE, |inside| self.table(netns, inside)?.is_in_force())
    }

    fn origin(&self, netns: &Netns) -> Result<Option<FilterOrigin>, NetnsError> {
        Ok(serde_json::from_slice(&netns.with(UNREADABLE, ContainerNetns::policy_note)?).ok())
    }

    fn set_filter(
        &self,
        netns: &Netns,
        contents: Option<&Contents>,
        old: Option<&Contents>,
    ) -> Result<(), NetnsError> {
        netns.with("its packet filter cannot be changed", |inside| match contents {
            Some(it) => self.table(netns, inside)?.set(
                &it.policy,
                &serde_json::to_vec(&it.origin)?,
                old.filter(|old| old.origin == it.origin).map(|old| &old.policy),
            ),
            None => self
                .table(netns, inside)?
                .remove()
                .map(|()| drop(self.tables().remove(&key(netns)))),
        })
    }

    fn has_forwarded(&self, netns: &Netns) -> bool {
        netns.with("its counters cannot be read", ContainerNetns::has_forwarded) == Ok(true)
    }

    fn connections(&self, netns: &Netns) -> Result<Vec<TcpSocket>, NetnsError> {
        netns.with("its connections cannot be listed", ContainerNetns::connections_as_dialled)
    }

    fn abort(&self, netns: &Netns, cookies: &[u64]) -> Result<usize, NetnsError> {
        netns.with("its connections cannot be aborted", |inside| inside.abort(cookies))
    }
}
