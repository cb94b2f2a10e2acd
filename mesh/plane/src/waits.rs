//! The deadlines of a service's waiting clients. They depend on earlier snapshots and on the clock.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::{Protocol, Service, ServiceView, Snapshot, TaskState, TaskView};

use crate::{Backend, Frontend, FrontendSpec, Hold, Ipv6Clients};

/// The time for which an extended hold outlasts the wait for a health check. Compose then still has to start the dependents.
const EXTENSION_GRACE_MS: u64 = 10_000;
/// The longest wait for the news that a new task listens on IPv6. A task that does not listen at all sends none.
const IPV6_TIMEOUT_MS: u64 = 7000;

/// The deadlines of one service.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// The end of each running hold, without its extension.
    regular_ends: BTreeMap<Frontend, u64>,
    /// The frontends whose hold has restarted since they last had a task with all its ports.
    renewed: BTreeSet<Frontend>,
    /// The earliest time at which a wait ends, or `None` if no client has to wait.
    pub next_end_ms: Option<u64>,
}

/// Whether a service has a task. A node follows this even while it is on none of the service's networks, so that a caller
/// that starts there during a gap is held too.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Presence {
    Serving,
    /// It lost its last task at this time.
    LostAt(u64),
}

impl Presence {
    /// Returns the state after a change, or `None` if the service holds no callers or has never had a task.
    pub(crate) fn after(earlier: Option<Self>, hold: Hold, now_ms: u64) -> Option<Self> {
        match (hold, earlier) {
            (Hold::Off, _) => None,
            (Hold::Armed, _) => Some(Self::Serving),
            (Hold::Until(_), Some(Self::Serving)) => Some(Self::LostAt(now_ms)),
            (Hold::Until(_), _) => earlier,
        }
    }
}

/// A service at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Moment<'a> {
    pub snapshot: &'a Snapshot,
    pub view: &'a ServiceView,
    /// The deadlines up to this moment.
    pub earlier: &'a Waits,
    pub presence: Option<Presence>,
    pub now_ms: u64,
}

impl Waits {
    /// Corrects a frontend that was derived from one snapshot by its state before, and notes its deadline.
    pub(crate) fn follow(
        &mut self,
        spec: &mut FrontendSpec,
        before: Option<&FrontendSpec>,
        moment: Moment<'_>,
    ) {
        if let Hold::Until(end) = spec.policy.hold {
            spec.policy.hold = self.hold(end, spec, before, moment);
        }
        if let Some(before) = before {
            spec.policy.ipv6 = ipv6_clients(spec, before, moment);
        }
        self.next_end_ms = self.next_end_ms.into_iter().chain(spec.policy.wait_end_ms()).min();
    }

    /// Returns the hold of a frontend without a task. `fresh_end` would be its end if the task had been lost just now.
    fn hold(
        &mut self,
        fresh_end: u64,
        spec: &FrontendSpec,
        before: Option<&FrontendSpec>,
        moment: Moment<'_>,
    ) -> Hold {
        // A task that had opened only some of its ports was serving, so its loss begins another hold. That happens only once,
        // or a server that keeps crashing before its main port is open would hold its callers forever.
        let has_lost_ports = spec.policy.open_ports.is_empty()
            && before.is_some_and(|before| !before.policy.open_ports.is_empty());
        let was_renewed = moment.earlier.renewed.contains(&spec.frontend);
        if was_renewed || has_lost_ports {
            self.renewed.insert(spec.frontend.clone());
        }
        // After a reload, only the last agent's end is known.
        let known = moment.earlier.regular_ends.get(&spec.frontend).copied();
        let (old_end, known) = match before.map_or(Hold::Off, |before| before.policy.hold) {
            Hold::Off if awaits_first_task(spec, moment) => (fresh_end, None),
            Hold::Off => match moment.presence {
                // The node has joined the network during a gap.
                Some(Presence::LostAt(lost_ms))
                    if before.is_none() && !spec.frontend.is_published() =>
                {
                    let end = fresh_end.saturating_sub(moment.now_ms.saturating_sub(lost_ms));
                    if end <= moment.now_ms {
                        return Hold::Off;
                    }
                    (end, None)
                }
                // A frontend that had no task has lost none.
                _ => return Hold::Off,
            },
            Hold::Armed => (fresh_end, None),
            Hold::Until(end) if end <= moment.now_ms => return Hold::OVER,
            Hold::Until(_) if has_lost_ports && !was_renewed => (fresh_end, None),
            Hold::Until(end) => (end, known),
        };

        let regular_end = fresh_end.min(known.unwrap_or(old_end));
        self.regular_ends.insert(spec.frontend.clone(), regular_end);
        // At a virtual address, it is the service's own hold that makes callers wait for the check, so it has to cover that.
        Hold::Until(if moment.view.service.hold_ms.is_some() && spec.frontend.is_published() {
            regular_end
        } else if moment.snapshot.awaits_first_check(moment.view) {
            regular_end + u64::from(Service::HOLD_EXTENSION_MS)
        } else {
            regular_end.max(old_end.min(moment.now_ms + EXTENSION_GRACE_MS))
        })
    }
}

/// Returns true if a virtual address holds callers that have started before the service. Only an engine promises a task.
fn awaits_first_task(spec: &FrontendSpec, moment: Moment<'_>) -> bool {
    let service = &moment.view.service;
    let is_coming = |view: &TaskView| view.state == TaskState::Starting || view.is_opening();

    !spec.frontend.is_published()
        && (service.is_of_swarm() || service.is_of_labels())
        && (service.holds_until_healthy()
            || moment.snapshot.tasks_behind(moment.view).any(is_coming))
}

/// Keeps IPv6 clients on the plane that they have had, until the new tasks are known to need the other one.
fn ipv6_clients(spec: &FrontendSpec, before: &FrontendSpec, moment: Moment<'_>) -> Ipv6Clients {
    if spec.frontend.protocol != Protocol::Tcp
        || !spec.frontend.is_published()
        || moment.view.service.ipv6
    {
        return Ipv6Clients::ByBackends;
    }
    // With `client_address: required`, the relay would only refuse them.
    let were_relayed = !before.has_ipv6_backends() && !spec.policy.requires_client_address;
    if matches!(spec.policy.hold, Hold::Until(_)) {
        return if were_relayed { Ipv6Clients::Relayed } else { Ipv6Clients::ByBackends };
    }

    let weight = |counts: fn(&&Backend) -> bool| -> u32 {
        spec.active_backends().filter(counts).map(|backend| u32::from(backend.weight)).sum()
    };
    let ipv4_only = weight(|backend| backend.ipv6.is_none() && !backend.awaits_ipv6);
    // The fast path skips unchecked backends, but tries only eight. Clients that are being served should not wait without need.
    let are_served =
        before.policy.wait_end_ms().is_none() && before.active_backends().next().is_some();
    let skippable =
        weight(|backend| backend.ipv6.is_some()).saturating_mul(if are_served { 7 } else { 1 });
    let are_unchecked = weight(|backend| backend.awaits_ipv6) > skippable;
    if were_relayed || ipv4_only > 0 || !are_unchecked {
        return Ipv6Clients::ByBackends;
    }
    let is_new = |backend: &Backend| {
        backend.awaits_ipv6
            && !before.active_backends().any(|old| old.task == backend.task && old.awaits_ipv6)
    };
    match before.policy.ipv6 {
        Ipv6Clients::WaitUntil(end) if end > moment.now_ms => Ipv6Clients::WaitUntil(end),
        _ if before.policy.hold.is_running() || spec.active_backends().any(is_new) => {
            Ipv6Clients::WaitUntil(moment.now_ms + IPV6_TIMEOUT_MS)
        }
        _ => Ipv6Clients::ByBackends,
    }
}
