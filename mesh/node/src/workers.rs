//! The node's part in a cluster that restricts its workers. The catalog decides what counts. This module keeps an honest worker
//! from publishing what would not, and says so.

use std::{collections::BTreeSet, sync::Arc};

use portolan_api::Removed;
use portolan_docker::{DesiredState, Origin, is_of_swarm};
use portolan_model::{
    Exposure, NetworkName, NodeId, Roles, Service, ServiceId, Snapshot, Verdicts,
};

use super::{
    Node,
    declare::DeclareError,
    state::{LocalTask, network_key, service_key, service_of_key},
};

/// The time for which a node counts as new after it has met its cluster, in milliseconds.
const NEW_MS: u64 = 60_000;
/// The time for which a worker reports that the signers have gone back to an earlier declaration, in milliseconds.
const ROLLBACK_MS: u64 = 24 * 3_600_000;
/// The most lost claims that a signer publishes.
const MAX_OVERRULED: usize = 1000;

/// Whether a node's state comes from its cluster. See [`portolan_model::Catalog::set_roles`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tenure {
    /// The node has never had company. A signer that has lost its state waits for most workers.
    Alone,
    /// The node has met its cluster at this time, in Unix milliseconds.
    Since(u64),
    Established,
}

/// Something that a restricted worker was asked for, and does not publish.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refused {
    /// The object, such as `service web`.
    pub subject: String,
    /// The name of the service that it concerns.
    pub service: Option<String>,
    /// The reason.
    pub reason: String,
    /// The remedy.
    pub remedy: String,
}

impl Node {
    /// Sets the roles of the members.
    pub fn set_roles(&mut self, roles: &Arc<Roles>) {
        self.roles = Arc::clone(roles);
    }

    /// Passes the roles and the verdicts to the catalog.
    pub(crate) fn follow_roles(&mut self, now_ms: u64) {
        let (roles, has_company) = (&self.roles, self.snapshot.nodes.len() > 1);
        let is_signer = roles.is_signer(self.identity.id);
        // Only a repair makes a signer of a node that has started without an identity in a restricted cluster.
        let has_own_state = self.state.cluster.is_some() && !self.state.is_recovering;
        let has_met =
            has_company && (!self.snapshot.is_recovering || self.snapshot.has_most_workers());
        self.tenure = match self.tenure {
            _ if is_signer && has_own_state => Tenure::Established,
            _ if (is_signer || has_company) && !roles.is_restricted() => Tenure::Established,
            Tenure::Alone if has_met => Tenure::Since(now_ms),
            Tenure::Since(since) if now_ms.abs_diff(since) >= NEW_MS => Tenure::Established,
            tenure => tenure,
        };
        self.state.is_recovering = is_signer && self.tenure != Tenure::Established;
        if roles.restriction != Some(self.state.verdicts.restriction) {
            self.state.verdicts = Verdicts::default();
        }
        self.catalog.set_roles(roles, self.tenure != Tenure::Established);
        self.catalog.set_verdicts(&self.state.verdicts);
    }

    /// On a signer, publishes the claims that have lost here.
    pub(crate) fn overrule_claims(&mut self) {
        if self.membership.is_complete {
            let lost =
                self.snapshot.lost_claims.iter().filter(|_| self.roles.is_signer(self.identity.id));
            self.state.overruled = lost.take(MAX_OVERRULED).copied().collect();
        }
    }

    /// Fails on a restricted worker.
    pub(crate) fn needs_signer(&self, action: &str) -> Result<(), DeclareError> {
        self.snapshot.needs_signer(action).map_err(DeclareError::NeedsManager)
    }

    /// Returns why this node may not run a task of a service. `is_container` is true if Docker reports the task.
    pub(crate) fn bars_task(&self, service: &Service, is_container: bool) -> Option<Refused> {
        let roles = &self.snapshot.roles;
        let is_barred = !roles.trusts(self.identity.id)
            && is_foreign_task(roles, self.identity.id, service, is_container);
        is_barred.then(|| Refused {
            subject: format!("service {}", service.name),
            service: Some(service.name.clone()),
            reason: Roles::reason(&format!(
                "a task of service {} that the Swarm has not started",
                service.name
            )),
            remedy: format!("let the Swarm run it, or {}", roles.remedy()),
        })
    }

    /// Does the same for a task that exists.
    pub(crate) fn why_barred(&self, task: &LocalTask) -> Option<Refused> {
        let service = task.service.as_ref().filter(|_| self.snapshot.is_restricted_worker())?;
        let known = self.snapshot.services.get(service).map(|view| &*view.service);
        self.bars_task(
            known.or_else(|| self.state.services.get(service).map(Arc::as_ref))?,
            task.docker.is_some(),
        )
    }

    /// Notes the declarations of a restricted worker's engine that the cluster lacks.
    pub(crate) fn refuse_labels(&mut self, wanted: &DesiredState) {
        let snapshot = Arc::clone(&self.snapshot);
        let mut refused = Vec::new();
        for labelled in wanted
            .services
            .iter()
            .filter(|it| it.origin == Origin::Engine && !is_local(&it.service))
        {
            let (id, exposure) = (&labelled.service.id, Exposure::of(&labelled.service));
            let differs = self.deciding_exposure(id).is_some_and(|it| it != exposure);
            if !self.yields(labelled, wanted) && (differs || !snapshot.services.contains_key(id)) {
                let tasks = wanted.tasks.iter().filter(|task| task.service.as_ref() == Some(id));
                let action = format!("declaring service {} by its labels", labelled.service.name);
                refused
                    .extend(tasks.map(|task| (format!("container {}", task.name), action.clone())));
            }
        }
        let own =
            wanted.networks.iter().filter(|it| it.origin == Origin::Engine).map(|it| &it.name);
        let missing =
            own.chain(&wanted.labelled_networks).filter(|it| !snapshot.networks.contains_key(*it));
        refused.extend(missing.map(|name| (format!("network {name}"), "declaring it".to_owned())));
        let refusal = |(subject, action): (String, String)| Refused {
            subject,
            service: None,
            reason: Roles::reason(&action),
            remedy: snapshot.roles.remedy(),
        };
        self.engine_memory.refused_labels = refused.into_iter().map(refusal).collect();
    }

    /// Notes if a restricted worker's copy of an operator's service is about to be replaced by an earlier declaration.
    pub(crate) fn note_rollback(&mut self, winner: &Service, now_ms: u64) {
        let copy =
            self.state.services.get(&winner.id).filter(|_| self.snapshot.is_restricted_worker());
        if let Some(copy) =
            copy.filter(|it| it.is_operators() && it.spec_version > winner.spec_version)
            && self.state.repeated.contains_key(&service_key(&copy.id))
        {
            self.rollbacks.insert(copy.id.clone(), (copy.spec_version, now_ms));
        }
        self.rollbacks.retain(|id, (version, since_ms)| {
            now_ms.abs_diff(*since_ms) < ROLLBACK_MS
                && (*id != winner.id || *version > winner.spec_version)
        });
    }

    /// Returns the names of the services of which this restricted worker knows a later state than the signers, each with a description.
    pub fn lost_declarations(&self) -> Vec<(&str, &'static str)> {
        let snapshot = &self.snapshot;
        if !snapshot.is_restricted_worker()
            || snapshot.nodes.keys().all(|it| !snapshot.roles.is_signer(*it))
        {
            return Vec::new();
        }
        let used: BTreeSet<_> =
            self.state.tasks.values().filter_map(|task| task.service.as_ref()).collect();
        let services = used.into_iter().filter_map(|id| Some(&snapshot.services.get(id)?.service));
        let lost = services.filter(|it| it.is_operators()).filter_map(|service| {
            let text = if self.rollbacks.contains_key(&service.id) {
                "the signers reverted to an earlier declaration of it"
            } else if self.catalog.is_known_to_signers(&service.id) {
                return None;
            } else {
                "no signer knows it any more, so only the nodes with its tasks serve it"
            };
            Some((service.name.as_str(), text))
        });
        lost.collect()
    }

    /// Returns all that this node does not publish because it is a restricted worker.
    pub fn refused(&self) -> Vec<Refused> {
        if !self.snapshot.is_restricted_worker() || !self.membership.is_complete {
            return Vec::new();
        }
        let is_local = |id| self.snapshot.services.get(id).is_some_and(|it| is_local(&it.service));
        let tasks =
            self.state.tasks.values().filter(|task| !task.service.as_ref().is_some_and(is_local));
        let tasks = tasks.filter_map(|task| {
            let subject = task.docker.as_ref().map(|it| format!("container {}", it.name));
            let subject = subject.unwrap_or_else(|| format!("task {}", task.id));
            Some(Refused { subject, ..self.why_barred(task)? })
        });
        let declarations = self.void_declarations().map(|(subject, name)| {
            let remedy = format!(
                "{}, or forget it with `portolan rm {name}` here",
                self.snapshot.roles.remedy()
            );
            Refused { subject, service: Some(name), reason: Roles::reason("declaring it"), remedy }
        });
        self.engine_memory.refused_labels.iter().cloned().chain(tasks).chain(declarations).collect()
    }

    /// Returns the operator's declarations on this node that count nowhere, each as its key and its name.
    fn void_declarations(&self) -> impl Iterator<Item = (String, String)> {
        let (state, snapshot) = (&self.state, &self.snapshot);
        let services = state.services.values().filter(|it| {
            it.is_operators() && !it.removed && !snapshot.services.contains_key(&it.id)
        });
        let networks = state.networks.values().filter(|it| {
            let is_dockers =
                is_of_swarm(it.spec_version) || state.docker.networks.contains_key(&it.name);
            !is_dockers && !it.removed && !snapshot.networks.contains_key(&it.name)
        });
        let services = services.map(|it| (service_key(&it.id), it.name.clone()));
        services.chain(networks.map(|it| (network_key(&it.name), it.name.to_string())))
    }

    /// Drops a declaration of a restricted worker that counts nowhere. Returns `None` if there is none with this name.
    pub(crate) fn forget_void(&mut self, name: &str) -> Option<Removed> {
        let named = self.void_declarations().filter(|(_, it)| it == name);
        let keys: BTreeSet<String> = named.map(|(key, _)| key).collect();
        let services =
            self.state.services.values().filter(|it| keys.contains(&service_key(&it.id)));
        let networks = self.state.networks.keys().filter(|it| keys.contains(&network_key(it)));
        let removed = Removed {
            services: services.map(|it| it.name.clone()).collect(),
            networks: networks.map(ToString::to_string).collect(),
        };
        let is_void = |id: &ServiceId| keys.contains(&service_key(id));
        self.state.tasks.retain(|_, task| !task.service.as_ref().is_some_and(is_void));
        for id in keys.iter().filter_map(|key| service_of_key(key)) {
            self.state.services.remove(&id);
        }
        self.state.networks.retain(|name, _| !keys.contains(&network_key(name)));
        (!keys.is_empty()).then_some(removed)
    }

    /// Returns a line for each service, network and task that would stop counting if workers were restricted now.
    pub fn voided_by_restriction(&self) -> Vec<String> {
        let roles = Arc::new(Roles { restriction: Some(0), ..Roles::clone(&self.roles) });
        let mut catalog = self.catalog.clone();
        catalog.set_roles(&roles, false);
        let (now, then) = (&*self.snapshot, catalog.snapshot(true));
        let by = |nodes: &BTreeSet<NodeId>| match nodes.first() {
            Some(node) => format!("worker {} declares it", now.node_name(node)),
            None => "only workers still have its declaration".to_owned(),
        };
        let services =
            now.services.values().filter(|view| !is_local(&view.service)).filter_map(|view| {
                let stays = then
                    .services
                    .get(&view.service.id)
                    .is_some_and(|it| it.service == view.service);
                (!stays)
                    .then(|| format!("service {}: {}", view.service.name, by(&view.declared_by)))
            });
        let networks = now.networks.iter().filter(|(name, _)| **name != NetworkName::ingress());
        let networks = networks.filter_map(|(name, view)| {
            let stays = then.networks.get(name).is_some_and(|it| it.network == view.network);
            (!stays).then(|| format!("network {name}: {}", by(&view.declared_by)))
        });
        services.chain(networks).chain(foreign_tasks(now)).collect()
    }
}

/// Returns true if labels only restrict their own containers. That needs no declaration.
fn is_local(service: &Service) -> bool {
    service.is_of_labels()
        && service.ports.is_empty()
        && service.networks.is_empty()
        && service.floating.is_none()
        && service.canary.is_none()
}

/// Returns true if a worker's task is one that its Swarm cannot know. No other container joins a service of the Swarm.
fn is_foreign_task(roles: &Roles, node: NodeId, service: &Service, is_container: bool) -> bool {
    if service.is_of_swarm() {
        !is_container
    } else {
        roles.workers.get(&node).is_some_and(Option::is_some)
    }
}

/// Returns a line for each task of a worker of the Swarm whose service is none of the Swarm.
fn foreign_tasks(snapshot: &Snapshot) -> impl Iterator<Item = String> {
    snapshot.tasks.values().filter(|view| !snapshot.roles.is_signer(view.node)).filter_map(|view| {
        let service = &snapshot.services.get(view.task.service.as_ref()?)?.service;
        (is_foreign_task(&snapshot.roles, view.node, service, true) && !is_local(service)).then(
            || {
                let (task, node) = (snapshot.task_name(&view.task), snapshot.node_name(&view.node));
                format!("task {task}: it runs on worker {node}, and the Swarm has not started it")
            },
        )
    })
}
