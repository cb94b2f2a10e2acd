//! The services of a Docker engine as declarations of this node. They follow the engine's latest state.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use portolan_docker::{
    DesiredService, DesiredState, EngineState, Origin, is_of_swarm, is_same_state, next_state,
};
use portolan_model::{EndpointMode, NodeId, Record, Service, ServiceId, claims::Taken};

use super::{
    Node, Refused,
    changes::Pass,
    claim::swarm_gives_vip,
    declare::{DeclareError, ports, vip},
    hold::Succession,
    state::service_key,
};

/// The maximum number of containers that a message names.
const NAMED: usize = 3;

/// A problem with something that Docker declares, worded for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The service with the problem. `None` means the engine, or an object without a service.
    pub service: Option<ServiceId>,
    /// The object of Docker, such as `container web`, unless the text names it.
    pub subject: Option<String>,
    /// The problem and its remedy.
    pub text: String,
}

/// What the node remembers of its last pass over the engine's state.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineMemory {
    /// The parts of that state that this node cannot provide.
    pub(crate) refusals: Vec<Finding>,
    /// Those that it cannot provide because it is a restricted worker.
    pub(crate) refused_labels: Vec<Refused>,
    /// The names of Nomad's services that this node uses without their namespaces, by their full names.
    pub(crate) short_names: BTreeMap<ServiceId, ServiceId>,
    /// The services of labels whose last containers have ended.
    pub(crate) successions: BTreeMap<ServiceId, Succession>,
    /// The services that wait for no successor, because another service wants their port.
    pub(crate) superseded: BTreeSet<ServiceId>,
    /// The ids of the engine's services.
    pub(crate) wanted_ids: BTreeSet<ServiceId>,
    /// The state whose services were last declared, or `None` if some were renamed.
    declared: Option<Arc<EngineState>>,
    /// The services of the Swarm that could not be declared.
    failed: Vec<Service>,
    /// Those, and the services that are left to Docker anyway.
    unserved: Arc<Vec<Service>>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(subject) = &self.subject {
            write!(f, "{subject}: ")?;
        }
        f.write_str(&self.text)
    }
}

impl Node {
    /// Stores the latest state of this node's engine. Every refresh applies it again, because other
    /// changes matter too: a worker may know a container before it knows its service.
    pub(crate) fn set_docker(&mut self, known: Arc<EngineState>) {
        self.state.images.learn(&known.observed.containers);
        self.docker = Some(known);
    }

    /// Returns the last state of this node's engine.
    pub const fn docker(&self) -> Option<&Arc<EngineState>> {
        self.docker.as_ref()
    }

    /// Returns the problems of Docker's declarations: those that were found while reading them, and
    /// those that keep this node from applying them.
    pub fn docker_findings(&self) -> impl Iterator<Item = Finding> + '_ {
        let known = self.docker.iter();
        let said = known.flat_map(|known| &known.wanted.diagnostics);
        let said = said.map(|finding| Finding {
            service: finding
                .service
                .as_ref()
                .map(|id| self.engine_memory.short_names.get(id).unwrap_or(id).clone()),
            subject: Some(finding.diagnostic.source.clone()),
            text: finding.diagnostic.without_source(),
        });
        said.chain(self.engine_memory.refusals.iter().cloned())
    }

    /// Updates declarations and tasks to the engine's latest state. Until the engine has reported
    /// and the cluster is known, the remembered state stays.
    pub(crate) fn follow_docker(&mut self, now_ms: u64) {
        let Some(known) = self.docker.clone().filter(|_| self.membership.is_complete) else {
            return;
        };
        let wanted = self.with_short_names(&known.wanted);
        let unchanged = matches!(wanted, Cow::Borrowed(_)).then_some(&known);
        let wanted = &*wanted;
        self.engine_memory.refusals.clear();
        if self.snapshot.is_restricted_worker() {
            self.refuse_labels(wanted);
        } else {
            let swarm = known.observed.engine.swarm.as_ref();
            let swarm = swarm.map(|swarm| swarm.node_id.as_str());
            self.declare_networks(wanted, swarm, now_ms);
            self.declare_services(wanted, unchanged, swarm, now_ms);
            self.withdraw_networks(wanted, swarm, now_ms);
        }
        self.rebuild(now_ms);
        self.follow_containers(wanted);
        self.compare_labels(wanted);
    }

    /// Declares the engine's services, and withdraws the others. `source` is the state that `wanted` came from, or
    /// `None` if services were renamed.
    fn declare_services(
        &mut self,
        wanted: &DesiredState,
        source: Option<&Arc<EngineState>>,
        swarm: Option<&str>,
        now_ms: u64,
    ) {
        let mut changed = self.take_changes(Pass::Engine);
        let last = std::mem::replace(&mut self.engine_memory.declared, source.cloned());
        let last = last.filter(|_| !self.cursors.visits_all);
        let has_news = !last.as_ref().zip(source).is_some_and(|(last, now)| Arc::ptr_eq(last, now));
        if has_news {
            let ids = wanted.services.iter().map(|wanted| wanted.service.id.clone());
            let before = std::mem::replace(&mut self.engine_memory.wanted_ids, ids.collect());
            changed.extend(before.difference(&self.engine_memory.wanted_ids).cloned());
            changed.extend(new_services(last.as_deref(), wanted, swarm).cloned());
        }
        let present: Vec<&DesiredService> =
            wanted.services.iter().filter(|wanted| changed.contains(&wanted.service.id)).collect();

        self.note_superseded(&present, &changed);
        let mut taken = Taken::new(&self.snapshot);
        let mut failed = Vec::new();
        for service in present {
            let id = &service.service.id;
            // A refusal must be reported on every pass, and its cause may end with any change.
            if self.yields(service, wanted) {
                self.state.docker.services.remove(id);
                self.revisit(Pass::Engine, id.clone());
                continue;
            }
            let declared = self.declare_service(service, &mut taken);
            if declared.is_err() {
                self.revisit(Pass::Engine, id.clone());
                // Docker runs the tasks of a Swarm's service nevertheless.
                let is_of_swarm = service.origin == Origin::Swarm;
                failed.extend(is_of_swarm.then(|| service.service.left_to_docker()));
            }
            self.note(declared, Some(id));

            let by = declarer(service.origin, swarm);
            if self.state.docker.services.get(id) != Some(&by) {
                self.state.docker.services.insert(id.clone(), by);
            }
        }

        if has_news || failed != self.engine_memory.failed {
            let all = wanted.unserved.iter().chain(&failed).cloned().map(shortened);
            self.engine_memory.unserved = Arc::new(all.collect());
            self.engine_memory.failed = failed;
        }
        if !is_nameless(swarm) {
            self.state.unserved = Arc::clone(&self.engine_memory.unserved);
        }
        self.forget_successions();
        self.withdraw_services(changed, wanted, swarm, now_ms);
    }

    pub(crate) fn note(&mut self, declared: Result<(), DeclareError>, service: Option<&ServiceId>) {
        if let Err(error) = declared {
            self.engine_memory.refusals.push(Finding {
                service: service.cloned(),
                subject: error.subject(),
                text: error.without_subject(),
            });
        }
    }

    /// Returns true if labels describe a service that an operator or the Swarm declares. That
    /// declaration counts, and the labelled containers are reported.
    pub(crate) fn yields(&mut self, wanted: &DesiredService, all: &DesiredState) -> bool {
        let id = &wanted.service.id;
        let Some(view) = self.snapshot.services.get(id) else {
            return false;
        };
        if wanted.origin == Origin::Swarm || view.service.is_of_labels() {
            return false;
        }
        // [`Self::follow_containers`] reports containers that claim to be the Swarm's.
        if !view.service.is_of_swarm() {
            let name = &view.service.name;
            let tasks = all.tasks.iter().filter(|t| t.service.as_ref() == Some(id));
            let containers: Vec<&str> = tasks.map(|t| t.name.as_str()).take(NAMED).collect();
            let text = format!(
                "a stack file declares it, so only the labels portolan.service, .slot, .weight and .enable \
                 of container {} apply; change the file, or run `portolan rm {name}` to use all labels again",
                containers.join(", ")
            );
            self.engine_memory.refusals.push(Finding {
                service: Some(id.clone()),
                subject: None,
                text,
            });
        }
        true
    }

    fn declare_service(
        &mut self,
        wanted: &DesiredService,
        taken: &mut Taken,
    ) -> Result<(), DeclareError> {
        let snapshot = Arc::clone(&self.snapshot);
        let (id, asked) = (&wanted.service.id, wanted.service.spec_version);
        let view = snapshot.services.get(id);
        let present = view.map(|view| &view.service);
        let removed = snapshot.removed_services.get(id);
        let of_new_swarm = present.or(removed).is_some_and(|known| {
            let known = (known.spec_version, known.created_ms);
            let others = view.is_some_and(|view| self.others_declare(&view.declared_by));
            !others && is_of_new_swarm(known, (asked, wanted.service.created_ms))
        });
        let version = version(
            asked,
            present.map(|service| service.spec_version),
            removed.map(|service| service.spec_version),
            wanted.origin,
        );
        // The container of a later declaration may have ended.
        let is_deciding = || wanted.origin == Origin::Engine && self.has_deciding_labels(id);
        let version = version.or_else(|| Some(present.filter(|_| is_deciding())?.spec_version));
        let Some(version) = version.or(of_new_swarm.then_some(asked)) else {
            return Ok(());
        };
        let mut service = Service {
            created_ms: present
                .filter(|_| !of_new_swarm)
                .map_or(wanted.service.created_ms, |present| {
                    present.created_ms.min(wanted.service.created_ms)
                }),
            spec_version: version,
            // The turn takes precedence over the version. An even step does not change who owns the
            // declaration.
            turn: turn(present.or(removed).map(AsRef::as_ref), wanted.origin)
                + if of_new_swarm { 2 } else { 0 },
            ports: ports(taken, present.map(AsRef::as_ref), &wanted.service)?,
            ..wanted.service.clone()
        };
        for place in &mut service.networks {
            let swarms = swarm_gives_vip(&snapshot, &wanted.service, &place.name);
            if place.vip.is_none() && !swarms && service.endpoint_mode == EndpointMode::Vip {
                let before = present.or(removed).map(AsRef::as_ref);
                // If the network is not declared yet, the service gets its VIP later.
                place.vip = vip(&snapshot, taken, before, &wanted.service, place).unwrap_or(None);
                if place.vip.is_none() {
                    self.revisit(Pass::Engine, id.clone());
                }
            }
        }
        if let Some(present) = present
            && **present != service
            && present.spec_version == version
        {
            if self.another_decides(wanted.origin, view.map(|view| &view.declared_by)) {
                service = (**present).clone();
            } else if is_same_state(version, asked) {
                service.spec_version += 1;
            } else {
                service.spec_version = next_state(version);
            }
        }
        Record::Service(service.clone()).encode()?;
        if present.is_none_or(|present| **present != service) {
            taken.replace(view, &service);
        }
        self.declare_here(&service_key(id));
        self.store_service(service);
        Ok(())
    }

    /// Returns true if another manager decides about a declaration. During an upgrade, managers may translate the same
    /// state of Docker differently. They would overrule one another for ever.
    pub(crate) fn another_decides(
        &self,
        of: Origin,
        declared_by: Option<&BTreeSet<NodeId>>,
    ) -> bool {
        let first = declared_by.and_then(|by| self.snapshot.responsible(by));
        of == Origin::Swarm && first.is_some_and(|first| first != self.identity.id)
    }

    pub(crate) fn others_declare(&self, declared_by: &BTreeSet<NodeId>) -> bool {
        declared_by
            .iter()
            .any(|node| *node != self.identity.id && !self.snapshot.away.contains_key(node))
    }

    /// Removes the services that this engine declared and does not declare any more. A service that
    /// its Swarm has dropped goes at once. A service declared by labels goes when it has no tasks
    /// left, and expects none. If the node has left the Swarm of a service, it leaves the declaration to other nodes.
    fn withdraw_services(
        &mut self,
        changed: BTreeSet<ServiceId>,
        wanted: &DesiredState,
        swarm: Option<&str>,
        now_ms: u64,
    ) {
        let snapshot = Arc::clone(&self.snapshot);
        for id in changed {
            let by = self.state.docker.services.get(&id).cloned();
            let Some(by) = by.filter(|_| !self.engine_memory.wanted_ids.contains(&id)) else {
                continue;
            };
            // Its end may only be a matter of time.
            self.revisit(Pass::Engine, id.clone());

            let view = snapshot.services.get(&id);
            // An operator may have taken over a service that labels declared.
            let view = view.filter(|view| by.is_some() || view.service.is_of_labels());
            let Some(view) = view else {
                self.state.docker.services.remove(&id);
                continue;
            };
            let over = match &by {
                Some(by) if Some(by.as_str()) == swarm => wanted.knows_swarm,
                Some(_) if is_nameless(swarm) => false,
                Some(_) => {
                    self.state.docker.services.remove(&id);
                    self.leave_to_others(service_key(&id), by);
                    continue;
                }
                None => self.is_abandoned(view, now_ms),
            };
            if over {
                self.state.docker.services.remove(&id);
                self.remove_service(&view.service, now_ms);
            }
        }
        self.drop_tasks_of_removed();
    }
}

/// Returns the services that an engine wants and did not want like this in its last state.
fn new_services<'a>(
    last: Option<&'a EngineState>,
    wanted: &'a DesiredState,
    swarm: Option<&str>,
) -> impl Iterator<Item = &'a ServiceId> {
    // The engine's id in its Swarm is stored with each of them.
    let last = last.filter(|last| {
        last.observed.engine.swarm.as_ref().map(|swarm| swarm.node_id.as_str()) == swarm
    });
    let known = last.into_iter().flat_map(|last| &last.wanted.services);
    let known: BTreeMap<_, _> = known.map(|service| (&service.service.id, service)).collect();

    let is_new = move |service: &&DesiredService| known.get(&service.service.id) != Some(service);
    wanted.services.iter().filter(is_new).map(|service| &service.service.id)
}

/// Drops allowed clients, ports and then virtual addresses of an unserved service until it fits into a record.
fn shortened(mut service: Service) -> Service {
    while Record::Unserved(service.clone()).encode().is_err()
        && (service.allow.len() > 1 && service.allow.pop().is_some()
            || service.allow_lists.len() > 1 && service.allow_lists.pop().is_some()
            || service.docker_ports.pop().is_some()
            || service.docker_vips.pop().is_some())
    {}
    service
}

/// Returns the [`Service::turn`] of a declaration by Docker. Labels take over a service that an
/// operator has removed.
fn turn(known: Option<&Service>, origin: Origin) -> u32 {
    let turn = known.map_or(0, |service| service.turn);
    match origin {
        Origin::Swarm => portolan_model::ServiceOrigin::Swarm.next_turn(turn),
        Origin::Engine => portolan_model::ServiceOrigin::Labels.next_turn(turn),
    }
}

/// Returns the declarer: this node's identity in the Swarm, or `None` for the engine alone.
pub(crate) fn declarer(origin: Origin, swarm: Option<&str>) -> Option<String> {
    match origin {
        Origin::Swarm => swarm.map(str::to_owned),
        Origin::Engine => None,
    }
}

/// Returns true if the engine is in a Swarm but does not report its identity there, as before it is
/// unlocked. The identity may be the same as before.
pub(crate) fn is_nameless(swarm: Option<&str>) -> bool {
    swarm.is_some_and(str::is_empty)
}

/// Returns true if the requested object belongs to another Swarm than the known object of the same
/// name. Each pair is the version and the time of creation. Versions rise within a Swarm, so a
/// lower version with a later creation means another Swarm.
pub(crate) fn is_of_new_swarm(known: (u64, u64), asked: (u64, u64)) -> bool {
    is_of_swarm(known.0) && is_of_swarm(asked.0) && asked.0 < known.0 && asked.1 > known.1
}

/// Returns the version for a declaration that is requested in version `asked`. Returns `None` if
/// the known declaration is later, or if its removal stands.
pub(crate) fn version(
    asked: u64,
    present: Option<u64>,
    removed: Option<u64>,
    origin: Origin,
) -> Option<u64> {
    match (present, removed) {
        (Some(present), _) if is_same_state(present, asked) => Some(present),
        (Some(present), _) => (present < asked).then_some(asked),
        (None, Some(removed)) if removed < asked => Some(asked),
        // The removal of a Swarm's object stands: the object gets a later version before it comes
        // back, and all managers report the same. A declaration by labels comes back, because its
        // node may have been away and counted as gone.
        (None, Some(removed)) => {
            (origin == Origin::Engine && !is_of_swarm(removed)).then_some(removed + 1)
        }
        (None, None) => Some(asked),
    }
}
