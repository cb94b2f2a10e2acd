//! Decides if the node is fit to serve, which it is unless a client would be served better at another node.
//!
//! `/readyz`, `portolan status`, the metrics and the floating addresses all follow [`obstacles`].

use std::{collections::BTreeSet, net::IpAddr};

use floating::Readiness;
use portolan_api::{Code, Problem};
use portolan_gossip::{Failures, MemberState, View};
use portolan_model::{NodeState, PublishMode, PublishedPort, ServiceView, Snapshot, TaskView};
use probes::silence::Silence;

use crate::shared::Shared;

/// A reason why the node is not ready.
#[derive(Debug, Clone)]
pub(crate) enum Obstacle {
    Leaving,
    /// The cluster has removed or refuses the node, so its table gets no updates.
    Excluded(Problem),
    Waiting(&'static str),
    ServedElsewhere(String),
    Cordoned,
}

impl Obstacle {
    /// Returns the line for `/readyz`.
    pub(super) fn line(&self) -> String {
        match self {
            Self::Leaving => "the node is leaving".to_owned(),
            Self::Excluded(problem) => problem.observed.clone(),
            Self::Waiting(what) => format!("waiting for {what}"),
            Self::ServedElsewhere(line) => line.clone(),
            Self::Cordoned => {
                "the node is cordoned but still serving; run `portolan node uncordon` to undo this"
                    .to_owned()
            }
        }
    }
}

/// Returns all reasons why the node is not ready.
pub(super) fn obstacles(shared: &Shared) -> Vec<Obstacle> {
    let snapshot = shared.snapshot();
    if snapshot.nodes.get(&snapshot.me).is_some_and(|node| node.state == NodeState::Leaving) {
        return vec![Obstacle::Leaving];
    }
    // Anybody can forge the evidence for a second cluster, so it counts only while the node has nothing to serve.
    let second =
        || shared.components.identities.second_cluster().filter(|_| snapshot.tasks.is_empty());
    let is_alone = |_: &Problem| snapshot.nodes.len() == 1;
    let unadmitted = || shared.components.identities.missing_admission().filter(is_alone);
    let excluded =
        shared.components.identities.exclusion().or_else(second).or_else(unadmitted).or_else(
            || {
                let has_identity = shared.components.identities.has_identity();
                refusal(&snapshot, &shared.view(), &shared.gossip.failures(), has_identity)
            },
        );
    let waits = shared.waiting_for().into_iter().filter(|_| !shared.is_taking_over());
    let elsewhere = served_only_elsewhere(&snapshot, &shared.silence());
    (excluded.into_iter().map(Obstacle::Excluded))
        .chain(waits.map(Obstacle::Waiting))
        .chain(elsewhere.into_iter().map(Obstacle::ServedElsewhere))
        .chain(
            snapshot
                .nodes
                .get(&snapshot.me)
                .filter(|it| it.is_cordoned)
                .map(|_| Obstacle::Cordoned),
        )
        .collect()
}

/// Returns the node's state as a holder of floating addresses. Without its fast path, it would reset the connections that move.
pub(crate) fn readiness(shared: &Shared) -> Readiness {
    let obstacles = obstacles(shared);
    let is_loading = shared
        .components
        .forwarding
        .plane
        .status()
        .borrow()
        .as_ref()
        .is_none_or(|planes| planes.fast.loading);
    if obstacles.iter().any(|obstacle| matches!(obstacle, Obstacle::Excluded(_))) {
        Readiness::Excluded
    } else if is_loading || !shared.starting().is_empty() {
        Readiness::Starting
    } else if obstacles.iter().all(|obstacle| matches!(obstacle, Obstacle::Cordoned)) {
        Readiness::Ready
    } else {
        Readiness::Failing
    }
}

/// Returns a problem if the cluster refuses this node.
///
/// Nobody signs a refusal, and a machine that was reinstalled refuses all its old members. So only known members count, and
/// they must outnumber the nodes that still talk to one another here. One refusal is enough only for a node that has never
/// been in a cluster and has nothing to serve.
pub(super) fn refusal(
    snapshot: &Snapshot,
    view: &View,
    failures: &Failures,
    has_identity: bool,
) -> Option<Problem> {
    let refusing = failures.iter().filter(|(_, failure)| failure.kind.is_refusal());
    let mut refusing: BTreeSet<IpAddr> = refusing.map(|(at, _)| at.ip()).collect();
    if refusing.is_empty() {
        return None;
    }
    let is_newcomer = !has_identity
        && snapshot.tasks.is_empty()
        && snapshot.away.is_empty()
        && view.members.keys().all(|node| *node == view.me);
    if !is_newcomer {
        let down = view.members.values().filter(|member| member.state == MemberState::Down);
        let away = snapshot.away.values().map(|node| node.underlay);
        let missed: BTreeSet<IpAddr> = down.map(|member| member.addr.ip()).chain(away).collect();
        refusing.retain(|ip| missed.contains(ip));
        let living = view.members.values().filter(|member| member.state.is_active()).count();
        if refusing.len() <= living.max(1) {
            return None;
        }
    }
    let refusing: Vec<String> = refusing.iter().map(ToString::to_string).collect();
    let observed = format!(
        "the cluster refuses this node, according to the agents at {}",
        refusing.join(", ")
    );
    Some(Problem::of_node(Code::NodeRefused, observed))
}

/// Returns one line for each service with such a port.
pub(super) fn served_only_elsewhere(snapshot: &Snapshot, silence: &Silence) -> Vec<String> {
    let serves_all = snapshot.node(&snapshot.me).is_none_or(|me| me.unserved.is_empty());
    if serves_all && silence.cut_off.is_empty() {
        return Vec::new();
    }
    let lines = snapshot.services.values().filter_map(|view| {
        let port = view.ports.iter().find(|port| port.mode == PublishMode::Ingress)?;
        let tasks: Vec<&TaskView> = snapshot.tasks_behind(view).filter(|task| task.is_healthy_itself()).collect();
        let name = &view.service.name;
        if tasks.iter().any(|task| !snapshot.silent.contains(&task.node)) {
            let port = unserved(snapshot, view)?;
            return Some(format!("service {name}: this node cannot serve port {port}, but other nodes can"));
        }
        let task = tasks.iter().find(|task| silence.cut_off.contains(&task.node))?;
        let (node, PublishedPort { published, protocol, .. }) = (snapshot.node_name(&task.node), port);
        Some(format!("service {name}: port {published}/{protocol} has no task that this node can reach; one runs on {node}"))
    });
    lines.collect()
}

/// Returns a port of the service that this node fails to serve, and another node does not.
fn unserved(snapshot: &Snapshot, view: &ServiceView) -> Option<String> {
    let own = snapshot.nodes.get(&snapshot.me)?;
    let (protocol, number) = own.unserved.iter().find(|(protocol, number)| {
        let mut ports = view
            .ports
            .iter()
            .filter(|port| port.mode == PublishMode::Ingress && port.protocol == *protocol);
        ports
            .any(|port| number.checked_sub(port.published).is_some_and(|at| at < port.count.max(1)))
            && snapshot.nodes.values().any(|node| node.may_serve((*protocol, *number)))
    })?;
    Some(format!("{number}/{protocol}"))
}
