//! The rows of the admin API, which show the agent and the cluster. They are pure functions of
//! [`Facts`].

#[path = "../../components/floating/src/report.rs"]
mod addresses;
#[path = "../../components/probes/src/report.rs"]
mod clients;
#[path = "views/docker.rs"]
mod docker;
#[path = "../../components/encryption/src/report/docker.rs"]
mod docker_encryption;
#[path = "../../components/encryption/src/report.rs"]
mod encryption;
#[path = "views/evidence.rs"]
mod evidence;
#[path = "views/explain.rs"]
mod explain;
#[path = "../../components/forwarding/src/report/hidden.rs"]
mod hidden;
#[path = "../../components/forwarding/src/report/ipv6.rs"]
mod ipv6;
#[path = "views/members.rs"]
mod members;
#[path = "../../components/forwarding/src/report.rs"]
mod planes;
#[path = "views/rows.rs"]
mod rows;
#[path = "../../components/policy/src/explain.rs"]
mod rules;
#[path = "views/subnets.rs"]
mod subnets;
#[path = "views/swarm.rs"]
mod swarm;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use portolan_api::{Code, Counts, Joining, Problem, Status};
use portolan_config::Config;
use portolan_docker::EngineView;
use portolan_gossip::{Failures, KeyId, MemberState, View};
use portolan_identity::message::Stage;
use portolan_model::{Deployment, NodeState, ServiceView, Snapshot};

use super::readiness::{self, Obstacle};
use crate::agent::{
    identity,
    kernel::{
        docker_overlays::DockerOverlays,
        docker_vips,
        guards::Guarded,
        overlay::{OverlayFailure, OverlayStatus, TunnelPeers},
        planes::PlanesStatus,
    },
    monitor::{outcomes::Clients, ports::BrokenPorts, reach::LostPeers, silence::Silence},
    runner::Reasons,
    shared::Shared,
};

pub(in crate::agent) use addresses::no_candidate;
pub(in crate::agent) use evidence::diagnose;
pub(in crate::agent) use explain::Subject;
pub(in crate::agent) use rows::task_word;
pub(in crate::agent) use swarm::SwarmReport;

/// A consistent set of everything that the agent knows at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub config: Arc<Config>,
    pub now: SystemTime,
    /// The time since the agent's start.
    pub uptime: Duration,
    pub snapshot: Arc<Snapshot>,
    pub view: Arc<View>,
    /// The addresses at which gossip's last connection has failed.
    pub failures: Failures,
    pub reasons: Reasons,
    pub overlay: OverlayStatus,
    pub tunnel_peers: TunnelPeers,
    /// The status of the planes, or `None` until they have a snapshot.
    pub planes: Option<PlanesStatus>,
    /// The observations of the Docker engine, or `None` if the agent does not follow one.
    pub docker: Option<EngineView>,
    /// The state of the Swarm, from this node's engine or from a manager's agent.
    pub swarm: SwarmReport,
    /// The status of Docker's own virtual addresses.
    pub docker_vips: docker_vips::VipsStatus,
    pub docker_overlays: DockerOverlays,
    pub guarded: Guarded,
    /// The services whose rules have lately refused an address that no agent reports.
    pub refusing_unknown: BTreeSet<String>,
    pub dns_problems: Vec<String>,
    /// The members whose overlay packets do not arrive.
    pub lost_peers: LostPeers,
    pub silence: Silence,
    /// The frontends whose clients fail.
    pub clients: Clients,
    /// The published ports whose tests keep failing.
    pub broken_ports: BrokenPorts,
    /// The key that encrypts outgoing gossip, or `None` without keys.
    pub key: Option<KeyId>,
    pub identity: identity::Summary,
    /// The steps of the start that are not done.
    pub waiting_for: Vec<String>,
    /// The reasons why the node is not ready.
    pub not_ready: Vec<Obstacle>,
    pub deployment: Deployment,
}

impl Facts {
    /// Collects the facts from all parts of the agent.
    pub(crate) async fn gather(shared: &Shared) -> Self {
        // There is no key to show without encryption, or after gossip has ended.
        let keys = shared.gossip.keyring_list().await.unwrap_or_default();
        let facts = Self {
            config: Arc::clone(&shared.config),
            now: SystemTime::now(),
            uptime: shared.started.elapsed(),
            snapshot: shared.snapshot(),
            view: shared.view(),
            failures: shared.gossip.failures(),
            reasons: shared.reasons(),
            overlay: shared.overlay_status(),
            tunnel_peers: shared.overlay.tunnel_peers(),
            planes: shared.plane_status(),
            docker: shared.docker_seen(),
            swarm: SwarmReport::default(),
            docker_vips: shared.docker_vips.borrow().clone(),
            docker_overlays: shared.docker_overlays.borrow().clone(),
            guarded: shared.guarded.borrow().clone(),
            refusing_unknown: shared.map.refusing_unknown.borrow().clone(),
            dns_problems: shared.dns.problems(),
            lost_peers: shared.reach.lost_peers(),
            silence: shared.silence(),
            clients: shared.failing_clients(),
            broken_ports: shared.broken_ports(),
            not_ready: readiness::obstacles(shared),
            deployment: Deployment::current(),
            key: keys.iter().find(|key| key.primary).map(|key| key.id),
            identity: shared.identities.summary(&shared.view()),
            waiting_for: shared.waiting_for().into_iter().map(str::to_owned).collect(),
        };
        Self { swarm: facts.swarm_report(), ..facts }
    }

    /// Returns a summary of the node that fits on one screen.
    pub(crate) fn status(&self) -> Status {
        let findings = self.problems();
        Status {
            node: self.config.name.clone(),
            advertise: self.config.advertise,
            public_address: self.config.public_address,
            version: crate::agent::VERSION.to_owned(),
            state: self.own_state().to_owned(),
            uptime_s: self.uptime.as_secs(),
            waiting_for: self.waiting_for.clone(),
            served_elsewhere: self.served_only_elsewhere(),
            not_ready: Some(self.not_ready.iter().map(Obstacle::line).collect()),
            is_starting: matches!(self.not_ready.first(), Some(Obstacle::Waiting(_))),
            members: self.members(),
            encryption: self.gossip_encryption(),
            overlay_encryption: self.encryption_word().to_owned(),
            docker_encryption: self.encrypts_docker(),
            unencrypted: self.unencrypted(),
            table_hash: format!("{:016x}", self.view.table_hash),
            planes: self.planes(),
            pins: self.planes.as_ref().map(|planes| planes.fast.pins.clone()).unwrap_or_default(),
            docker: self.docker(),
            overlay_mtu: self.overlay.mtu,
            ports: self.ports(),
            counts: Counts {
                nodes: self.snapshot.nodes.len(),
                networks: self.snapshot.networks.len(),
                services: self.snapshot.services.len(),
                tasks: self.snapshot.tasks.len(),
            },
            problems: error_lines(&findings),
            findings,
        }
    }

    /// Returns the settings that the next node needs to join.
    pub(crate) fn joining(&self) -> Joining {
        let config = &self.config;
        Joining {
            join: SocketAddr::new(config.announced(), config.gossip_port),
            key_file: config.key_file.clone(),
            key: self.key.map(|key| key.to_string()),
            cluster: config.cluster.clone(),
            data_path_port: config.data_path_port,
            swarm: self.is_in_swarm(),
            identities: self.identity.stage.is_some(),
        }
    }

    /// Returns the services whose clients another node would serve, but not this one.
    pub(crate) fn served_only_elsewhere(&self) -> Vec<String> {
        readiness::served_only_elsewhere(&self.snapshot, &self.silence)
    }

    fn gossip_encryption(&self) -> String {
        match self.key {
            _ if self.identity.stage == Some(Stage::Required) => {
                "on, a key for each node".to_owned()
            }
            Some(key) => format!("on, key {key}"),
            None => "off".to_owned(),
        }
    }

    fn own_state(&self) -> &'static str {
        state_word(self.snapshot.nodes.get(&self.snapshot.me).map(|node| node.state))
    }

    /// Counts the members by state. The state "alive" is always included, other states only if a
    /// member has them.
    fn members(&self) -> Vec<(String, usize)> {
        let mut counts = BTreeMap::from([(MemberState::Alive, 0)]);
        for member in self.view.members.values() {
            *counts.entry(member.state).or_insert(0) += 1;
        }
        counts.into_iter().map(|(state, count)| (member_word(state).to_owned(), count)).collect()
    }

    /// Returns all errors and warnings: first those of the node itself, then those of members, then those of
    /// networks and services.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.reasons.problems.clone();
        problems.extend(self.identity.problems.iter().cloned());
        let has_identity = self.identity.stage.is_some();
        problems.extend(readiness::refusal(
            &self.snapshot,
            &self.view,
            &self.failures,
            has_identity,
        ));
        problems.extend(self.docker_problems());
        problems.extend(self.overlay.failures.iter().map(OverlayFailure::problem));
        problems.extend(of_node(Code::OverlayFailed, &self.overlay.problems));
        problems.extend(self.plane_problems());
        problems.extend(self.client_problems());
        problems.extend(self.ipv6_problem());
        problems.extend(of_node(Code::DnsFailed, &self.dns_problems));
        problems.extend(self.reasons.tasks.iter().map(|(id, reason)| {
            let task = self.snapshot.tasks.get(id);
            let name =
                task.map_or_else(|| id.to_string(), |view| self.snapshot.task_name(&view.task));
            Problem::new(Code::TaskFailed, format!("task {name}"), reason)
        }));
        problems.extend(self.member_problems());
        problems.extend(self.swarm_problems());
        problems.extend(self.other_ingress());
        problems
            .extend(self.snapshot.networks.values().flat_map(|view| self.network_problems(view)));
        problems.extend(self.shared_addresses());
        problems.extend(self.encryption_problems());
        problems.extend(self.docker_encryption_problems());
        problems.extend(self.address_problems());
        problems.extend(self.rule_problems());
        problems
            .extend(self.snapshot.services.values().flat_map(|view| self.service_problems(view)));
        problems
    }
}

/// Returns the lines of the errors among some problems.
fn error_lines(problems: &[Problem]) -> Vec<String> {
    problems.iter().filter(|problem| problem.is_error()).map(ToString::to_string).collect()
}

/// Creates a problem of the node as a whole for each reason.
fn of_node(code: Code, reasons: &[String]) -> impl Iterator<Item = Problem> {
    reasons.iter().map(move |reason| Problem::of_node(code, reason))
}

/// Creates a problem whose subject is a service.
fn of_service(code: Code, view: &ServiceView, observed: impl Into<String>) -> Problem {
    Problem::new(code, format!("service {}", view.service.name), observed)
}

/// Returns the word for a member's state in gossip.
pub(crate) const fn member_word(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
        MemberState::Left => "left",
    }
}

/// Returns the word for the state that a node publishes, or an empty text if it has not published
/// any.
const fn state_word(state: Option<NodeState>) -> &'static str {
    match state {
        Some(NodeState::Up) => "up",
        Some(NodeState::Draining) => "draining",
        Some(NodeState::Leaving) => "leaving",
        None => "",
    }
}

#[cfg(test)]
#[path = "views/testing.rs"]
pub(crate) mod testing;
#[cfg(test)]
#[path = "views/tests.rs"]
mod tests;
