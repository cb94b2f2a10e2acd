//! Decides which filters to program, and when to check them again.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    path::PathBuf,
    thread,
    time::Duration,
};

use portolan_model::{CompiledPolicy, Directory, Snapshot, TaskId};
use sandboxes::{Inventory, Netns, NetnsError, Sandbox};
use tokio::time::Instant;

use crate::kernel::Kernel;

/// The interval at which lost filters are found, and failed ones are tried again.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const OWN_KERNEL: &str = "its runtime has a kernel of its own";

/// The sandboxes of this node that have rules.
pub type Status = BTreeMap<TaskId, Enforcement>;

/// The state of one sandbox's rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enforcement {
    /// The name of the container or its service.
    pub name: String,
    /// The reason why the rules are not enforced.
    pub failure: Option<String>,
}

/// The filters of this node's sandboxes.
pub(crate) struct Enforcer {
    filters: BTreeMap<TaskId, Filter>,
    check_at: Instant,
}

/// The desired filter of a namespace, with the result of the last attempt to program it.
struct Filter {
    netns: Netns,
    policy: Option<CompiledPolicy>,
    failure: Option<String>,
}

impl Enforcer {
    pub(crate) fn new(now: Instant) -> Self {
        Self { filters: BTreeMap::new(), check_at: now + CHECK_INTERVAL }
    }

    /// Returns the time of the next step if no input changes. A node without filters needs none.
    pub(crate) fn next_check(&self) -> Option<Instant> {
        self.filters
            .values()
            .any(|it| it.policy.is_some() || it.failure.is_some())
            .then_some(self.check_at)
    }

    /// Programs the filters that differ. Changes nothing and returns `None` until the snapshot is complete, because an
    /// incomplete one would refuse callers that the last agent has allowed.
    pub(crate) fn step(
        &mut self,
        kernel: &impl Kernel,
        snapshot: &Snapshot,
        inventory: &Inventory,
        now: Instant,
    ) -> Option<Status> {
        let is_check_due = self.check_at <= now;
        if is_check_due {
            self.check_at = now + CHECK_INTERVAL;
        }
        if !snapshot.synced {
            return None;
        }
        if is_check_due {
            self.filters.retain(|_, it| {
                it.failure.is_none()
                    && (it.policy.is_none() || kernel.has_filter(&it.netns) == Ok(true))
            });
        }
        Some(self.enforce(kernel, snapshot, &inventory.all))
    }

    /// Returns the namespaces that may have a filter. Those in `before` stay while their state is unknown.
    pub(crate) fn filtered_namespaces(
        &self,
        inventory: &Inventory,
        before: &BTreeSet<PathBuf>,
    ) -> BTreeSet<PathBuf> {
        let filtered = self.filters.values().filter(|it| {
            it.policy.is_some() || it.failure.is_some() && before.contains(&it.netns.at.path())
        });
        let is_unknown = !inventory.is_complete || inventory.has_failures();
        let unknown = before.iter().filter(|_| is_unknown);
        filtered.map(|it| it.netns.at.path()).chain(unknown.cloned()).collect()
    }

    fn enforce(
        &mut self,
        kernel: &impl Kernel,
        snapshot: &Snapshot,
        sandboxes: &[Sandbox],
    ) -> Status {
        let (mut before, mut directory) = (std::mem::take(&mut self.filters), None);
        let (mut status, mut changed) = (Status::new(), Vec::new());
        for sandbox in sandboxes {
            let (id, workload) = (&sandbox.id, sandbox.workload(snapshot));
            let netns = match &sandbox.netns {
                Ok(_) if workload.has_own_kernel => Err(OWN_KERNEL.to_owned()),
                netns => netns.clone().map_err(|error| error.to_string()),
            };
            if workload.rules.is_some() {
                let (name, failure) = (workload.name().to_owned(), netns.as_ref().err().cloned());
                status.insert(id.clone(), Enforcement { name, failure });
            }
            let Ok(netns) = netns else { continue };
            let policy = workload.rules.as_ref().and_then(|_| {
                let directory = directory.get_or_insert_with(|| Directory::of(snapshot));
                let network = sandbox.network.completed(snapshot, &workload);
                CompiledPolicy::of((snapshot, directory), &workload, &network)
            });
            match before.remove(id).filter(|it| it.netns == netns && it.policy == policy) {
                Some(same) => drop(self.filters.insert(id.clone(), same)),
                None => changed.push((id.clone(), Filter { netns, policy, failure: None })),
            }
        }
        // `nft` waits for the kernel most of the time.
        let threads = 4 * thread::available_parallelism().map_or(1, NonZero::get).min(4);
        let share = changed.len().div_ceil(threads).max(1);
        thread::scope(|scope| {
            for part in changed.chunks_mut(share) {
                scope.spawn(|| part.iter_mut().for_each(|(_, filter)| filter.program(kernel)));
            }
        });
        self.filters.extend(changed);
        for (id, enforcement) in &mut status {
            if let Some(filter) = self.filters.get(id) {
                enforcement.failure.clone_from(&filter.failure);
            }
        }
        status
    }
}

impl Filter {
    fn program(&mut self, kernel: &impl Kernel) {
        let attempt = || {
            if self.policy.is_some() || kernel.has_filter(&self.netns)? {
                kernel.set_filter(&self.netns, self.policy.as_ref())?;
            }
            Ok(())
        };
        self.failure = match attempt() {
            Ok(()) | Err(NetnsError::Ended) => None,
            Err(error) => Some(error.to_string()),
        };
    }
}
