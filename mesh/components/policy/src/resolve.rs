//! Finds the rules of one sandbox: none, these, or unknown.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use ipnetwork::IpNetwork;
use portolan_model::{
    CompiledPolicy, Container, Directory, INGRESS_NETWORK, NetworkContext, Ports, Rules, Scope,
    Service, ServiceView, Snapshot, Workload,
};
use sandboxes::Sandbox;

use crate::{
    kernel::{Contents, FilterOrigin},
    memory::{is_stated, overrules_later},
};

/// A sandbox with its rules.
pub(crate) struct Resolved<'a> {
    pub sandbox: &'a Sandbox,
    pub workload: Workload,
    pub network: NetworkContext,
    pub source: Source,
}

/// The source of the rules of a sandbox's service.
pub(crate) enum Source {
    /// The sandbox has no service.
    None,
    Declared(Arc<Service>),
    /// The cluster lacks the declaration, and this node or the sandbox's filter remembers it.
    Remembered(Arc<Service>),
    Unknown,
}

/// Returns the record of a sandbox with its service, which may be known only from its filter.
pub(crate) fn record(
    snapshot: &Snapshot,
    sandbox: &Sandbox,
    origin: Option<&FilterOrigin>,
) -> Container {
    let mut record = sandbox.record_in(snapshot);
    let stored = origin.and_then(|it| Some(it.service.as_ref()?.id.clone()));
    record.service = record.service.or(stored);
    record
}

impl<'a> Resolved<'a> {
    /// `completed` is `snapshot` with the remembered services. A container with `NET_ADMIN` can forge `origin`, so that
    /// applies only to this sandbox, and its use is reported.
    pub(crate) fn new(
        snapshot: &Snapshot,
        completed: &Snapshot,
        sandbox: &'a Sandbox,
        record: &Container,
        origin: Option<&FilterOrigin>,
    ) -> Self {
        let source = record.service.as_ref().map_or(Source::None, |id| {
            let (declared, known) =
                (snapshot.declaration(id), completed.declaration(id).map(|it| &it.service));
            let is_overruled = declared.is_some_and(|it| overrules_later(snapshot, it));
            let stored = origin
                .and_then(|it| it.service.as_ref())
                .filter(|it| it.id == *id && it.has_rules() && !is_overruled);
            match (
                stored.filter(|it| known.is_none_or(|known| known.version() < it.version())),
                known,
            ) {
                (Some(stored), _) => Source::Remembered(Arc::new(stored.clone())),
                (None, Some(known)) if declared.is_some_and(|it| it.service == *known) => {
                    Source::Declared(Arc::clone(known))
                }
                (None, Some(known)) => Source::Remembered(Arc::clone(known)),
                (None, None) => Source::Unknown,
            }
        });
        let mut own = Cow::Borrowed(completed);
        if let Source::Remembered(service) = &source {
            own.to_mut().unserved_services.insert(
                service.id.clone(),
                ServiceView::unserved(Arc::clone(service), BTreeSet::new()),
            );
        }
        let mut workload = Workload::of(&own, (sandbox.id.clone(), snapshot.me), Some(record));
        let declared = record.service.as_ref().and_then(|id| snapshot.declaration(id));
        if declared.is_none_or(|it| !is_stated(snapshot, it)) && workload.rules.is_none() {
            workload.rules = sandbox.swarm_rules.clone().filter(Rules::restricts);
        }
        Self { network: sandbox.network.completed(&own, &workload), sandbox, workload, source }
    }

    /// Returns true if the sandbox's service is unknown and would decide. Outside a Swarm, its own labels come first.
    pub(crate) fn is_unknown(&self) -> bool {
        matches!(self.source, Source::Unknown) && !self.has_own_rules()
    }

    pub(crate) fn has_own_rules(&self) -> bool {
        self.sandbox.record.as_ref().is_some_and(|it| it.rules.is_some())
    }

    /// Returns true if `from` refuses all calls by name, because no node serves the virtual address in place of Docker.
    pub(crate) fn is_behind_ipvs(&self, snapshot: &Snapshot) -> bool {
        let (Source::Declared(service) | Source::Remembered(service)) = &self.source else {
            return false;
        };
        matches!(self.workload.rules, Some(Rules { from: Some(_), audit: false, .. }))
            && !service.docker_vips.is_empty()
            && snapshot.services.get(&service.id).is_none_or(|it| !it.service.lists_callers())
    }

    /// Returns the filter for the sandbox's rules.
    pub(crate) fn contents(&self, snapshot: &Snapshot, directory: &Directory) -> Option<Contents> {
        let mut policy = CompiledPolicy::of((snapshot, directory), &self.workload, &self.network)?;
        if self.is_unknown() {
            // Only the declaration tells which ports are published.
            let is_for_clients = |range: &&IpNetwork| {
                self.network
                    .subnets
                    .iter()
                    .any(|it| it.is_ingress && range.contains(it.address.ip()))
            };
            policy
                .ingress
                .extend(policy.subnets.iter().filter(is_for_clients).map(|it| (*it, Ports::ALL)));
        }
        let service = match &self.source {
            Source::Declared(it) | Source::Remembered(it) if it.has_rules() => Some(it.for_rules()),
            _ => None,
        };
        Some(Contents {
            origin: FilterOrigin {
                sandbox: self.sandbox.id.clone(),
                service,
                has_peers: !is_alone(snapshot)
                    && self
                        .workload
                        .addresses
                        .iter()
                        .any(|(scope, _)| *scope != Scope::Node && !is_ingress(scope)),
            },
            rules: self.workload.rules.clone()?,
            policy,
        })
    }
}

pub(crate) fn is_alone(snapshot: &Snapshot) -> bool {
    snapshot.all_nodes().all(|(id, _)| *id == snapshot.me)
}

/// Returns true if a workload has an address from which it can call others.
pub(crate) fn has_address(workload: &Workload) -> bool {
    workload.addresses.iter().any(|(scope, _)| !is_ingress(scope))
}

pub(crate) fn is_ingress(scope: &Scope) -> bool {
    matches!(scope, Scope::Own(name) if name.as_str() == INGRESS_NETWORK)
}
