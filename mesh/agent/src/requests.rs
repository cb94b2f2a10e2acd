//! The requests to other agents that concern several components.

use std::time::Duration;

use peers::Request;
use portolan_api::{
    ClusterMap, ClusterProblems, Event, EventFilter, Events, MapRow, NodeService, Problem,
    TraceFrontend,
};
use portolan_model::{EndpointMode, Protocol, Service, ServiceId};
use serde::{Deserialize, Serialize};

use crate::{
    record_diff::Table,
    shared::Shared,
    views::{Facts, SwarmReport},
};

/// The time for which a command on a worker waits for a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a manager waits for its engine. A worker's question must end within [`MANAGER_TIMEOUT`].
const ENGINE_TIMEOUT: Duration = Duration::from_millis(600);

/// Asks how a node serves a service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServiceRequest {
    /// The service.
    pub(crate) id: ServiceId,
    /// The only port of interest.
    pub(crate) port: Option<TraceFrontend>,
}

impl Request for ServiceRequest {
    const NAME: &'static str = "service";
    type Response = NodeService;
}

/// Asks for a node's records.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RecordsRequest {
    /// The hash of the asking node's records.
    pub(crate) hash: u64,
}

impl Request for RecordsRequest {
    const NAME: &'static str = "records";
    type Response = Table;
}

/// Asks a manager for the state of its Swarm.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SwarmRequest;

impl Request for SwarmRequest {
    const NAME: &'static str = "swarm";
    const TIMEOUT: Duration = MANAGER_TIMEOUT;
    type Response = SwarmReport;
}

/// Asks for a node's problems.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProblemsRequest {
    /// The state of the Swarm, which saves each worker its own request to a manager.
    pub(crate) swarm: SwarmReport,
}

impl Request for ProblemsRequest {
    const NAME: &'static str = "problems";
    type Response = Vec<Problem>;
}

/// Collects the facts. On a manager that misses agents, adds the errors with which Swarm fails to start them.
pub(crate) async fn facts_with_start_errors(shared: &Shared) -> Facts {
    let mut facts = Facts::gather(shared).await;
    if let Some((service, socket)) =
        facts.incomplete_agent_service().zip(shared.inputs.config.docker.socket())
    {
        let errors = portolan_docker::task_errors(socket, service);
        if let Ok(Ok(errors)) = tokio::time::timeout(ENGINE_TIMEOUT, errors).await {
            facts.set_start_errors(&errors);
        }
    }
    facts
}

/// Collects the facts. On a worker, adds what a manager knows of the Swarm, unless the manager's agent is silent.
pub(crate) async fn facts_with_swarm(shared: &Shared) -> Facts {
    let mut facts = facts_with_start_errors(shared).await;
    if let Some(manager) = facts.manager_to_ask()
        && let Ok(report) = shared.peers.ask(manager, &SwarmRequest).await
    {
        facts.swarm = report;
    }
    facts
}

/// Collects the events of all members, and marks the outages that no client has noticed.
pub(crate) async fn cluster_events(shared: &Shared, filter: EventFilter) -> Events {
    let mut all = shared.components.history.of_cluster(filter).await;
    let snapshot = shared.inputs.snapshot();
    let without_ports = |summary: &Event| {
        let view = snapshot.find_service(&summary.outage.as_ref()?.service)?;
        view.ports.is_empty().then_some(&view.service.id)
    };
    // Workers cannot tell a job from a server when its node fails.
    if all.outages.iter().any(|summary| without_ports(summary).is_some()) {
        let facts = facts_with_swarm(shared).await;
        all.outages.retain(|summary| !without_ports(summary).is_some_and(|id| facts.is_job(id)));
    }
    if !history::has_fully_held_outage(&all) {
        return all;
    }

    let map = shared.components.service_map.of_cluster().await;
    history::mark_held(&mut all, |name| {
        snapshot.find_service(name).is_some_and(|view| {
            let mut ports = view.ports.iter();
            // Docker serves its host-mode ports itself.
            view.service.docker_ports.is_empty()
                && ports.all(|port| port.protocol == Protocol::Tcp)
                && !may_have_callers(&view.service, &map)
        })
    });
    all
}

/// Returns false only if no container can call a service by name, or the complete map shows that none has.
fn may_have_callers(service: &Service, map: &ClusterMap) -> bool {
    let has_name = !service.docker_vips.is_empty()
        || !service.networks.is_empty()
        || !service.is_of_swarm()
        || service.endpoint_mode != EndpointMode::Vip;
    let is_called = |row: &MapRow| row.to == service.name && row.from != MapRow::OUTSIDE;

    has_name && (!map.missing.is_empty() || map.rows.iter().any(is_called))
}

/// Collects the problems of all members.
pub(crate) async fn cluster_problems(shared: &Shared) -> ClusterProblems {
    let facts = facts_with_swarm(shared).await;
    let request = ProblemsRequest { swarm: facts.swarm.clone() };
    let answers = shared.peers.ask_all(&request).await;
    let own = (shared.inputs.config.name.clone(), Ok(facts.problems()));
    ClusterProblems::merge([own].into_iter().chain(answers))
}
