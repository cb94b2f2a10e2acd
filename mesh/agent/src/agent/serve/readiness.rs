//! Finds the published ports at which a client would be served at another node, but not at this one.

use portolan_model::{PublishMode, PublishedPort, ServiceView, Snapshot, TaskState, TaskView};

use crate::agent::{kernel::floating::Readiness, monitor::silence::Silence, shared::Shared};

/// Returns the node's state as a holder of floating addresses. Without its fast path, it would reset the connections that move.
pub(in crate::agent) fn readiness(shared: &Shared) -> Readiness {
    let is_loading =
        shared.plane.status().borrow().as_ref().is_none_or(|planes| planes.fast.loading);
    if is_loading || !shared.starting().is_empty() {
        return Readiness::Starting;
    }
    let (snapshot, silence) = (shared.snapshot(), shared.silence());
    let may_fail = !silence.cut_off.is_empty()
        || snapshot.node(&snapshot.me).is_some_and(|me| !me.unserved.is_empty());
    if !shared.waiting_for().is_empty()
        || (may_fail && !served_only_elsewhere(&snapshot, &silence).is_empty())
    {
        Readiness::Failing
    } else {
        Readiness::Ready
    }
}

/// Returns one line for each service with such a port.
pub(super) fn served_only_elsewhere(snapshot: &Snapshot, silence: &Silence) -> Vec<String> {
    let lines = snapshot.services.values().filter_map(|view| {
        let port = view.ports.iter().find(|port| port.mode == PublishMode::Ingress)?;
        let tasks = snapshot.tasks_of(&view.service.id);
        let tasks: Vec<&TaskView> =
            tasks.filter(|it| it.task.state == TaskState::Healthy && it.task.weight > 0).collect();
        let name = &view.service.name;
        if tasks.iter().any(|task| !snapshot.silent.contains(&task.node)) {
            let port = unserved(snapshot, view)?;
            return Some(format!("service {name}: this node cannot serve port {port}, and others can"));
        }
        let task = tasks.iter().find(|task| silence.cut_off.contains(&task.node))?;
        let (node, PublishedPort { published, protocol, .. }) = (snapshot.node_name(&task.node), port);
        Some(format!("service {name}: port {published}/{protocol} has no task that this node reaches; one runs on {node}"))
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
