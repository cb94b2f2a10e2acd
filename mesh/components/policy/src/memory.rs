//! The declarations that this node has seen. A service that is missing from the cluster keeps its last rules, because only a
//! declaration can end them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use portolan_model::{Service, ServiceId, ServiceView, Snapshot};
use serde::{Deserialize, Serialize};

/// The part of the component's state that outlives the agent. Later versions read its JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Memory {
    /// All services of the Swarm, and the others that have rules.
    services: BTreeMap<ServiceId, Arc<Service>>,
    /// The pairs of a rule's owner and a name that has matched before. They suppress the warning for jobs that run rarely.
    pub(crate) matched: BTreeSet<(String, String)>,
}

impl Memory {
    /// Adds a declaration, unless a later one is known.
    fn learn(&mut self, service: &Service) {
        if self.services.get(&service.id).is_none_or(|it| it.version() < service.version()) {
            let mut service = service.for_rules();
            if service.removed {
                service.docker_vips.clear();
            }
            self.services.insert(service.id.clone(), Arc::new(service));
        }
    }

    /// Follows the cluster. `used` are the services of this node's sandboxes, which are never forgotten.
    pub(crate) fn update(
        &mut self,
        snapshot: &Snapshot,
        used: &BTreeSet<&ServiceId>,
        knows_sandboxes: bool,
    ) {
        // An agent that has not heard from its engine cannot tell what is used.
        if !knows_sandboxes && used.is_empty() {
            return;
        }
        let mut has_manager = false;
        for view in snapshot.services.values().chain(snapshot.unserved_services.values()) {
            let (service, known) = (&view.service, self.services.get(&view.service.id));
            if known.is_none() && !service.is_of_swarm() && !service.has_rules() {
                continue;
            }
            has_manager |= is_stated(snapshot, view) && service.is_of_swarm();
            // This node may have missed the removal of a stack file's service. Existing filters still have its rules.
            let is_taken_over = snapshot.synced && service.is_of_labels();
            if (is_taken_over || overrules_later(snapshot, view))
                && known.is_some_and(|it| it.version() > service.version() && !it.removed)
            {
                self.services.remove(&service.id);
            }
            self.learn(snapshot.declaration(&service.id).map_or(service, |it| &it.service));
        }
        for removed in snapshot.removed_services.values() {
            if self.services.contains_key(&removed.id)
                || removed.is_of_swarm() && used.contains(&removed.id)
            {
                self.learn(removed);
            }
        }
        self.services.retain(|id, it| {
            used.contains(id)
                || !it.removed
                    && if it.is_of_swarm() {
                        !has_manager || snapshot.declaration(id).is_some()
                    } else {
                        it.has_rules()
                    }
        });
    }

    /// Returns the snapshot with the remembered services that it lacks, or has only in an earlier version.
    pub(crate) fn complete(&self, snapshot: &Snapshot) -> Snapshot {
        let mut all = snapshot.clone();
        for (id, service) in &self.services {
            if snapshot.declaration(id).is_none_or(|it| it.service.version() < service.version()) {
                all.unserved_services.insert(
                    id.clone(),
                    ServiceView::unserved(Arc::clone(service), BTreeSet::new()),
                );
            }
        }
        all
    }

    /// Returns false if this node has seen the services of its Swarm, and none had rules.
    pub(crate) fn expects_rules(&self) -> bool {
        self.services.is_empty() || self.services.values().any(|it| it.has_rules())
    }
}

/// Returns true if a present node declares a service for its Swarm or its operator. Any other record may be an old copy.
pub(crate) fn is_stated(snapshot: &Snapshot, view: &ServiceView) -> bool {
    snapshot.synced
        && !view.service.is_of_labels()
        && snapshot.responsible(&view.declared_by).is_some()
}

/// Returns true if this declaration replaces a remembered one with a higher version, as in a cluster that was set up anew.
/// That of a manager never does, because the manager may only lag behind.
pub(crate) fn overrules_later(snapshot: &Snapshot, view: &ServiceView) -> bool {
    is_stated(snapshot, view) && !view.service.is_of_swarm()
}
