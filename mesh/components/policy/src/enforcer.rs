//! Decides which filters to program, and when to check them again.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    num::NonZero,
    sync::Arc,
    thread,
    time::Duration,
};

use portolan_model::{Directory, Scope, Snapshot, TaskId};
use sandboxes::{Inventory, Netns, NetnsError, Sandbox};
use tokio::time::Instant;

use crate::{
    early::EarlyConnections,
    filter::{Filter, Installed},
    findings::{self, Findings},
    kernel::{Contents, FilterOrigin, Kernel},
    memory::Memory,
    resolve::{self, Resolved},
    status::{Enforcement, Obstacle, Status},
};

/// The interval at which the filters of an earlier agent are checked, and failed ones are tried again.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of the search for sandboxes that route packets.
pub(crate) const ROUTER_INTERVAL: Duration = Duration::from_mins(1);

/// The filters of this node's sandboxes.
pub(crate) struct Enforcer {
    pub(crate) memory: Memory,
    filters: BTreeMap<TaskId, Filter>,
    findings: Findings,
    early: EarlyConnections,
    routers: BTreeSet<TaskId>,
    check_at: Instant,
    find_routers_at: Option<Instant>,
}

impl Enforcer {
    pub(crate) fn new(memory: Memory, now: Instant) -> Self {
        Self {
            memory,
            filters: BTreeMap::new(),
            findings: Findings::default(),
            early: EarlyConnections::default(),
            routers: BTreeSet::new(),
            check_at: now + CHECK_INTERVAL,
            find_routers_at: None,
        }
    }

    /// Returns the time of the next step if no input changes. A node in a cluster without rules needs none.
    pub(crate) fn next_check(&self) -> Option<Instant> {
        let check_at = self.filters.values().any(needs_checks).then_some(self.check_at);
        [check_at, self.find_routers_at, self.findings.next_due, self.early.next_due()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Checks the filters while no input has changed. Returns true if a [step](Self::step) has to follow.
    pub(crate) fn check(
        &mut self,
        kernel: &impl Kernel,
        inventory: &Inventory,
        now: Instant,
    ) -> bool {
        let before = self.filters.clone();
        self.read_filters(kernel, inventory, now);
        self.filters != before
            || [self.find_routers_at, self.findings.next_due, self.early.next_due()]
                .into_iter()
                .flatten()
                .any(|at| at <= now)
    }

    /// Programs the filters that differ.
    pub(crate) fn step(
        &mut self,
        kernel: &impl Kernel,
        snapshot: &Snapshot,
        inventory: &Inventory,
        now: Instant,
    ) -> Status {
        self.read_filters(kernel, inventory, now);
        self.find_routers(kernel, snapshot, inventory, now);
        let (completed, all) = self.resolve(snapshot, inventory);
        let directory = LazyCell::new(|| Directory::of(&completed));
        self.early.follow(&all, &self.filters, snapshot.synced);
        let mut changed = Vec::new();
        for (id, filter) in &mut self.filters {
            let Some(it) = all.get(id).filter(|it| may_change(filter, it, snapshot, inventory))
            else {
                continue;
            };
            let contents =
                it.workload.rules.as_ref().and_then(|_| it.contents(&completed, &directory));
            if !filter.has(contents.as_ref()) {
                changed.push((filter, contents));
            }
        }
        program(kernel, changed);
        for (id, sandbox) in all.iter().filter(|_| snapshot.synced) {
            let filter = self.filters.get(id);
            let container = sandbox.workload.name();
            match self.early.judge(kernel, sandbox, filter, || &*directory, now) {
                Ok(0) | Err(NetnsError::Ended) => {}
                Ok(connections) => tracing::info!(
                    container,
                    connections,
                    "aborted forbidden connections that predate the container's rules"
                ),
                Err(error) => {
                    tracing::warn!(container, %error, "forbidden connections that predate the container's rules may stay open");
                }
            }
        }

        let (mut status, mut found) =
            (Status { routers: self.routers.clone(), ..Status::default() }, Vec::new());
        for (id, it) in &all {
            let is_unknown =
                it.is_unknown() && it.sandbox.swarm_rules.is_some() && it.sandbox.netns.is_ok();
            let enforcement = Enforcement {
                rules: it.workload.rules.clone(),
                is_unknown: is_unknown && self.memory.expects_rules(),
                network: it.network.clone(),
                is_behind_ipvs: it.is_behind_ipvs(snapshot),
                filter: netns(it.sandbox).map(|netns| {
                    self.filters.get(id).cloned().unwrap_or_else(|| Filter::new(netns.clone()))
                }),
            };
            found.extend(findings::of_sandbox(snapshot, it, &enforcement));
            let is_frozen =
                matches!(enforcement.filter, Ok(Filter { installed: Installed::Adopted(_), .. }));
            if snapshot.synced && !is_frozen && it.workload.rules.is_some() {
                found.extend(findings::of_names(
                    &directory,
                    &it.workload,
                    &mut self.memory.matched,
                ));
            }
            status.sandboxes.insert(id.clone(), enforcement);
        }
        status.problems = self.findings.update(found, now);
        status
    }

    fn read_filters(&mut self, kernel: &impl Kernel, inventory: &Inventory, now: Instant) {
        let is_due = self.check_at <= now;
        if is_due {
            self.check_at = now + CHECK_INTERVAL;
        }
        let mut before = std::mem::take(&mut self.filters);
        for sandbox in inventory.all.iter() {
            let Ok(netns) = netns(sandbox) else { continue };
            let known = before.remove(&sandbox.id).filter(|it| it.netns == *netns);
            let is_checked = known.as_ref().is_none_or(|it| is_due && needs_checks(it));
            let mut filter = known.unwrap_or_else(|| Filter::new(netns.clone()));
            if is_checked {
                filter.check(kernel);
            }
            self.filters.insert(sandbox.id.clone(), filter);
        }
    }

    fn find_routers(
        &mut self,
        kernel: &impl Kernel,
        snapshot: &Snapshot,
        inventory: &Inventory,
        now: Instant,
    ) {
        if !snapshot
            .services
            .values()
            .any(|it| it.service.lists_callers() && !it.service.docker_vips.is_empty())
        {
            self.find_routers_at = None;
            self.routers.clear();
        } else if self.find_routers_at.is_none_or(|at| at <= now) {
            let on_overlays = inventory.all.iter().filter(|it| {
                it.network.subnets.iter().any(|it| matches!(it.scope, Scope::Docker(_)))
            });
            let routers =
                on_overlays.filter(|it| it.netns.as_ref().is_ok_and(|it| kernel.has_forwarded(it)));
            self.routers = routers.map(|it| it.id.clone()).collect();
            self.find_routers_at = Some(now + ROUTER_INTERVAL);
        }
    }

    /// Returns the snapshot plus remembered services and local containers, and each sandbox's rules.
    fn resolve<'a>(
        &mut self,
        snapshot: &Snapshot,
        inventory: &'a Inventory,
    ) -> (Snapshot, BTreeMap<TaskId, Resolved<'a>>) {
        let origin = |it: &Sandbox| {
            self.filters.get(&it.id)?.origin().filter(|origin| origin.sandbox == it.id)
        };
        let records: Vec<_> =
            inventory.all.iter().map(|it| resolve::record(snapshot, it, origin(it))).collect();
        let used = records.iter().filter_map(|it| it.service.as_ref()).collect();
        self.memory.update(snapshot, &used, inventory.is_complete);
        let (mut completed, mut all) = (self.memory.complete(snapshot), BTreeMap::new());
        for (sandbox, record) in inventory.all.iter().zip(records) {
            all.insert(
                sandbox.id.clone(),
                Resolved::new(snapshot, &completed, sandbox, &record, origin(sandbox)),
            );
            // The runner publishes the node's own containers only after the engine has listed all of them.
            if sandbox.record.is_some() {
                let record = sandbox.record_in(snapshot);
                completed.containers.insert((record.id.clone(), snapshot.me), Arc::new(record));
            }
        }
        (completed, all)
    }
}

fn netns(sandbox: &Sandbox) -> Result<&Netns, Obstacle> {
    let netns = sandbox.netns.as_ref().map_err(|error| Obstacle::Netns(error.clone()))?;
    if sandbox.record.as_ref().is_some_and(|it| it.has_own_kernel) {
        Err(Obstacle::OwnKernel)
    } else {
        Ok(netns)
    }
}

const fn needs_checks(filter: &Filter) -> bool {
    filter.exists() || filter.failure.is_some()
}

/// Returns false if a filter must stay as it is, because this node knows too little. A missing filter is always added.
fn may_change(filter: &Filter, it: &Resolved, snapshot: &Snapshot, inventory: &Inventory) -> bool {
    // Without the records of other nodes, a new filter would refuse callers that the last agent has allowed.
    let is_unchanged = |origin: &FilterOrigin| {
        origin.service.as_ref().is_none_or(|service| service.rules == it.workload.rules)
    };
    let is_cut_off = resolve::is_alone(snapshot)
        && filter.origin().is_some_and(|it| it.has_peers && is_unchanged(it));
    let is_of_labels = filter.origin().is_none_or(|it| it.service.is_none())
        && it.sandbox.swarm_rules.is_none()
        && it.sandbox.record.is_some();
    let may_remove = snapshot.synced && !it.is_unknown() && (inventory.is_current || !is_of_labels);
    match &filter.installed {
        // The next check clears the failure.
        _ if filter.failure.is_some() => false,
        Installed::Unknown => false,
        _ if it.workload.rules.is_none() => may_remove,
        Installed::Absent | Installed::Own(_) => true,
        Installed::Adopted(origin) => {
            snapshot.synced && !is_cut_off && (origin.is_some() || !it.is_unknown())
        }
    }
}

fn program(kernel: &impl Kernel, mut changed: Vec<(&mut Filter, Option<Contents>)>) {
    if changed.is_empty() {
        return;
    }
    // `nft` waits for the kernel most of the time.
    let threads = 4 * thread::available_parallelism().map_or(1, NonZero::get).min(4);
    let share = changed.len().div_ceil(threads);
    thread::scope(|scope| {
        for part in changed.chunks_mut(share) {
            scope.spawn(|| {
                for (filter, contents) in part {
                    filter.program(kernel, contents.take());
                }
            });
        }
    });
}
