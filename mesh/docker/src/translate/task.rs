//! Converts the containers of this node to tasks.

use std::{collections::BTreeMap, path::PathBuf};

use portolan_model::{
    Endpoint, Exposure, HealthCheck, Labelled, NetworkName, Service, ServiceId, StandIn, TaskId,
    TaskState,
};
use portolan_provider::Labels;

use super::{DesiredTask, Finding, NetnsLocation, Origin, network::Networks, plain};
use crate::{
    TASK_LABEL,
    observed::{Container, ContainerState, Health, Progress, SwarmTask},
};

const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";
pub(super) const SERVICE_LABEL: &str = "com.docker.swarm.service.id";
pub(super) const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// The length of a container's id as Docker displays it.
const SHORT_ID: usize = 12;
/// The maximum length of a HEALTHCHECK's output in a message.
const MAX_OUTPUT: usize = 120;

/// The relevant information from a task's labels.
#[derive(Default)]
struct Membership {
    service: Option<ServiceId>,
    slot: Option<u32>,
    number: Option<u32>,
    weight: Option<u16>,
    labels: Option<Labelled>,
    health: Option<HealthCheck>,
    joins: Vec<NetworkName>,
}

/// Returns the tasks of all containers, sorted by id.
pub(super) fn tasks(
    containers: &[Container],
    of_swarm: &[SwarmTask],
    networks: &Networks,
    findings: &mut Vec<Finding>,
) -> Vec<DesiredTask> {
    let of_swarm: BTreeMap<&str, &SwarmTask> =
        of_swarm.iter().map(|task| (task.id.as_str(), task)).collect();
    let mut containers: Vec<&Container> = containers.iter().collect();
    containers.sort_by_key(|container| &container.id);
    let mut tasks: BTreeMap<TaskId, DesiredTask> = BTreeMap::new();
    for container in containers {
        let task_id = container.labels.get(TASK_LABEL).map(String::as_str);
        let task_id = task_id.filter(|_| container.of_swarm);
        let swarm_task = task_id.and_then(|id| of_swarm.get(id).copied());
        let Some((state, reason)) = state(container) else {
            continue;
        };
        let Some(place) = place(container) else {
            continue;
        };
        let endpoints = endpoints(container, networks);
        let member = match task_id {
            Some(_) => member_of_swarm(container),
            None => member_by_labels(container, !endpoints.is_empty()),
        };
        let Some(member) = member else { continue };
        if task_id.is_some() && is_orphan(container, swarm_task) {
            findings.push(orphan(container, member.service.as_ref()));
            continue;
        }
        let Some(id) = id(container) else { continue };
        let addresses = container.networks.iter();
        let addresses = addresses.filter_map(|endpoint| Some((&endpoint.id, endpoint.address?)));
        let on_ingress = addresses.clone().find(|(network, _)| networks.is_ingress(network));
        let task = DesiredTask {
            id: id.clone(),
            name: container.name.clone(),
            container: container.id.clone(),
            origin: if container.of_swarm { Origin::Swarm } else { Origin::Engine },
            service: member.service,
            slot: member.slot,
            number: member.number,
            labels: member.labels,
            health: member.health,
            joins: member.joins,
            weight: member.weight,
            place,
            started_ms: container
                .pod
                .as_ref()
                .and_then(|pod| pod.started_ms)
                .unwrap_or(container.started_ms),
            endpoints,
            docker: networks.on_overlays(addresses),
            mesh_address: on_ingress.map(|(_, address)| address),
            state,
            checked: container.health.is_some(),
            reason,
        };
        tasks.entry(id).or_insert(task);
    }
    tasks.into_values().collect()
}

/// Returns the id that a container has as a task.
pub(super) fn id(container: &Container) -> Option<TaskId> {
    let of_swarm = container.labels.get(TASK_LABEL).filter(|_| container.of_swarm);
    let short = container.id.get(..SHORT_ID).unwrap_or(&container.id);
    of_swarm.map_or(short, String::as_str).parse().ok()
}

/// Returns the state of a task, and the reason if it gets no new flows. Returns `None` if the task
/// does not run.
///
/// A task drains from its stop signal on. A manager knows seconds earlier that the Swarm will stop it, but its successor may not
/// listen yet.
fn state(container: &Container) -> Option<(TaskState, Option<String>)> {
    match container.state {
        ContainerState::Running | ContainerState::Paused => {}
        ContainerState::Restarting | ContainerState::Ended => return None,
    }
    let because = |state, reason: &str| Some((state, Some(reason.to_owned())));
    if container.stopping {
        return because(TaskState::Draining, "its container is being stopped");
    }
    if container.state == ContainerState::Paused {
        return because(
            TaskState::Unhealthy,
            "its container is paused (resume it with `docker unpause`)",
        );
    }
    match &container.health {
        Some(Health::Starting) => {
            because(TaskState::Starting, "its HEALTHCHECK has not passed yet")
        }
        Some(Health::Unhealthy(output)) => {
            let line = output.lines().next().unwrap_or_default();
            let line: String = line.chars().filter(|c| !c.is_control()).collect();
            let line: String = line.chars().take(MAX_OUTPUT).collect();
            let colon = if line.is_empty() { "" } else { ": " };
            because(TaskState::Unhealthy, &format!("its HEALTHCHECK fails{colon}{line}"))
        }
        Some(Health::Healthy) | None => Some((TaskState::Healthy, None)),
    }
}

/// Returns true if only its first health check or its stop signal keeps a container out of rotation.
fn may_stand_in(container: &Container) -> bool {
    container.state == ContainerState::Running
        && match container.health {
            Some(Health::Starting) => true,
            Some(Health::Unhealthy(_)) => false,
            Some(Health::Healthy) | None => container.stopping,
        }
}

/// Returns true if a container runs without the Swarm's knowledge. The Swarm starts each container
/// only once. If a user starts one again (`docker restart`, `docker start`), it runs beside the
/// task that has replaced it. A manager also sees that the task has ended. A container without a
/// known task is no orphan: a manager may not know of its start yet, and a worker does not list
/// tasks.
fn is_orphan(container: &Container, task: Option<&SwarmTask>) -> bool {
    container.restarted || task.is_some_and(|task| task.state == Progress::After)
}

fn orphan(container: &Container, service: Option<&ServiceId>) -> Finding {
    Finding::new(
        service,
        &format!("container {}", container.name),
        "",
        "it was restarted outside the Swarm, which has replaced it, so it gets no connections",
        &format!("remove it with `docker rm -f {}`", container.name),
    )
}

/// Reads the labels of a Swarm task. Returns `None` if the container must not be served, or is not
/// a task.
fn member_of_swarm(container: &Container) -> Option<Membership> {
    let service: ServiceId = container.labels.get(SERVICE_LABEL)?.parse().ok()?;
    // The declaration of the service reports problems of the labels.
    let labels = container.labels.iter();
    let labels = labels.map(|(name, text)| (name.as_str(), text.as_str()));
    let mut declared = Service::new(service.clone());
    let labels = Labels::apply(labels, "", &mut declared);
    (labels.enabled || declared.lists_callers()).then_some(Membership {
        slot: slot(container),
        service: Some(service),
        weight: labels.weight,
        ..Membership::default()
    })
}

/// Reads the labels of another container. `on_ours` is true if it is on a network of Portolan's
/// driver. Then it is attached even if it is not a task.
fn member_by_labels(container: &Container, on_ours: bool) -> Option<Membership> {
    let attached = on_ours.then(Membership::default);
    if !plain::is_labelled(container) {
        return attached;
    }
    let Ok(plain) = plain::read(container) else {
        return attached;
    };
    if !plain.labels.enabled {
        return attached;
    }
    if plain.is_one_off {
        let joins: Vec<_> = plain.service.networks.into_iter().map(|place| place.name).collect();
        let joins_any = !joins.is_empty() && !container.on_host_network;
        return joins_any.then(|| Membership { joins, ..Membership::default() }).or(attached);
    }
    let declares = plain.labels.declares && plain.labels.fits;
    Some(Membership {
        slot: plain.labels.slot,
        number: plain.number.filter(|number| *number > 0),
        weight: plain.labels.weight,
        labels: Some(Labelled {
            started_ms: container.started_ms,
            namespace: plain.nomad.map(|(namespace, _)| namespace),
            exposure: declares.then(|| Exposure::of(&plain.service)),
            ports: plain.service.ports,
            is_of_swarm: false,
            stand_in: may_stand_in(container).then_some(StandIn::Udp),
            image: plain::image_hash(container).filter(|_| plain.has_default_name),
        }),
        health: plain.service.health,
        service: Some(plain.service.id),
        joins: Vec::new(),
    })
}

/// Returns the slot in the name of a task, `<service>.<slot>.<task id>`. A global service has the
/// node's id instead.
fn slot(container: &Container) -> Option<u32> {
    let label = |name| container.labels.get(name);
    let rest = label(TASK_NAME_LABEL)?.strip_prefix(label(SERVICE_NAME_LABEL)?.as_str())?;
    let rest = rest.strip_suffix(label(TASK_LABEL)?.as_str())?;
    let slot = rest.strip_prefix('.')?.strip_suffix('.')?;
    slot.parse().ok().filter(|slot| *slot > 0)
}

pub(super) fn place(container: &Container) -> Option<NetnsLocation> {
    if container.on_host_network {
        return Some(NetnsLocation::Node);
    }
    // The path of a rootless container exists only in the mount namespace of its user's engine.
    let is_rootless = |path: &PathBuf| path.starts_with("/run/user") || path.starts_with("/tmp");
    let sandbox =
        container.sandbox.clone().filter(|path| !is_rootless(path)).map(NetnsLocation::Netns);
    // A container that shares the network of another one has no sandbox of its own.
    sandbox.or_else(|| (container.pid > 0).then_some(NetnsLocation::Pid(container.pid)))
}

fn endpoints(container: &Container, networks: &Networks) -> Vec<Endpoint> {
    let on_ours = container.networks.iter().filter_map(|endpoint| {
        Some(Endpoint {
            network: networks.name(&endpoint.id)?.clone(),
            ip: endpoint.address?.into(),
            mac: endpoint.mac,
        })
    });
    on_ours.collect()
}
