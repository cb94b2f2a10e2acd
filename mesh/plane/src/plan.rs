//! The difference between the desired and the actual frontends of a plane.

use std::{collections::BTreeSet, sync::Arc};

use imbl::ordmap::DiffItem;
use portolan_model::Snapshot;

use crate::{Frontend, FrontendSpec, Frontends, frontends};

/// An operation on a plane. Applying it twice has the same effect as applying it once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Serve this frontend. The plane adds backends before the frontend uses them. Flows to remaining backends
    /// continue, and flows to removed ones end.
    Upsert(Arc<FrontendSpec>),
    /// Stop serving the frontend and end its flows.
    Remove(Frontend),
}

impl Op {
    /// Returns the frontend of the operation.
    pub fn frontend(&self) -> &Frontend {
        match self {
            Self::Upsert(spec) => &spec.frontend,
            Self::Remove(frontend) => frontend,
        }
    }
}

/// A sequence of operations: first additions and changes, then removals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The operations.
    pub ops: Vec<Op>,
}

impl Plan {
    /// Returns the operations that turn `actual` into what the snapshot requests. While the snapshot is not synced,
    /// they add and change frontends and backends, but remove none.
    pub fn new(snapshot: &Snapshot, actual: &Frontends) -> Self {
        Self::to_reach(&frontends(snapshot), snapshot.synced, actual)
    }

    /// Returns the operations that turn `actual` into `desired`. If `synced` is false, `desired` may be incomplete.
    pub(crate) fn to_reach(desired: &Frontends, synced: bool, actual: &Frontends) -> Self {
        let (mut ops, mut removals) = (Vec::new(), Vec::new());
        let differing = actual.diff(desired).map(|item| match item {
            DiffItem::Add(frontend, new) => (frontend, None, Some(new)),
            DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
            DiffItem::Remove(frontend, old) => (frontend, Some(old), None),
        });
        for (frontend, present, wanted) in differing {
            match (present, wanted) {
                (Some(present), Some(spec)) if !synced => {
                    let merged = with_backends_of(spec, present);
                    if merged != **present {
                        ops.push(Op::Upsert(Arc::new(merged)));
                    }
                }
                (_, Some(spec)) => ops.push(Op::Upsert(Arc::clone(spec))),
                (_, None) if synced => removals.push(Op::Remove(frontend.clone())),
                (_, None) => {}
            }
        }
        ops.append(&mut removals);
        Self { ops }
    }

    /// Applies the plan to a map of frontends.
    pub(crate) fn apply_to(self, actual: &mut Frontends) {
        for op in self.ops {
            match op {
                Op::Upsert(spec) => drop(actual.insert(spec.frontend.clone(), spec)),
                Op::Remove(frontend) => drop(actual.remove(&frontend)),
            }
        }
    }

    /// Returns true if there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// Returns the new spec, with the backends that only the present one has.
fn with_backends_of(spec: &FrontendSpec, present: &FrontendSpec) -> FrontendSpec {
    let mut merged = spec.clone();
    let known: BTreeSet<_> = spec.backends.iter().map(|backend| &backend.task).collect();
    let missing = present.backends.iter().filter(|old| !known.contains(&old.task));
    merged.backends.extend(missing.cloned());
    merged.backends.sort();
    merged
}
