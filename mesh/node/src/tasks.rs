//! The tasks of this node: adding, draining, removing and attaching them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use portolan_model::{
    Endpoint, NetworkName, Protocol, Service, ServiceId, Standing, TaskId, TaskState, UdpTimeout,
    claims,
};

use portolan_overlay::{AttachEndpoint, DeliveryRequest, PortRange};
use portolan_provider::{StaticTask, TaskLocator};
use sha2::{Digest, Sha256};

use super::{Node, state::LocalTask};

/// The state of a task's attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachState {
    /// The task is not attached, for this reason. The agent tries again.
    Pending(String),
    /// The task is attached, or needs no attachment.
    Attached,
}

/// A reason to refuse a change of a task. After an error nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TaskError {
    #[error("{0}")]
    NeedsManager(String),
    #[error(
        "there is no service '{0}'; `portolan services` lists them, `portolan apply` declares one"
    )]
    NoService(String),
    #[error(
        "there is no network '{0}'; `portolan networks` lists them, `portolan apply` declares one"
    )]
    NoNetwork(String),
    #[error("there is no task '{0}' on this node; `portolan tasks` shows where each one runs")]
    NoTask(String),
    #[error("several task IDs start with '{0}'; give more characters")]
    Ambiguous(String),
    #[error("task {task} is already in {place}")]
    PlaceTaken { task: TaskId, place: String },
    #[error(
        "slot {slot} of service {service} is taken by task {task} on {node}; remove that task first, or leave out --slot"
    )]
    SlotTaken { slot: u32, service: String, task: TaskId, node: String },
    #[error("slot 0 does not exist; the first slot is 1")]
    SlotZero,
    #[error(
        "{0} is an overlay address, and Portolan assigns those itself; specify the task's network namespace with --netns or --pid"
    )]
    OverlayAddress(IpAddr),
    #[error(
        "{0} is a loopback address, which other nodes cannot reach; give one that every node can reach, such as the node's own"
    )]
    Loopback(IpAddr),
    #[error("{0} cannot be the address of a task")]
    NoAddress(IpAddr),
    #[error(
        "{0} is an attachment, and only service tasks can be drained; `portolan detach` removes it"
    )]
    NotDrainable(TaskId),
    #[error(
        "this node is draining, so its tasks get no new connections; `portolan node activate` ends the drain"
    )]
    NodeDrains,
    #[error("an attachment needs a network namespace: --netns PATH or --pid N")]
    AttachAddress,
    #[error(
        "task {task} is Docker's container {container}; stop it with Docker (`docker service scale`, `docker stop`), or take it out of rotation with `portolan task drain`"
    )]
    Container { task: TaskId, container: String },
}

impl Node {
    /// Adds a task to a service. `id` must be new, or that of a recovered attachment. The task gets its addresses at the next
    /// refresh.
    pub fn add_task(
        &mut self,
        id: TaskId,
        service: &str,
        place: TaskLocator,
        slot: Option<u32>,
        weight: Option<u16>,
        file: Option<String>,
    ) -> Result<(), TaskError> {
        let view = self
            .snapshot
            .find_service(service)
            .ok_or_else(|| TaskError::NoService(service.to_owned()))?;
        let service = std::sync::Arc::clone(&view.service);
        if let Some(refusal) = self.bars_task(&service, false) {
            return Err(TaskError::NeedsManager(format!("{}; {}", refusal.reason, refusal.remedy)));
        }
        if file.is_none() && self.state.draining_since_ms.is_some() {
            return Err(TaskError::NodeDrains);
        }
        self.check_place(&service.id, &place)?;
        let slot = match slot {
            Some(0) => return Err(TaskError::SlotZero),
            Some(slot) => {
                if let Some((task, node)) = self.slot_holder(&service.id, slot) {
                    let service = service.name.clone();
                    return Err(TaskError::SlotTaken { slot, service, task, node });
                }
                slot
            }
            None => self.free_slot(&service.id),
        };
        let task = LocalTask {
            slot,
            weight: weight.unwrap_or(1),
            networks: service.task_networks().collect(),
            service: Some(service.id.clone()),
            endpoints: self
                .state
                .tasks
                .remove(&id)
                .map(|recovered| recovered.endpoints)
                .unwrap_or_default(),
            file,
            ..LocalTask::new(id.clone(), place)
        };
        self.state.tasks.insert(id, task);
        Ok(())
    }

    /// Returns the task that an earlier `task add` has created for the same service and place, and gives it the weight. A
    /// scheduler repeats the command when it restarts a job.
    pub fn repeat_task(
        &mut self,
        service: &str,
        place: &TaskLocator,
        slot: Option<u32>,
        weight: Option<u16>,
    ) -> Option<TaskId> {
        let service = &self.snapshot.find_service(service)?.service.id;
        let task = self.state.tasks.values_mut().find(|task| {
            let is_added = task.file.is_none() && task.docker.is_none();
            is_added
                && task.place == *place
                && task.service.as_ref() == Some(service)
                && task.drain_until_ms.is_none()
                && slot.is_none_or(|slot| slot == task.slot)
        })?;
        task.weight = weight.unwrap_or(task.weight);
        Some(task.id.clone())
    }

    /// Connects a namespace to a network without making it a task of a service.
    pub fn attach(
        &mut self,
        id: TaskId,
        network: &str,
        place: TaskLocator,
    ) -> Result<(), TaskError> {
        let name = self
            .snapshot
            .networks
            .keys()
            .find(|name| name.as_str() == network)
            .ok_or_else(|| TaskError::NoNetwork(network.to_owned()))?
            .clone();
        if matches!(place, TaskLocator::Address(_)) {
            return Err(TaskError::AttachAddress);
        }
        let there = self
            .state
            .tasks
            .values()
            .find(|t| t.service.is_none() && t.place == place && t.networks.contains(&name));
        if let Some(task) = there {
            return Err(TaskError::PlaceTaken { task: task.id.clone(), place: describe(&place) });
        }
        let task = LocalTask { networks: vec![name], ..LocalTask::new(id.clone(), place) };
        self.state.tasks.insert(id, task);
        Ok(())
    }

    /// Updates this node's tasks of a stack file. Adds new tasks, and drains tasks that are no
    /// longer in the file.
    pub fn set_static_tasks(
        &mut self,
        file: &str,
        wanted: &[StaticTask],
        now_ms: u64,
    ) -> Result<(), Vec<TaskError>> {
        let mut kept = BTreeSet::new();
        let mut errors = Vec::new();
        let me = self.identity.name.clone();
        for task in wanted.iter().filter(|task| task.node == me) {
            let place = task.place.clone();
            let id = static_id(&me, file, &task.service, &place);
            kept.insert(id.clone());
            if let Some(present) = self.state.tasks.get_mut(&id).filter(|task| !task.recovered) {
                present.slot = task.slot.unwrap_or(present.slot);
                present.weight = task.weight.unwrap_or(1);
                present.drain_until_ms = None;
            } else if let Err(error) = self.add_task(
                id,
                task.service.as_str(),
                place,
                task.slot,
                task.weight,
                Some(file.to_owned()),
            ) {
                errors.push(error);
            }
        }
        let over = self.state.tasks.values().filter(|t| t.file.as_deref() == Some(file));
        let over: Vec<TaskId> =
            over.map(|t| t.id.clone()).filter(|id| !kept.contains(id)).collect();
        for id in over {
            if let Err(error) = self.drain_task(&id, now_ms) {
                errors.push(error);
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Returns the reason why a task lacks an address, worded for the user.
    fn why_no_address(&self, task: &LocalTask) -> String {
        let missing =
            task.networks.iter().find(|n| task.endpoints.iter().all(|e| e.network != **n));
        let network = missing.and_then(|name| self.snapshot.networks.get(name));
        if let Some(view) = network.filter(|view| view.network.own_range.is_some()) {
            let name = &view.network.name;
            return format!(
                "Docker assigns the addresses of network {name}; connect the container with `docker network connect {name} CONTAINER`"
            );
        }
        match missing {
            Some(network) => match claims::slice(&self.snapshot, self.identity.id, network, 0) {
                Err(error) => error.to_string(),
                Ok(_) => format!("network {network} has no free address on this node"),
            },
            None if task.networks.is_empty() => {
                "the service is on no network and publishes no port; there is nothing to attach to"
                    .to_owned()
            }
            None => "this node has no addresses on the network yet; try again".to_owned(),
        }
    }

    /// Removes a task at once. Its flows end.
    pub fn remove_task(&mut self, id: &TaskId) -> Option<LocalTask> {
        self.state.tasks.remove(id)
    }

    /// Removes a task at a user's request.
    pub fn end_task(&mut self, id: &TaskId) -> Result<(), TaskError> {
        let docker = self.state.tasks.get(id).and_then(|t| t.docker.as_ref());
        if let Some(docker) = docker {
            return Err(TaskError::Container { task: id.clone(), container: docker.name.clone() });
        }
        self.remove_task(id);
        Ok(())
    }

    /// Starts to drain a task. The task is removed at the end of the drain.
    pub fn drain_task(&mut self, id: &TaskId, now_ms: u64) -> Result<(), TaskError> {
        let drain_ms = match self.state.tasks.get(id) {
            Some(task) if task.service.is_none() => {
                return Err(TaskError::NotDrainable(id.clone()));
            }
            Some(task) => self.drain_ms(task),
            None => return Err(TaskError::NoTask(id.to_string())),
        };
        if let Some(task) = self.state.tasks.get_mut(id) {
            task.drain_until_ms.get_or_insert(now_ms + u64::from(drain_ms));
        }
        Ok(())
    }

    /// Finds a task of this node by its ID, the start of its ID, or its name.
    pub fn find_task(&self, name: &str) -> Result<TaskId, TaskError> {
        let tasks = &self.state.tasks;
        if let Some(task) = tasks.values().find(|t| t.id.as_str() == name) {
            return Ok(task.id.clone());
        }
        let named = |task: &&LocalTask| {
            let view = self.view_of(&task.id);
            view.is_some_and(|v| self.snapshot.task_name(&v.task) == name)
                || (!name.is_empty() && task.id.as_str().starts_with(name))
        };
        let mut found = tasks.values().filter(named);
        match (found.next(), found.next()) {
            (Some(task), None) => Ok(task.id.clone()),
            (Some(_), Some(_)) => Err(TaskError::Ambiguous(name.to_owned())),
            (None, _) => Err(TaskError::NoTask(name.to_owned())),
        }
    }

    /// Returns the reason why a task of this node lacks an address on one of its networks, or
    /// `None` if it has all.
    pub fn lacks_address(&self, task: &LocalTask) -> Option<String> {
        let there = |network: &NetworkName| task.endpoints.iter().any(|e| e.network == *network);
        // A container whose ports Docker itself serves needs no address.
        let some = !task.endpoints.is_empty() || task.docker.is_some() && task.networks.is_empty();
        let complete = some && task.networks.iter().all(there);
        (!complete && !task.recovered).then(|| self.why_no_address(task))
    }

    /// Returns the desired attachments of all tasks. If a network is unavailable, the task is still
    /// attached to the others.
    pub fn wanted_attachments(&self) -> BTreeMap<TaskId, (TaskLocator, Vec<AttachEndpoint>)> {
        let tasks = self.state.tasks.values();
        let attachable =
            tasks.filter(|task| !task.recovered && !matches!(task.place, TaskLocator::Address(_)));
        attachable
            .filter_map(|task| {
                let endpoints = task.endpoints.iter().filter(|e| !is_given(task, e));
                let served = self.served(task);
                let wanted: Vec<AttachEndpoint> =
                    endpoints.filter_map(|e| self.wanted(task, e, &served)).collect();
                let somewhere = !wanted.is_empty();
                somewhere.then(|| (task.id.clone(), (task.place.clone(), wanted)))
            })
            .collect()
    }

    /// Returns true for a canary's task until a restarted agent has heard of the primary, or its catalog is complete.
    pub fn awaits_primary(&self, id: &TaskId) -> bool {
        let service = self.state.tasks.get(id).and_then(|task| task.service.as_ref());
        let Some(view) = service.and_then(|service| self.snapshot.services.get(service)) else {
            return false;
        };
        !self.snapshot.synced && view.service.canary.is_some() && view.links.primary.is_none()
    }

    /// Returns the ports at which a task serves clients outside, true if these include IPv6 clients, and the idle
    /// timeout of their UDP flows.
    fn served(&self, task: &LocalTask) -> (BTreeSet<PortRange>, bool, UdpTimeout) {
        let service = task.service.as_ref();
        let Some(view) = service.and_then(|id| self.snapshot.services.get(id)) else {
            return Default::default();
        };
        let ports = self.ports_of(task).map(|port| PortRange {
            protocol: port.protocol,
            first: port.target,
            last: port.target.saturating_add(port.count.saturating_sub(1)),
        });
        let listens = self.listeners(task).is_some_and(|it| !it.ipv6.is_empty());
        (
            ports.collect(),
            listens
                || self.observed.ipv6
                    && (view.port_owners().any(|owner| owner.ipv6) || task.has_ipv6),
            view.service.udp_timeout(),
        )
    }

    fn wanted(
        &self,
        task: &LocalTask,
        endpoint: &Endpoint,
        (ports, ipv6, udp_timeout): &(BTreeSet<PortRange>, bool, UdpTimeout),
    ) -> Option<AttachEndpoint> {
        let view = self.snapshot.networks.get(&endpoint.network)?;
        let IpAddr::V4(address) = endpoint.ip else {
            return None;
        };
        // Clients from outside use only the ingress network.
        let is_ingress = endpoint.network == NetworkName::ingress();
        let ports = ports.iter().filter(|_| is_ingress).copied();
        Some(AttachEndpoint {
            network: endpoint.network.clone(),
            vni: view.network.vni,
            subnet: view.network.subnet,
            own_range: view.network.own_range,
            address,
            mac: endpoint.mac?,
            gateway: view.gateway(&self.identity.id)?,
            udp: ports.clone().filter(|ports| ports.protocol == Protocol::Udp).collect(),
            udp_timeout: *udp_timeout,
            delivery: if is_ingress { self.delivery(task) } else { DeliveryRequest::default() },
            ipv6: ports.filter(|_| *ipv6).collect(),
        })
    }

    /// Stores the state of a task's attachment. Returns true if it has changed.
    pub fn set_attached(&mut self, id: &TaskId, state: AttachState) -> bool {
        if state != AttachState::Attached {
            self.set_has_ipv6(id, false);
        }
        self.attach.insert(id.clone(), state.clone()) != Some(state)
    }

    /// Returns true if a task is attached or needs no attachment.
    pub fn is_attached(&self, id: &TaskId) -> bool {
        self.attach.get(id) == Some(&AttachState::Attached)
    }

    /// Returns the state of each task's attachment.
    pub fn attach_states(&self) -> &BTreeMap<TaskId, AttachState> {
        &self.attach
    }

    /// Forgets the attachments of removed tasks. Marks tasks that need no attachment as attached:
    /// tasks without a namespace, and containers that are only on Docker's networks.
    pub(crate) fn settle_attachments(&mut self) {
        let tasks = &self.state.tasks;
        self.attach.retain(|id, _| tasks.contains_key(id));
        for task in tasks.values() {
            let of_docker = task.docker.is_some()
                && task.networks.len() == task.endpoints.len()
                && task.endpoints.iter().all(|e| is_given(task, e));
            if matches!(task.place, TaskLocator::Address(_)) || of_docker {
                self.attach.insert(task.id.clone(), AttachState::Attached);
            }
        }
    }

    /// Stores the start time of a task's process.
    pub fn set_pid_started(&mut self, id: &TaskId, started: Option<u64>) {
        if let Some(task) = self.state.tasks.get_mut(id) {
            task.pid_started = started;
        }
    }

    /// Notes that a task's namespace is gone. A task of a stack file waits for a new namespace. A
    /// task of Docker waits for Docker's report. All others are removed.
    pub fn namespace_gone(&mut self, id: &TaskId) {
        self.state.driver.endpoints.remove(id);
        let waits = self
            .state
            .tasks
            .get(id)
            .is_some_and(|task| task.file.is_some() || task.docker.is_some());
        if waits {
            let reason = "its network namespace is gone".to_owned();
            self.set_attached(id, AttachState::Pending(reason));
        } else {
            self.state.tasks.remove(id);
        }
    }

    /// Returns the time for which a task keeps its flows while it drains, in milliseconds.
    pub(crate) fn drain_ms(&self, task: &LocalTask) -> u32 {
        let view = task.service.as_ref().and_then(|id| self.snapshot.services.get(id));
        view.map_or(Service::DEFAULT_DRAIN_MS, |view| view.service.drain_ms)
    }

    /// Returns the longest drain of this node's tasks in milliseconds, or 0 if there are none.
    pub fn longest_drain_ms(&self) -> u32 {
        let tasks = self.state.tasks.values().filter(|task| task.service.is_some());
        tasks.map(|task| self.drain_ms(task)).max().unwrap_or(0)
    }

    /// Returns true if the task's drain has ended but the task still exists. This happens if the
    /// whole node drains, or if a user drained a task that Docker still runs. The task's record is
    /// withheld until the node is active again or Docker ends the task.
    pub(crate) fn drained(&self, task: &LocalTask, now_ms: u64) -> bool {
        let since = self.state.draining_since_ms;
        let with_node = since.map(|since| since + u64::from(self.drain_ms(task)));
        let own = task.drain_until_ms.filter(|_| task.docker.is_some());
        let until = [with_node, own].into_iter().flatten().min();
        task.service.is_some() && until.is_some_and(|until| until <= now_ms)
    }

    fn check_place(&self, service: &ServiceId, place: &TaskLocator) -> Result<(), TaskError> {
        if let TaskLocator::Address(ip) = place {
            if ip.is_loopback() {
                return Err(TaskError::Loopback(*ip));
            }
            if ip.is_unspecified() || ip.is_multicast() {
                return Err(TaskError::NoAddress(*ip));
            }
            if self.is_foreign_overlay_address(*ip) {
                return Err(TaskError::OverlayAddress(*ip));
            }
        }
        let there = self.state.tasks.values().find(|t| {
            t.place == *place && t.service.as_ref() == Some(service) && t.drain_until_ms.is_none()
        });
        match there {
            Some(task) => {
                Err(TaskError::PlaceTaken { task: task.id.clone(), place: describe(place) })
            }
            None => Ok(()),
        }
    }

    /// Returns true if an address belongs to a network's subnet but is not this node's gateway
    /// there. A process of the node itself may use the gateway's address.
    fn is_foreign_overlay_address(&self, ip: IpAddr) -> bool {
        let IpAddr::V4(ip) = ip else { return false };
        let networks = self.snapshot.networks.values();
        networks
            .filter(|view| view.network.ranges().any(|range| range.contains(ip)))
            .any(|view| view.gateway(&self.identity.id) != Some(ip))
    }

    /// Returns the task that has a slot of a service and does not drain, with the name of its node.
    fn slot_holder(&self, service: &ServiceId, slot: u32) -> Option<(TaskId, String)> {
        let here = self.state.tasks.values().find(|task| {
            task.service.as_ref() == Some(service)
                && task.slot == slot
                && task.drain_until_ms.is_none()
        });
        if let Some(task) = here {
            return Some((task.id.clone(), self.identity.name.clone()));
        }
        let elsewhere = self.snapshot.tasks_of(service).find(|view| {
            view.node != self.identity.id
                && view.task.slot == slot
                && view.state != TaskState::Draining
                && view.standing < Standing::Silent
        })?;
        let node = self.snapshot.node_name(&elsewhere.node);
        Some((elsewhere.task.id.clone(), node))
    }

    pub(crate) fn free_slot(&self, service: &ServiceId) -> u32 {
        let taken = self.taken_slots(service);
        (1..u32::MAX).find(|slot| !taken.contains(slot)).unwrap_or(u32::MAX)
    }

    pub(crate) fn taken_slots(&self, service: &ServiceId) -> BTreeSet<u32> {
        let elsewhere = self.snapshot.tasks_of(service);
        let elsewhere = elsewhere
            .filter(|view| view.node != self.identity.id && view.standing != Standing::Lost);
        let elsewhere = elsewhere.map(|view| view.task.slot);
        let here = self.state.tasks.values().filter(|t| t.service.as_ref() == Some(service));
        elsewhere.chain(here.map(|t| t.slot)).collect()
    }
}

/// Returns true if Docker provides the address and the interface of an endpoint.
pub(crate) fn is_given(task: &LocalTask, endpoint: &Endpoint) -> bool {
    let given = task.docker.iter().flat_map(|docker| &docker.given);
    given.into_iter().any(|given| given.network == endpoint.network)
}

/// Describes a place for the user.
pub(crate) fn describe(place: &TaskLocator) -> String {
    match place {
        TaskLocator::Netns(path) => path.display().to_string(),
        TaskLocator::Pid(pid) => format!("the namespace of process {pid}"),
        TaskLocator::Address(ip) => ip.to_string(),
    }
}

/// Returns the ID of a task of a stack file. It is the same at every start, but differs between
/// nodes, because the file may name the same place on several nodes.
pub(crate) fn static_id(
    node: &str,
    file: &str,
    service: &ServiceId,
    place: &TaskLocator,
) -> TaskId {
    let text = format!("{node}\0{file}\0{service}\0{}", describe(place));
    let digest = Sha256::digest(text);
    let hex: String = digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    #[expect(clippy::expect_used, reason = "twelve hexadecimal digits are a valid ID")]
    hex.parse().expect("a valid ID")
}
