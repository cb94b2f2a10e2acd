//! Tells each pass which services have changed since it last ran, so that it visits only those.
//!
//! A pass takes its changes before it writes anything. So it visits a service again after its own change, until a visit
//! has changed nothing. Whatever else a pass depends on, such as the time or a free address, needs [`Node::revisit`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::OrdMap;
use portolan_model::{NetworkView, Service, ServiceId, Snapshot, changed_keys};

use super::{
    Node,
    state::{Repeated, service_of_key},
};

/// The passes that visit services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pass {
    Engine,
    Declarations,
    OpenPorts,
    Expiry,
    Vips,
    OriginalBytes,
    Records,
}

/// What each pass saw when it last ran.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cursors {
    by_pass: BTreeMap<Pass, Cursor>,
    /// True in the oracle, whose passes visit all services each time.
    pub(crate) visits_all: bool,
}

#[derive(Debug, Clone, Default)]
struct Cursor {
    snapshot: Option<Arc<Snapshot>>,
    services: OrdMap<ServiceId, Arc<Service>>,
    repeated: OrdMap<String, Repeated>,
    removals: OrdMap<String, u64>,
    of_engine: OrdMap<ServiceId, Option<String>>,
    /// The services that the pass visits again even if they do not change.
    unfinished: BTreeSet<ServiceId>,
}

impl Node {
    /// Returns the services that a pass has to visit now.
    pub(crate) fn take_changes(&mut self, pass: Pass) -> BTreeSet<ServiceId> {
        let now = Cursor {
            snapshot: Some(Arc::clone(&self.snapshot)),
            services: self.state.services.clone(),
            repeated: self.state.repeated.clone(),
            removals: self.state.removals.clone(),
            of_engine: self.state.docker.services.clone(),
            unfinished: BTreeSet::new(),
        };
        let mut last = self.cursors.by_pass.remove(&pass).unwrap_or_default();

        let mut changed = std::mem::take(&mut last.unfinished);
        changed.extend(now.differences_from(&last));

        let empty = || Arc::new(Snapshot::empty(self.identity.id));
        let before = last.snapshot.unwrap_or_else(empty);
        let reads_snapshot = match pass {
            Pass::Engine | Pass::OpenPorts => {
                changed.extend(self.snapshot.changed_services(&before));
                true
            }
            Pass::Declarations | Pass::Vips => {
                changed.extend(self.snapshot.changed_declarations(&before));
                true
            }
            Pass::Expiry | Pass::OriginalBytes | Pass::Records => false,
        };
        if self.cursors.visits_all || reads_snapshot && !has_same_context(&before, &self.snapshot) {
            changed.extend(now.differences_from(&Cursor::default()));
            changed.extend(self.snapshot.services.keys().cloned());
        }

        self.cursors.by_pass.insert(pass, now);
        changed
    }

    /// Makes a pass that is running visit a service the next time too.
    pub(crate) fn revisit(&mut self, pass: Pass, service: ServiceId) {
        self.cursors.by_pass.entry(pass).or_default().unfinished.insert(service);
    }
}

impl Cursor {
    /// Returns the services about which the saved state has changed.
    fn differences_from<'a>(&'a self, last: &'a Self) -> impl Iterator<Item = ServiceId> {
        let ids = changed_keys(&last.services, &self.services)
            .chain(changed_keys(&last.of_engine, &self.of_engine));
        let keys = changed_keys(&last.repeated, &self.repeated)
            .chain(changed_keys(&last.removals, &self.removals));

        ids.cloned().chain(keys.filter_map(|key| service_of_key(key)))
    }
}

/// Returns true if two snapshots agree on what concerns every service: the roles, the absent nodes and the networks.
fn has_same_context(before: &Snapshot, after: &Snapshot) -> bool {
    let declaration = |view: &NetworkView| Arc::clone(&view.network);
    before.roles == after.roles
        && before.away.keys().eq(after.away.keys())
        && before.networks.values().map(declaration).eq(after.networks.values().map(declaration))
}
