//! The list of the agent's components: their start, their problems and metrics, and their clean-up. A new component is added
//! here. Each lives in a folder of `mesh/components`.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use admission::Identities;
use allow_lists::NamedLists;
use assumptions::Assumptions;
use audit::Audit;
use base::{Context, Inputs, Tasks, metrics::Exposition};
use boot::Boot;
use clients::{Clients, SavedBans};
use encryption::{DockerOverlays, Encryption};
use entrances::Entrances;
use floating::Floating;
use forwarding::{
    Forwarding,
    overlay::OverlayHandle,
    planes::{PlaneHandle, PlanesStats},
};
use history::{History, Kind};
use peers::Peers;
use policy::Policy;
use portolan_api::{MapRow, Problem};
use portolan_config::Config;
use portolan_gossip::{Call, Gossip, View};
use portolan_model::Verdicts;
use portolan_overlay::Counters;
use probes::Probes;
use sandboxes::Sandboxes;
use service_map::ServiceMap;
use tables::Tables;
use tokio::{sync::mpsc, time::timeout};

/// The time for which a scrape waits for a thread that programs the kernel.
const THREAD_TIMEOUT: Duration = Duration::from_secs(4);

/// The metrics of all components.
#[cfg(test)]
pub(crate) const METRICS: &[&[base::metrics::Definition]] = &[
    admission::METRICS,
    clients::METRICS,
    encryption::METRICS,
    floating::METRICS,
    forwarding::METRICS,
    service_map::METRICS,
];

/// The handles to all components. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Components {
    pub identities: Arc<Identities>,
    pub audit: Audit,
    pub sandboxes: Sandboxes,
    pub forwarding: Forwarding,
    assumptions: Assumptions,
    pub allow_lists: NamedLists,
    pub entrances: Entrances,
    pub clients: Clients,
    pub boot: Boot,
    pub probes: Probes,
    pub encryption: Encryption,
    pub floating: Floating,
    pub policy: Policy,
    pub service_map: ServiceMap,
    pub history: History,
    pub tables: Tables,
}

/// The parts of components that exist before the others, because the start needs them to restore the node's state.
pub(crate) struct Early {
    pub identities: Arc<Identities>,
    pub calls: mpsc::Receiver<Call>,
    pub overlay: OverlayHandle,
    pub plane: PlaneHandle,
    pub floating: Floating,
    /// A number that changes when the machine boots.
    pub boot: Option<u32>,
    pub bans: SavedBans,
    pub unsaved_lists: Option<allow_lists::UnsavedAllowLists>,
    pub verdicts: Verdicts,
}

/// The state of all components at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Statuses {
    pub identity: admission::Summary,
    pub forwarding: forwarding::Status,
    pub probes: probes::Status,
    pub entrances: Arc<entrances::Status>,
    pub clients: clients::Status,
    allow_lists: Vec<Problem>,
    pub downtimes: history::Downtimes,
    docker_overlays: DockerOverlays,
    policy: Arc<policy::Status>,
    pub service_map: service_map::Findings,
    history: Option<Problem>,
    assumptions: Vec<Problem>,
    audit: Vec<Problem>,
    tables: Vec<Problem>,
    boot: Vec<Problem>,
}

/// The counters of components, which only a scrape reads.
#[derive(Debug, Clone)]
pub(crate) struct Readings {
    /// The packets that the overlay's packet filter has dropped.
    pub dropped: Counters,
    pub plane: PlanesStats,
    pub calls: Vec<MapRow>,
}

impl Components {
    /// Creates the components, and adds their tasks.
    pub(crate) fn new(inputs: &Inputs, gossip: &Gossip, early: Early, tasks: &mut Tasks) -> Self {
        let Early {
            identities,
            calls,
            overlay,
            plane,
            floating,
            boot,
            bans,
            unsaved_lists,
            verdicts,
        } = early;
        let peers = Peers::new(gossip.clone(), inputs.snapshots.clone());
        let docker = inputs.docker.clone();
        let task = Arc::clone(&identities).follow(gossip.clone(), calls, docker, tasks.ends());
        tasks.add("the identities", task);
        let sandboxes = Sandboxes::new(inputs, tasks);
        let forwarding = Forwarding::new(inputs, overlay, plane, &sandboxes, tasks);
        let allow_lists =
            NamedLists::new(inputs, &peers, &sandboxes, &forwarding, unsaved_lists, tasks);
        let entrances = Entrances::new(inputs, &sandboxes, &forwarding, &allow_lists, boot, tasks);
        let clients = Clients::new(inputs, &peers, &forwarding, &entrances, bans, tasks);
        let probes = Probes::new(inputs, gossip, &sandboxes, &forwarding, tasks);
        let assumptions = Assumptions::new(inputs, &forwarding, tasks);
        let encryption =
            Encryption::new(inputs, &peers, &sandboxes, &forwarding, &probes, &assumptions, tasks);
        let policy = Policy::new(inputs, &peers, &sandboxes, tasks);
        let service_map = ServiceMap::new(inputs, &peers, &sandboxes, policy.status.clone(), tasks);
        let history = History::open(inputs, &peers, boot, portolan_command::VERSION);
        let events = history.clone();
        Self {
            tables: Tables::new(move |text| events.record(Kind::TableRestored, text), tasks),
            boot: Boot::new(inputs, &entrances, &clients, boot, tasks),
            history,
            audit: Audit::new(inputs, &peers, verdicts, tasks),
            identities,
            sandboxes,
            forwarding,
            assumptions,
            allow_lists,
            entrances,
            clients,
            probes,
            encryption,
            floating,
            policy,
            service_map,
        }
    }

    pub(crate) fn statuses(&self, view: &View) -> Statuses {
        Statuses {
            identity: self.identities.summary(view),
            forwarding: self.forwarding.status(),
            probes: self.probes.status(),
            entrances: self
                .entrances
                .status
                .borrow()
                .clone()
                .unwrap_or_else(|| Arc::new(entrances::Status::pending())),
            clients: self.clients.status(),
            allow_lists: self.allow_lists.problems(),
            docker_overlays: self.encryption.docker_overlays.borrow().clone(),
            policy: self.policy.status.borrow().clone(),
            service_map: self.service_map.findings(),
            history: self.history.problem(),
            downtimes: self.history.downtimes(),
            assumptions: self.assumptions.problems(),
            audit: self.audit.problems(),
            tables: self.tables.problems(),
            boot: self.boot.problems(),
        }
    }

    pub(crate) async fn readings(&self) -> Readings {
        Readings {
            dropped: self.forwarding.overlay.counters(THREAD_TIMEOUT).await,
            plane: timeout(THREAD_TIMEOUT, self.forwarding.stats_for_metrics())
                .await
                .unwrap_or_default(),
            calls: self.service_map.of_node().await.rows,
        }
    }

    /// Removes the programs that nobody would tell about new and removed tasks once the node has left. Returns the failures.
    pub(crate) async fn take_down(&self, config: &Config, tasks: &mut Tasks) -> Vec<String> {
        self.tables.stop();
        tasks.stop(boot::TASK).await;
        tasks.stop(clients::TASK).await;
        tasks.stop(entrances::TASK).await;
        tasks.stop(allow_lists::TASK).await;
        tasks.stop(forwarding::VIPS_TASK).await;
        let mut failed = Vec::from_iter(forwarding::clean_vips(&config.bpf_dir).err());
        tasks.stop(service_map::TASK).await;
        failed.extend(service_map::clean(&config.bpf_dir).err());
        failed.extend(self.forwarding.plane.take_down().await.err());
        tasks.stop(policy::TASK).await;
        tasks.stop(sandboxes::SAVING_TASK).await;
        failed
    }
}

/// Removes what stays after [`Components::take_down`], apart from the overlay. Blocks, and returns the failures.
pub(crate) fn clean(config: &Config, filtered: BTreeSet<PathBuf>) -> Vec<String> {
    let mut failed = forwarding::clean(&config.bpf_dir);
    failed.extend(policy::clean(config, filtered).err());
    failed.extend(boot::clean(&config.state_dir).err());
    failed.extend(entrances::clean(&config.state_dir).err());
    failed.extend(clients::clean(&config.state_dir).err());
    failed.extend(allow_lists::clean(&config.state_dir).err());
    failed.extend(history::clean(&config.state_dir).err());
    failed.extend(sandboxes::clean(&config.state_dir).err());
    failed
}

/// Removes all that the components have left, apart from the overlay. The last agent may have ended without leaving.
pub(crate) fn clean_without_agent(config: &Config) -> Vec<String> {
    let results = [
        service_map::clean(&config.bpf_dir),
        forwarding::clean_vips(&config.bpf_dir),
        encryption::clean(),
        forwarding::clean_gate(),
    ];
    results.into_iter().filter_map(Result::err).chain(clean(config, BTreeSet::new())).collect()
}

impl Statuses {
    pub(crate) const fn forwarding<'a>(&'a self, cx: &'a Context) -> forwarding::Report<'a> {
        forwarding::Report { cx, status: &self.forwarding }
    }

    pub(crate) fn entrances<'a>(&'a self, cx: &'a Context) -> entrances::Report<'a> {
        entrances::Report {
            forwarding: self.forwarding(cx),
            status: &self.entrances,
            bans: self.clients.for_entrances(),
        }
    }

    pub(crate) const fn probes<'a>(&'a self, cx: &'a Context) -> probes::Report<'a> {
        probes::Report { cx, forwarding: self.forwarding(cx), status: &self.probes }
    }

    pub(crate) const fn encryption<'a>(&'a self, cx: &'a Context) -> encryption::Report<'a> {
        encryption::Report {
            cx,
            forwarding: self.forwarding(cx),
            docker_overlays: &self.docker_overlays,
        }
    }

    /// Returns the problems of this node's data path.
    pub(crate) fn node_problems(&self, cx: &Context) -> Vec<Problem> {
        [
            self.assumptions.clone(),
            self.forwarding(cx).problems(),
            self.tables.clone(),
            self.probes(cx).problems(),
            Vec::from_iter(self.history.clone()),
        ]
        .concat()
    }

    /// Returns the problems of the features that span the cluster. `without_agent` names the Swarm's nodes that have no agent.
    pub(crate) fn cluster_problems(&self, cx: &Context, without_agent: &[String]) -> Vec<Problem> {
        [
            audit::problems(cx),
            self.audit.clone(),
            self.entrances(cx).problems(),
            self.clients.problems(),
            self.allow_lists.clone(),
            self.boot.clone(),
            self.encryption(cx).problems(),
            floating::Report { cx }.problems().collect(),
            policy::problems(
                &cx.snapshot,
                &self.policy,
                without_agent,
                &self.service_map.refusing_unknown,
            ),
            self.service_map.of_canaries.clone(),
        ]
        .concat()
    }

    pub(crate) fn expose(&self, cx: &Context, readings: &Readings, to: &mut Exposition) {
        self.identity.expose(to);
        self.clients.expose(to);
        self.forwarding(cx).expose(&readings.plane, &readings.dropped, to);
        self.encryption(cx).expose(to);
        floating::Report { cx }.expose(to);
        service_map::expose(&readings.calls, to);
    }
}
