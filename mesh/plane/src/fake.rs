//! Planes for tests: one that only stores its frontends, and one that fails on demand.

use std::{cell::Cell, collections::BTreeSet, sync::Arc};

use crate::{
    DataPlane, Failure, FlowView, Frontend, Frontends, Op, OpError, Plan, PlaneKind, PlaneStats,
};

/// A plane that stores its frontends.
#[derive(Debug, Default)]
pub struct FakePlane {
    actual: Frontends,
    /// Every operation that was applied, in order.
    pub log: Vec<Op>,
}

impl DataPlane for FakePlane {
    fn kind(&self) -> PlaneKind {
        PlaneKind::Fake
    }

    fn dump(&self) -> Result<Frontends, OpError> {
        Ok(self.actual.clone())
    }

    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        for op in &plan.ops {
            match op {
                Op::Upsert(spec) => {
                    self.actual.insert(spec.frontend.clone(), Arc::clone(spec));
                }
                Op::Remove(frontend) => {
                    self.actual.remove(frontend);
                }
            }
            self.log.push(op.clone());
        }
        Vec::new()
    }

    fn stats_of(&self, _: &dyn Fn(&crate::FrontendSpec) -> bool) -> PlaneStats {
        PlaneStats::default()
    }

    fn flows(&self, _limit: usize) -> Vec<FlowView> {
        Vec::new()
    }
}

/// A plane that refuses some operations.
#[derive(Debug, Default)]
pub struct FaultyPlane {
    inner: FakePlane,
    /// Refuse every nth operation; 0 refuses none.
    pub nth: u64,
    /// Refuse every operation on these frontends.
    pub refused: BTreeSet<Frontend>,
    /// The number of further dumps that fail.
    pub unreadable: Cell<u32>,
    count: u64,
}

impl DataPlane for FaultyPlane {
    fn kind(&self) -> PlaneKind {
        PlaneKind::Fake
    }

    fn dump(&self) -> Result<Frontends, OpError> {
        if let Some(left) = self.unreadable.get().checked_sub(1) {
            self.unreadable.set(left);
            return Err(refusal("dump"));
        }
        self.inner.dump()
    }

    fn apply(&mut self, plan: &Plan) -> Vec<Failure> {
        let mut failures = Vec::new();
        for op in &plan.ops {
            self.count += 1;
            let frontend = op.frontend();
            if self.refused.contains(frontend) || self.count.checked_rem(self.nth) == Some(0) {
                failures.push(Failure {
                    frontend: frontend.clone(),
                    error: refusal(&frontend.to_string()),
                });
            } else {
                self.inner.apply(&Plan { ops: vec![op.clone()] });
            }
        }
        failures
    }

    fn stats_of(&self, is_wanted: &dyn Fn(&crate::FrontendSpec) -> bool) -> PlaneStats {
        self.inner.stats_of(is_wanted)
    }

    fn flows(&self, limit: usize) -> Vec<FlowView> {
        self.inner.flows(limit)
    }
}

fn refusal(object: &str) -> OpError {
    OpError::Kernel {
        operation: format!("program {object}"),
        source: std::io::Error::from_raw_os_error(12),
    }
}
