//! Keeps a plane in the state that the snapshot requests. The caller provides the clock and the thread.

use std::{collections::BTreeMap, time::Duration};

use portolan_model::{Snapshot, with_causes};

use crate::{DataPlane, Frontend, Frontends, Op, OpError, Plan, frontends};

/// The wait after the first failure.
const FIRST_RETRY: Duration = Duration::from_millis(200);
/// The longest wait between two attempts.
const LAST_RETRY: Duration = Duration::from_secs(5);

/// The status of a plane after a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlaneStatus {
    /// The number of frontends that the plane serves.
    pub served: usize,
    /// The errors with their causes, by frontend. The operations are tried again.
    pub failures: BTreeMap<Frontend, String>,
    /// The frontends that the plane does not support, with the reason. They are tried again, because this may change.
    pub unsupported: BTreeMap<Frontend, String>,
    /// The error if the plane's state could not be read.
    pub unreadable: Option<String>,
    /// The number of failed operations since the start.
    pub failed_total: u64,
    /// The number of applied operations since the start.
    pub applied_total: u64,
}

/// Brings one plane to the state that each snapshot requests, and retries failed operations.
#[derive(Debug)]
pub struct Reconciler<P> {
    plane: P,
    desired: Frontends,
    /// False if `desired` may be incomplete.
    synced: bool,
    last_wait: Option<Duration>,
    status: PlaneStatus,
    /// The frontends that the plane served after the last step.
    present: Frontends,
}

impl<P: DataPlane> Reconciler<P> {
    /// Creates a reconciler for this snapshot. It does nothing until the first step.
    pub fn new(plane: P, snapshot: &Snapshot) -> Self {
        let mut reconciler = Self::idle(plane);
        reconciler.set_desired(frontends(snapshot), snapshot.synced);
        reconciler
    }

    /// Creates a reconciler without a desired state.
    pub(crate) fn idle(plane: P) -> Self {
        Self {
            plane,
            desired: Frontends::new(),
            synced: false,
            last_wait: None,
            status: PlaneStatus::default(),
            present: Frontends::new(),
        }
    }

    /// Returns the plane.
    pub const fn plane(&self) -> &P {
        &self.plane
    }

    /// Returns the plane, for settings that are not part of a plan.
    pub const fn plane_mut(&mut self) -> &mut P {
        &mut self.plane
    }

    /// Ends the reconciler and returns the plane.
    pub fn into_plane(self) -> P {
        self.plane
    }

    /// Returns the plane's status after the last step.
    pub const fn status(&self) -> &PlaneStatus {
        &self.status
    }

    /// Applies a new snapshot. Returns the time after which [`Self::step`] has to be called, unless another snapshot
    /// comes first. `None` means that no call is needed.
    pub fn update(&mut self, snapshot: &Snapshot) -> Option<Duration> {
        self.set_desired(frontends(snapshot), snapshot.synced);
        self.reset_backoff();
        self.step()
    }

    /// Returns true if the plane served a frontend after the last step, even in an older version.
    pub(crate) fn serves(&self, frontend: &Frontend) -> bool {
        self.present.contains_key(frontend)
    }

    /// Resets the wait after a failure to the shortest one.
    pub(crate) const fn reset_backoff(&mut self) {
        self.last_wait = None;
    }

    /// Sets the desired state, which the next step applies. If `synced` is false, the state may be incomplete, and
    /// nothing is removed.
    pub(crate) fn set_desired(&mut self, desired: Frontends, synced: bool) {
        (self.desired, self.synced) = (desired, synced);
    }

    /// Applies the changes that the plane is still missing. Returns the same as [`Self::update`].
    pub fn step(&mut self) -> Option<Duration> {
        let mut actual = match self.plane.dump() {
            Ok(actual) => actual,
            Err(error) => {
                self.status.unreadable = Some(with_causes(&error));
                return Some(self.back_off());
            }
        };
        self.status.unreadable = None;
        let plan = Plan::to_reach(&self.desired, self.synced, &actual);
        let failures = self.plane.apply(&plan);
        log(self.plane.kind(), &plan, &failures);
        self.status.applied_total += (plan.ops.len() - failures.len().min(plan.ops.len())) as u64;
        self.status.failures.clear();
        self.status.unsupported.clear();
        let failed = !failures.is_empty();
        let mut given_up = Plan::default();
        for failure in failures {
            let words = with_causes(&failure.error);
            if matches!(failure.error, OpError::Unsupported(_) | OpError::Draining(_)) {
                // The plane may still serve an older version of the frontend.
                if matches!(failure.error, OpError::Unsupported(_))
                    && actual.contains_key(&failure.frontend)
                {
                    given_up.ops.push(Op::Remove(failure.frontend.clone()));
                }
                self.status.unsupported.insert(failure.frontend, words);
            } else {
                self.status.failures.insert(failure.frontend, words);
                self.status.failed_total += 1;
            }
        }
        // An empty plan would still trigger the plane's other work.
        let failures = if given_up.is_empty() { Vec::new() } else { self.plane.apply(&given_up) };
        for failure in failures {
            let words = with_causes(&failure.error);
            self.status.failures.insert(failure.frontend, words);
            self.status.failed_total += 1;
        }
        // If nothing failed, the result is known. Reading a large state again would take longer than changing it.
        self.present = if failed {
            self.plane.dump().unwrap_or_default()
        } else {
            plan.apply_to(&mut actual);
            actual
        };
        self.status.served = self.present.len();
        if self.status.failures.is_empty() && self.status.unsupported.is_empty() {
            self.last_wait = None;
            None
        } else {
            Some(self.back_off())
        }
    }

    fn back_off(&mut self) -> Duration {
        let wait = self.last_wait.map_or(FIRST_RETRY, |last| (last * 2).min(LAST_RETRY));
        self.last_wait = Some(wait);
        wait
    }
}

/// Logs the operations of a plan, and which of them have failed.
fn log(plane: crate::PlaneKind, plan: &Plan, failures: &[crate::Failure]) {
    if !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }
    let failed: BTreeMap<_, _> = failures.iter().map(|it| (&it.frontend, &it.error)).collect();
    for op in &plan.ops {
        let frontend = op.frontend();
        match (op, failed.get(frontend)) {
            (_, Some(error)) => {
                tracing::debug!(%plane, %frontend, reason = with_causes(*error), "frontend was not updated");
            }
            (Op::Remove(_), None) => tracing::debug!(%plane, %frontend, "frontend was removed"),
            (Op::Upsert(spec), None) => {
                let backends = spec.backends.iter().map(|it| (&it.name, it.state, it.weight));
                tracing::debug!(
                    %plane,
                    %frontend,
                    service = spec.service_name,
                    backends = ?backends.collect::<Vec<_>>(),
                    hold = ?spec.policy.hold,
                    "frontend was updated"
                );
            }
        }
    }
}
