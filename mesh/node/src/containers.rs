//! The containers of a Docker engine as tasks of this node. They follow the engine's latest state.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use portolan_api::TaskLocator;
use portolan_docker::{DesiredState, DesiredTask, NetnsLocation, Origin};
use portolan_model::{NetworkName, Protocol, Service, StandIn, TaskId, TaskState};

use super::{
    AttachState, Finding, Node,
    state::{DockerTask, LocalTask},
};

/// The maximum number of ports of a task that are probed until one accepts connections.
const TRIED: usize = 16;

impl Node {
    /// Returns the clients that a starting or stopping container takes if its service has no healthy task.
    pub(crate) fn stand_in(&self, task: &LocalTask) -> Option<StandIn> {
        task.docker.as_ref()?.labels.as_ref()?.stand_in?;
        let is_fit = self.is_attached(&task.id)
            && task.drain_until_ms.is_none()
            && self.state.draining_since_ms.is_none()
            && (self.health_check(task).is_none() || task.healthy == Some(true));
        let listens = self.observed.listening_stand_ins.contains(&task.id);
        is_fit.then_some(if listens { StandIn::All } else { StandIn::Udp })
    }

    /// Turns this node's containers into tasks.
    pub(crate) fn follow_containers(&mut self, wanted: &DesiredState) {
        let snapshot = Arc::clone(&self.snapshot);
        let gateway = snapshot
            .networks
            .get(&NetworkName::ingress())
            .and_then(|view| view.gateway(&self.identity.id));
        let mut here = BTreeSet::new();
        let kept: Vec<DesiredTask> =
            wanted.unproven.iter().filter_map(|task| self.as_before(task)).collect();
        let proven = wanted.tasks.iter().filter(|task| kept.iter().all(|kept| kept.id != task.id));
        let all: Vec<&DesiredTask> = proven.chain(&kept).collect();
        // A container that replaces another one may take its slot.
        let ids: BTreeSet<&TaskId> = all.iter().map(|task| &task.id).collect();
        self.state.tasks.retain(|id, task| task.docker.is_none() || ids.contains(id));
        for task in all {
            let service = task.service.as_ref();
            let networks: Vec<NetworkName> = match service.map(|id| snapshot.services.get(id)) {
                // The service is not one of ours, or not known yet.
                Some(None) => continue,
                Some(Some(view)) if is_intruder(task, &view.service) => {
                    self.engine_memory.refusals.push(intruder(task, &view.service));
                    continue;
                }
                Some(Some(view)) => view.service.task_networks().collect(),
                None => {
                    let given = task.endpoints.iter().map(|e| &e.network);
                    given.chain(&task.joins).cloned().collect::<BTreeSet<_>>().into_iter().collect()
                }
            };
            let place = match (&task.place, gateway) {
                (NetnsLocation::Netns(path), _) => TaskLocator::Netns(path.clone()),
                (NetnsLocation::Pid(pid), _) => TaskLocator::Pid(*pid),
                (NetnsLocation::Node, Some(gateway)) => TaskLocator::Address(IpAddr::V4(gateway)),
                (NetnsLocation::Node, None) => continue,
            };
            here.insert(task.id.clone());
            self.follow_container(task, place, networks);
        }
        let tasks = &mut self.state.tasks;
        tasks.retain(|id, task| task.docker.is_none() || here.contains(id));
    }

    /// Returns a container as the task that it has been so far. Returns `None` if it has been no task of a service.
    fn as_before(&self, task: &DesiredTask) -> Option<DesiredTask> {
        let before = self.state.tasks.get(&task.id).filter(|before| before.docker.is_some())?;
        Some(DesiredTask {
            service: Some(before.service.clone()?),
            slot: Some(before.slot),
            weight: Some(before.weight),
            labels: before.docker.as_ref().and_then(|docker| docker.labels.clone()),
            health: before.docker.as_ref().and_then(|docker| docker.health.clone()),
            ..task.clone()
        })
    }

    fn follow_container(
        &mut self,
        task: &DesiredTask,
        place: TaskLocator,
        networks: Vec<NetworkName>,
    ) {
        let docker = DockerTask {
            name: task.name.clone(),
            started_ms: task.started_ms,
            given: task.endpoints.clone(),
            addresses: task.docker.clone(),
            mesh_address: task.mesh_address,
            state: task.state,
            checked: task.checked,
            reason: task.reason.clone(),
            labels: task.labels.clone(),
            health: task.health.clone(),
        };
        let slot = self.slot_of(task);
        if let Some(present) = self.state.tasks.get_mut(&task.id) {
            let before = present.docker.as_ref().map(|docker| docker.started_ms);
            let again = present.place != place || before < Some(task.started_ms);
            if again {
                present.healthy = None;
                // A UDP socket of the earlier run must not make this one ready.
                if let Some(sockets) = &mut present.listeners {
                    sockets.ipv6.retain(|it| it.0 == Protocol::Tcp);
                    sockets.ipv4_only.retain(|it| it.0 == Protocol::Tcp);
                }
                let reason = "its container was restarted".to_owned();
                let pending = AttachState::Pending(reason);
                self.attach.insert(task.id.clone(), pending);
            }
            present.place = place;
            present.recovered = false;
            present.service.clone_from(&task.service);
            present.slot = slot;
            present.weight = task.weight.unwrap_or(1);
            present.docker = Some(docker);
            return;
        }
        // A new task that drains has no connections to finish.
        if task.state == TaskState::Draining {
            return;
        }
        let new = LocalTask {
            service: task.service.clone(),
            slot,
            weight: task.weight.unwrap_or(1),
            networks,
            docker: Some(docker),
            ..LocalTask::new(task.id.clone(), place)
        };
        self.state.tasks.insert(task.id.clone(), new);
    }

    /// Returns the slot of a task. Docker assigns no slots to tasks of global services, and Compose counts from 1 on each
    /// machine, so the node chooses one. If two nodes choose the same at once, the task with the greater ID gets another one.
    fn slot_of(&self, task: &DesiredTask) -> u32 {
        let (Some(service), None) = (&task.service, task.slot) else {
            return task.slot.unwrap_or_default();
        };
        let present = self.state.tasks.get(&task.id).filter(|it| it.service == task.service);
        let present = present.map(|present| present.slot);
        let taken = |slot: u32| {
            let mut others = self.snapshot.tasks_of(service).map(|view| &view.task);
            others.any(|other| other.slot == slot && other.id < task.id)
        };
        match present {
            Some(slot) if !taken(slot) => slot,
            _ => {
                let is_free = |slot: &u32| !self.taken_slots(service).contains(slot);
                task.number.filter(is_free).unwrap_or_else(|| self.free_slot(service))
            }
        }
    }

    /// Returns the TCP ports of which one must accept connections before the task gets flows. This
    /// applies only if neither the container has a HEALTHCHECK nor the service a health check. The
    /// result is empty if the task is known to be ready, or if that cannot be found out.
    pub fn awaited_ports(&self, task: &LocalTask) -> Vec<u16> {
        if !self.must_listen_first(task) {
            return Vec::new();
        }
        // A server that has opened a published UDP port may never use its TCP ports.
        let mut sockets = task.listeners.iter().flat_map(|it| it.ipv6.iter().chain(&it.ipv4_only));
        if sockets.any(|(protocol, _)| *protocol == Protocol::Udp) {
            return Vec::new();
        }
        let tcp = self.ports_of(task).filter(|port| port.protocol == Protocol::Tcp);
        let targets = tcp.flat_map(|port| port.pairs().map(|(_, target)| target));
        targets.take(TRIED).collect()
    }

    /// Returns true if a task has [`Self::awaited_ports`], or may have some once its primary is known.
    pub(crate) fn awaits_port(&self, task: &LocalTask) -> bool {
        !self.awaited_ports(task).is_empty()
            || self.must_listen_first(task) && self.awaits_primary(&task.id)
    }

    /// Returns true for a container that has no health check and has not been ready yet.
    fn must_listen_first(&self, task: &LocalTask) -> bool {
        let view = task.service.as_ref().and_then(|id| self.snapshot.services.get(id));
        task.docker.as_ref().is_some_and(|docker| !docker.checked)
            && task.healthy != Some(true)
            && view.is_some_and(|view| view.service.health.is_none())
    }

    /// Returns the reason why Docker or the task itself keeps a task of this node out of rotation.
    pub fn why_waiting(&self, id: &TaskId) -> Option<String> {
        let task = self.state.tasks.get(id)?;
        let docker = task.docker.as_ref()?;
        if let Some(reason) = &docker.reason {
            return Some(reason.clone());
        }
        if self.observed.stopping.contains(id) {
            return Some("Docker is about to stop its container".to_owned());
        }
        let ports = self.awaited_ports(task);
        let first = ports.first()?;
        Some(match ports.len() {
            1 => format!("nothing accepts connections on its port {first} yet"),
            _ => format!("nothing accepts connections on its port {first} or its other ports yet"),
        })
    }
}

/// Returns true if a container's label names a service of the Swarm although the Swarm did not
/// start the container.
fn is_intruder(task: &DesiredTask, service: &Service) -> bool {
    task.origin == Origin::Engine && service.is_of_swarm()
}

fn intruder(task: &DesiredTask, service: &Service) -> Finding {
    let text = format!(
        "its label portolan.service names Swarm service {}, but only the Swarm can start that service's tasks; \
         change the label, or scale the service",
        service.name
    );
    Finding { service: None, subject: Some(format!("container {}", task.name)), text }
}
