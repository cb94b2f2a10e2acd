//! The frontends that this node has to serve, updated from one snapshot to the next. Only the frontends of changed
//! services are computed again, because a cluster may have thousands of services.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use imbl::ordmap::DiffItem;
use portolan_firewall::{Clients, Firewall, Verdict};
use portolan_model::{Directory, Protocol, ServiceId, Snapshot};

use crate::{
    AllowLists, Allowed, Frontend, FrontendAddress, FrontendSpec, Frontends, Hold, HoldSettings,
    Policy,
    allowed::SharedSets,
    callers, desired,
    waits::{Moment, Presence, Waits},
};

/// The frontends of the last snapshot, by service. Unchanged frontends keep their [`Arc`]s.
#[derive(Debug, Default)]
pub(crate) struct DesiredCache {
    last: Option<Arc<Snapshot>>,
    services: BTreeMap<ServiceId, Vec<Arc<FrontendSpec>>>,
    all: Frontends,
    /// The clients of the services that have an `allow` option.
    allowed: BTreeMap<ServiceId, Arc<Allowed>>,
    shared_sets: SharedSets,
    /// The services for which [`callers::has_callers`] is true.
    with_callers: BTreeSet<ServiceId>,
    /// The services whose clients have to wait.
    waits: BTreeMap<ServiceId, Waits>,
    presences: BTreeMap<ServiceId, Presence>,
    holds: HoldSettings,
    /// See [`crate::EnginePorts::local_services`].
    local_services: BTreeMap<ServiceId, BTreeSet<IpAddr>>,
    /// The frontends of the last agent, until a synced snapshot has been applied.
    inherited: Frontends,
    firewall: Arc<Firewall>,
    /// The ports whose packets pass Docker's chain `DOCKER-USER` on their way to the relay.
    via_docker_user: BTreeSet<(Protocol, u16)>,
}

impl DesiredCache {
    /// Sets the rules of the node's firewall. They apply from the next snapshot on.
    pub(crate) fn set_firewall(
        &mut self,
        firewall: Arc<Firewall>,
        via_docker_user: BTreeSet<(Protocol, u16)>,
    ) {
        self.firewall = firewall;
        self.via_docker_user = via_docker_user;
        self.shared_sets.forget_intersections();
        self.last = None;
    }

    pub(crate) fn set_allow_lists(&mut self, lists: AllowLists) {
        self.shared_sets.set_lists(lists);
        self.last = None;
    }

    pub(crate) const fn allow_lists(&self) -> &AllowLists {
        self.shared_sets.lists()
    }

    pub(crate) fn allowed(&self, service: &ServiceId) -> Option<&Arc<Allowed>> {
        self.allowed.get(service)
    }

    /// Removes the clients that are not in `mask` from a policy.
    pub(crate) fn limit(&mut self, policy: &mut Policy, mask: &Clients) {
        policy.allow = policy.allow.and(mask);
        for shared in &mut policy.allow_shared {
            *shared = self.shared_sets.intersection(shared, mask);
        }
    }

    pub(crate) fn set_holds(&mut self, holds: HoldSettings) {
        self.holds = holds;
        self.last = None;
    }

    pub(crate) fn set_local_services(&mut self, services: BTreeMap<ServiceId, BTreeSet<IpAddr>>) {
        if self.local_services != services {
            self.local_services = services;
            self.last = None;
        }
    }

    /// Continues the holds of the last agent's frontends.
    pub(crate) fn inherit(&mut self, frontends: Frontends) {
        self.inherited = frontends;
    }

    /// Returns the node's firewall.
    pub(crate) const fn firewall(&self) -> &Arc<Firewall> {
        &self.firewall
    }

    /// Returns true if packets to a frontend pass `DOCKER-USER` on their way to the relay.
    pub(crate) fn is_via_docker_user(&self, frontend: &Frontend) -> bool {
        self.via_docker_user.contains(&(frontend.protocol, frontend.port))
    }

    /// Returns the frontends of the last snapshot: the same as [`crate::frontends`], limited to the clients that the
    /// firewall lets reach the relay.
    pub(crate) const fn frontends(&self) -> &Frontends {
        &self.all
    }

    /// Returns true if the time of some waiting clients is over, so that the snapshot has to be applied again.
    pub(crate) fn has_expired_wait(&self) -> bool {
        let next_end_ms = self.waits.values().filter_map(|waits| waits.next_end_ms).min();
        next_end_ms.is_some_and(|end| end <= (self.holds.now_ms)())
    }

    /// Applies a new snapshot.
    pub(crate) fn update(&mut self, snapshot: &Arc<Snapshot>) {
        let mut changed = match self.last.replace(Arc::clone(snapshot)) {
            Some(before)
                if self.inherited.is_empty()
                    && before.me == snapshot.me
                    && before.networks == snapshot.networks
                    && before.has_zones_of(snapshot) =>
            {
                changed(&before, snapshot)
            }
            _ => {
                let known = self.services.keys().chain(self.presences.keys());
                known.chain(snapshot.services.keys()).cloned().collect()
            }
        };
        let (mut replaced, mut others, directory) = (Vec::new(), false, OnceCell::new());
        // Any task may be a new caller.
        changed.extend(self.with_callers.iter().cloned());
        changed.extend(self.waits.keys().cloned());
        for service in changed {
            if snapshot
                .services
                .get(&service)
                .is_some_and(|view| callers::has_callers(snapshot, view))
            {
                self.with_callers.insert(service.clone());
            } else {
                self.with_callers.remove(&service);
            }
            let before = self.services.remove(&service).unwrap_or_default();
            let after = self.build((snapshot, &directory), &service, &before);
            let pairs = before.iter().zip(&after);
            others |=
                before.len() != after.len() || pairs.clone().any(|(a, b)| a.frontend != b.frontend);
            replaced.extend(pairs.map(|(a, b)| (Arc::clone(a), Arc::clone(b))));
            if !after.is_empty() {
                self.services.insert(service, after);
            }
        }
        if snapshot.synced {
            self.inherited.clear();
        }
        if others {
            let specs = self.services.values().flatten();
            let all = specs.map(|spec| (spec.frontend.clone(), Arc::clone(spec)));
            self.all = all.collect();
        } else {
            for (old, new) in replaced {
                // Two services may declare the same frontend. Only one of them gets it.
                let known = self.all.get(&new.frontend);
                if known.is_some_and(|known| Arc::ptr_eq(known, &old)) {
                    self.all.insert(new.frontend.clone(), new);
                }
            }
        }
    }

    /// Computes the frontends of a service. Unchanged ones keep their [`Arc`]s.
    fn build(
        &mut self,
        (snapshot, directory): (&Snapshot, &OnceCell<Directory>),
        service: &ServiceId,
        before: &[Arc<FrontendSpec>],
    ) -> Vec<Arc<FrontendSpec>> {
        let before: BTreeMap<&Frontend, &Arc<FrontendSpec>> =
            before.iter().map(|spec| (&spec.frontend, spec)).collect();
        let earlier = &self.waits.remove(service).unwrap_or_default();
        let earlier_presence = self.presences.remove(service);
        let Some(view) = snapshot.services.get(service) else {
            self.allowed.remove(service);
            return Vec::new();
        };
        let allowed = self.shared_sets.allowed(&view.service).map(Arc::new);
        match &allowed {
            Some(allowed) => self.allowed.insert(service.clone(), Arc::clone(allowed)),
            None => self.allowed.remove(service),
        };

        let now_ms = (self.holds.now_ms)();
        let presence = Presence::after(
            earlier_presence,
            desired::hold_of_calls(snapshot, view, self.holds),
            now_ms,
        );
        self.presences.extend(presence.map(|presence| (service.clone(), presence)));

        let moment = Moment { snapshot, view, earlier, presence, now_ms };
        let mut waits = Waits::default();
        let local_bridges = self.local_services.get(service).cloned();
        let specs =
            desired::of_service(snapshot, view, directory, self.holds, local_bridges.as_ref());
        let specs = specs.map(|mut spec| {
            if let Some(verdict) = verdict(&self.firewall, &spec.frontend) {
                if let Some(allowed) = &allowed {
                    spec.policy.allow.clone_from(&allowed.own);
                    spec.policy.allow_shared.clone_from(&allowed.shared);
                }
                let more = self.is_via_docker_user(&spec.frontend) && verdict.relay_can_ask;
                let clients = if more {
                    verdict.relayed.or(&verdict.by_docker_user)
                } else {
                    verdict.relayed.clone()
                };
                self.limit(&mut spec.policy, &clients);
            }
            let known = before.get(&spec.frontend).copied();
            // An incomplete snapshot may have interrupted the hold, so the last agent's frontend counts until the first synced one.
            let lacks_task = matches!(spec.policy.hold, Hold::Until(_));
            let was_held = |old: &&Arc<FrontendSpec>| old.policy.hold != Hold::Off;
            let inherited = self.inherited.get(&spec.frontend).filter(|old| {
                let is_followed = known.as_ref().is_some_and(was_held);
                lacks_task && !is_followed && was_held(old) && old.service == spec.service
            });
            waits.follow(&mut spec, inherited.or(known).map(Arc::as_ref), moment);
            let same = known.filter(|known| ***known == spec);
            same.map_or_else(|| Arc::new(spec), Arc::clone)
        });
        let specs = specs.collect();
        if waits.next_end_ms.is_some() {
            self.waits.insert(service.clone(), waits);
        }
        specs
    }
}

/// Returns the clients that the firewall lets reach a frontend, or `None` for a VIP, which clients outside cannot
/// reach.
pub(crate) fn verdict(firewall: &Firewall, frontend: &Frontend) -> Option<Arc<Verdict>> {
    let outside = !matches!(frontend.address, FrontendAddress::Vip(..));
    outside.then(|| firewall.verdict(frontend.protocol, frontend.port))
}

/// Returns the services whose frontends may differ between two snapshots. The snapshots must have the same networks and zones.
fn changed(before: &Snapshot, after: &Snapshot) -> BTreeSet<ServiceId> {
    let services = before.services.diff(&after.services);
    let services = services.filter_map(|item| match item {
        // The service's list of tasks is irrelevant here: changes of tasks are handled below.
        DiffItem::Update { old, new }
            if old.1.service == new.1.service
                && old.1.ports == new.1.ports
                && old.1.links == new.1.links =>
        {
            None
        }
        DiffItem::Add(id, _) | DiffItem::Remove(id, _) | DiffItem::Update { new: (id, _), .. } => {
            Some(id.clone())
        }
    });
    let tasks = before.tasks.diff(&after.tasks);
    let tasks = tasks.flat_map(|item| match item {
        DiffItem::Add(_, task) | DiffItem::Remove(_, task) => [Some(task), None],
        DiffItem::Update { old, new } => [Some(old.1), Some(new.1)],
    });
    // A container's labels may list its callers.
    let containers = before.containers.diff(&after.containers).map(|item| match item {
        DiffItem::Add(at, _) | DiffItem::Remove(at, _) | DiffItem::Update { new: (at, _), .. } => {
            after.tasks.get(&at.0)
        }
    });
    let of_tasks = tasks.chain(containers).filter_map(|task| task?.task.service.clone());
    let mut all: BTreeSet<ServiceId> = services.chain(of_tasks).collect();
    let primaries = all.iter().filter_map(|id| after.services.get(id)?.links.primary.as_ref());
    all.extend(primaries.map(|it| it.id.clone()).collect::<Vec<_>>());
    all
}
