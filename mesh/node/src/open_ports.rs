//! Decides when a new container without a health check has opened its TCP ports. Until then, calls to its other ports are held.
//!
//! Nothing declares those ports, and servers often open a metrics port long before their main one. So a task is compared with
//! the service's earlier tasks. None of this is stored: a new agent reads the sockets again.

use std::collections::BTreeMap;

use portolan_model::{OpenPorts, ServiceId, Snapshot, TaskId, TaskState};

use crate::{Node, changes::Pass, state::LocalTask};

/// How long a service's first task has to open another port, after its last one.
const NEXT_PORT_TIMEOUT_MS: u64 = 5000;
/// The lowest port that Linux chooses for a socket. From here on, a server's ports may differ in each run.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The listening sockets of one run of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortReading {
    /// The start of that run, in Unix milliseconds.
    pub started_ms: u64,
    /// The TCP ports in ascending order, or `None` if the sockets cannot be listed.
    pub tcp: Option<Vec<u16>>,
}

/// How urgently a task's sockets have to be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortPhase {
    /// Callers wait for the task to open its ports.
    Opening,
    /// Only a closed port will tell that the task is stopping, because Podman does not announce that.
    Watched,
    /// Only the service's next task needs the readings.
    Settled,
}

/// The ports of this node's tasks, and those of each service's earlier tasks.
#[derive(Debug, Clone, Default)]
pub(crate) struct PortTracker {
    tasks: BTreeMap<TaskId, Tracked>,
    usual: BTreeMap<ServiceId, Vec<u16>>,
}

#[derive(Debug, Clone)]
struct Tracked {
    started_ms: u64,
    /// The time since which the task is opening its ports: its start, or the closing of a watched port.
    opening_since_ms: u64,
    is_watched: bool,
    /// The last change of the ports, in Unix milliseconds.
    changed_ms: u64,
    /// The time at which the task stops opening ports unless they change before.
    deadline_ms: u64,
    /// True once its sockets have been listed.
    is_read: bool,
    ports: OpenPorts,
}

impl Node {
    /// Returns the tasks whose sockets have to be read, each with its start.
    pub fn tracked_runs(&self) -> BTreeMap<TaskId, (u64, PortPhase)> {
        let tasks = self.port_tracker.tasks.iter();
        tasks.map(|(id, task)| (id.clone(), (task.started_ms, task.phase()))).collect()
    }

    /// Applies the readings and the time.
    pub(crate) fn follow_open_ports(&mut self, now_ms: u64) {
        for id in self.take_changes(Pass::OpenPorts) {
            self.port_tracker.learn(&self.snapshot, id);
        }

        let mut containers = self.docker.iter().flat_map(|engine| &engine.observed.containers);
        let is_podman = containers.any(|container| container.of_podman);

        let mut before = std::mem::take(&mut self.port_tracker.tasks);
        for task in self.state.tasks.values() {
            let Some((started_ms, hold_ms)) = self.held_run(task) else { continue };
            let known = before.remove(&task.id).filter(|known| known.started_ms == started_ms);
            let mut tracked = known.unwrap_or_else(|| Tracked::new(started_ms, now_ms));
            tracked.is_watched = is_podman && self.has_own_hold(task);

            let reading = self.observed.port_readings.get(&task.id);
            if let Some(reading) = reading.filter(|reading| reading.started_ms == started_ms) {
                tracked.take(reading, now_ms);
            }
            let usual = task.service.as_ref().and_then(|id| self.port_tracker.usual.get(id));
            tracked.judge(usual.map(Vec::as_slice), hold_ms, now_ms);
            self.port_tracker.tasks.insert(task.id.clone(), tracked);
        }
    }

    fn has_own_hold(&self, task: &LocalTask) -> bool {
        let view = task.service.as_ref().and_then(|id| self.snapshot.services.get(id));
        view.is_some_and(|view| view.port_owners().any(|owner| owner.hold_ms > Some(0)))
    }

    /// Returns the start and the hold of a container whose callers only its sockets can release.
    fn held_run(&self, task: &LocalTask) -> Option<(u64, u64)> {
        let docker = task.docker.as_ref().filter(|docker| !docker.checked)?;
        let view = self.snapshot.services.get(task.service.as_ref()?)?;
        let called = view.port_owners().filter(|owner| owner.has_vips());
        let hold_ms = called.map(|owner| owner.hold_ms.unwrap_or(self.settings.hold_ms)).max()?;

        (hold_ms > 0 && self.health_check(task).is_none())
            .then_some((docker.started_ms, hold_ms.into()))
    }
}

impl PortTracker {
    /// Returns the ports for a task's record.
    pub(crate) fn ports_of(&self, task: &TaskId) -> Option<OpenPorts> {
        // Other nodes would take unread ports for none, and expect none of the next task.
        let tracked = self.tasks.get(task).filter(|task| task.is_read || task.ports.is_opening)?;
        Some(tracked.ports.clone())
    }

    /// Returns the times at which tasks stop opening ports.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = u64> + '_ {
        self.tasks.values().filter(|task| task.ports.is_opening).map(|task| task.deadline_ms)
    }

    /// Remembers the ports of a service's running tasks, on whichever node.
    fn learn(&mut self, snapshot: &Snapshot, id: ServiceId) {
        let Some(view) = snapshot.services.get(&id) else {
            self.usual.remove(&id);
            return;
        };
        if !view.service.has_vips() {
            return;
        }

        let healthy = snapshot.tasks_of(&id).filter(|view| view.state == TaskState::Healthy);
        let all = healthy.filter_map(|view| view.task.open_ports.as_ref());
        let settled = all.filter(|ports| !ports.is_opening);
        if let Some(ports) = settled.max_by_key(|ports| ports.tcp.len()) {
            let usual = self.usual.entry(id).or_default();
            // A version that hangs before it listens says nothing about the next one.
            if !ports.tcp.is_empty() {
                usual.clone_from(&ports.tcp);
            }
        }
    }
}

impl Tracked {
    fn new(started_ms: u64, now_ms: u64) -> Self {
        let ports = OpenPorts { is_opening: true, ..OpenPorts::default() };
        Self {
            started_ms,
            opening_since_ms: started_ms,
            is_watched: false,
            changed_ms: now_ms,
            deadline_ms: u64::MAX,
            is_read: false,
            ports,
        }
    }

    const fn phase(&self) -> PortPhase {
        match (self.ports.is_opening, self.is_watched) {
            (true, _) => PortPhase::Opening,
            (false, true) => PortPhase::Watched,
            (false, false) => PortPhase::Settled,
        }
    }

    fn take(&mut self, reading: &PortReading, now_ms: u64) {
        // Callers must not wait for news that cannot come.
        let Some(tcp) = &reading.tcp else {
            self.ports.is_opening = false;
            return;
        };
        self.is_read = true;

        let is_closed = |port: &u16| *port < FIRST_EPHEMERAL_PORT && !tcp.contains(port);
        if self.phase() == PortPhase::Watched && self.ports.tcp.iter().any(is_closed) {
            self.ports.is_opening = true;
            self.opening_since_ms = now_ms;
        }
        self.ports.is_opening &= tcp.len() <= OpenPorts::MAX;

        // A server that is shutting down has closed its ports. Its successor still has to open them.
        let is_closing = tcp.is_empty() && !self.ports.is_opening;
        let listed = tcp.get(..OpenPorts::MAX).unwrap_or(tcp);
        if !is_closing && self.ports.tcp != listed {
            self.ports.tcp = listed.to_vec();
            self.changed_ms = now_ms;
        }
    }

    /// `usual` has the ports of the service's earlier tasks, if any are known.
    fn judge(&mut self, usual: Option<&[u16]>, hold_ms: u64, now_ms: u64) {
        let ports = &mut self.ports;
        // The clock may have been set back since the start.
        self.deadline_ms = self.opening_since_ms.min(self.changed_ms).min(now_ms) + hold_ms;
        if usual.is_none() && !ports.tcp.is_empty() {
            self.deadline_ms = self.deadline_ms.min(self.changed_ms + NEXT_PORT_TIMEOUT_MS);
        }

        let has_all = usual.is_some_and(|usual| covers(&ports.tcp, usual));
        let is_in_time = (self.changed_ms..self.deadline_ms).contains(&now_ms);
        ports.is_opening &= !has_all && is_in_time;
        ports.is_awaited = ports.is_opening && ports.tcp.is_empty() && usual.is_some();
    }
}

/// Returns true if a task has the usual ports. An ephemeral port stands for any other.
fn covers(open: &[u16], usual: &[u16]) -> bool {
    let ephemeral =
        |ports: &[u16]| ports.iter().filter(|port| **port >= FIRST_EPHEMERAL_PORT).count();
    let mut fixed = usual.iter().filter(|port| **port < FIRST_EPHEMERAL_PORT);

    fixed.all(|port| open.contains(port)) && ephemeral(open) >= ephemeral(usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watched_task_that_closes_a_port_holds_its_callers_again() {
        let usual = [80, 9090, 40_000];
        for (is_watched, left, expected) in [
            (true, &[][..], true),
            (true, &[9090, 40_000], true),
            (true, &[80, 9090], false),
            (false, &[], false),
        ] {
            let mut task = Tracked { is_watched, ..Tracked::new(0, 0) };
            let mut is_opening = |tcp: &[u16], now_ms| {
                task.take(&PortReading { started_ms: 0, tcp: Some(tcp.to_vec()) }, now_ms);
                task.judge(Some(&usual), 30_000, now_ms);
                task.ports.is_opening
            };

            assert!(!is_opening(&usual, 1000));
            assert_eq!(is_opening(left, 100_000), expected, "{left:?}");
            assert!(!is_opening(left, 130_000));
        }
    }
}
