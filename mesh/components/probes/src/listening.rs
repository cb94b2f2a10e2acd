//! Finds the published TCP ports at which this node's tasks do not listen. Only a refusal counts: a task that does not
//! answer may be overloaded, and would pass its load on to the next one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use base::publish;
use portolan_model::{
    ClosedPorts, INGRESS_NETWORK, Protocol, ServiceId, Snapshot, TaskId, TaskState,
};
use sandboxes::Inventory;
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::half_open::{self, Reply, Syn};

/// The time between two rounds over all ports, and the time that each port adds if there are more than 100.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const PER_PORT_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two looks at a port that is new, or has just opened or closed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a closed port gets these looks.
const RECHECK_WINDOW: Duration = Duration::from_mins(1);
/// The time that a new task has to open a port.
const START_PERIOD: Duration = Duration::from_secs(5);
/// The maximum number of ports in one look.
const MAX_BATCH: usize = 512;

/// The closed ports of this node's tasks.
pub type Closed = BTreeMap<TaskId, Vec<ClosedPorts>>;

type Key = (TaskId, u16);

/// Looks at the ports until it is told to end.
pub(crate) async fn follow(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    inventories: watch::Receiver<Inventory>,
    closed: watch::Sender<Closed>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let looking = async {
        // The runner's first snapshot has the tasks as the last agent stored them.
        let first = snapshots.wait_for(|snapshot| !snapshot.nodes.is_empty()).await;
        let Ok(mut ports) = first.map(|snapshot| Ports::inherit(&snapshot)) else { return };
        // The snapshot lacks drained tasks, so even an empty result has to replace the stored one.
        closed.send_replace(ports.closed());
        loop {
            let begun = Instant::now();
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let send = |syns: Vec<Syn>| async move { half_open::send(&syns).await };
            let mut found = ports.step(send, &snapshot, begun).await;
            mark_tasks_without_udp(&mut found, &snapshot, &inventories);
            publish(&closed, found);
            drop(snapshot);
            let next = ports.next().unwrap_or(begun + RECHECK_WINDOW);
            tokio::select! {
                () = sleep_until(next) => {}
                Ok(()) = snapshots.changed() => {}
            }
            sleep_until(begun + RECHECK_INTERVAL).await;
        }
    };
    ends.run_until_cancelled(looking).await;
    Ok(())
}

/// Sets [`ClosedPorts::lacks_udp`] for the tasks with a port that has never opened. A task that cannot be examined may have a socket.
fn mark_tasks_without_udp(
    closed: &mut Closed,
    snapshot: &Snapshot,
    inventories: &watch::Receiver<Inventory>,
) {
    let inventory = inventories.borrow().clone();
    // Until a new agent has found its tasks' namespaces, the last finding holds.
    for (id, ranges) in closed.iter_mut().filter(|(id, _)| inventory.sandbox_of(id).is_none()) {
        for ports in ranges {
            let last = snapshot.tasks.get(id).and_then(|view| view.task.closed_at(ports.first));
            ports.lacks_udp = last.is_some_and(|finding| finding.lacks_udp);
        }
    }
    let publishes_udp = |id: &TaskId| {
        let view = snapshot.services.get(snapshot.tasks.get(id)?.task.service.as_ref()?)?;
        Some(view.task_ports().any(|port| port.protocol == Protocol::Udp))
    };
    for sandbox in inventory.all.iter() {
        let mut ports = closed.get_mut(&sandbox.id).into_iter().flatten();
        if let Some(never_opened) = ports.find(|ports| !ports.were_open)
            && publishes_udp(&sandbox.id) == Some(true)
            && let Ok(netns) = &sandbox.netns
        {
            let sockets = block_in_place(|| {
                netns.with("cannot list its sockets", |inside| inside.listeners(Protocol::Udp))
            });
            never_opened.lacks_udp =
                sockets.is_ok_and(|sockets| sockets.iter().all(|socket| socket.ip().is_loopback()));
        }
    }
}

#[derive(Debug, Default)]
struct Ports {
    all: BTreeMap<Key, Port>,
    /// The ports at which a task of a service has listened on this node.
    opened: BTreeSet<(ServiceId, u16)>,
    /// The ranges with a port that stayed closed at the start of their task. The server opens these on demand, as FTP does.
    on_demand: BTreeSet<Key>,
    /// The findings of the last agent. They are kept until the catalog is complete, because until then a task's service may be unknown.
    inherited: Closed,
    next_round: Option<Instant>,
}

#[derive(Debug)]
struct Port {
    address: SocketAddr,
    service: ServiceId,
    /// The first port of its range, if it is in one.
    range: Option<u16>,
    /// The time of the first look.
    begun: Option<Instant>,
    has_listened: bool,
    /// The last answer, and the time since which it has been the same.
    last: Option<(Reply, Instant)>,
    is_closed: bool,
    /// True once the port has accepted or refused a SYN of this agent.
    has_answered: bool,
    due: Instant,
}

impl Ports {
    /// Starts with the closed ports in the records of this node's tasks.
    fn inherit(snapshot: &Snapshot) -> Self {
        let own = snapshot.tasks.values().filter(|view| view.node == snapshot.me);
        let with_closed = own.map(|view| &view.task).filter(|task| !task.closed.is_empty());
        let inherited = with_closed.map(|task| (task.id.clone(), task.closed.clone())).collect();
        Self { inherited, ..Self::default() }
    }

    /// Tries the ports that are due, and returns the closed ones. `send` returns the replies to some SYNs.
    async fn step<F: Future<Output = Vec<Reply>>>(
        &mut self,
        send: impl FnOnce(Vec<Syn>) -> F,
        snapshot: &Snapshot,
        now: Instant,
    ) -> Closed {
        self.follow(snapshot, now);
        let (keys, syns): (Vec<Key>, Vec<Syn>) = self.due(now).into_iter().unzip();
        for (key, reply) in keys.iter().zip(send(syns).await) {
            self.take(key, reply, now);
        }
        self.closed()
    }

    /// Adds the ports of new tasks, and forgets those of tasks that are not healthy any more.
    fn follow(&mut self, snapshot: &Snapshot, now: Instant) {
        let mut before = std::mem::take(&mut self.all);
        let own = snapshot.tasks.values().filter(|view| view.node == snapshot.me);
        for task in own.map(|view| &view.task).filter(|task| task.state == TaskState::Healthy) {
            let view = task.service.as_ref().and_then(|id| snapshot.services.get(id));
            let Some((view, endpoint)) = view.zip(task.endpoint(INGRESS_NETWORK)) else { continue };
            for published in view.task_ports().filter(|port| port.protocol == Protocol::Tcp) {
                let published = view.service.port_in(task.labels.as_ref(), published);
                for (_, target) in published.pairs() {
                    let (key, address) = ((task.id.clone(), target), (endpoint.ip, target).into());
                    let known = before.remove(&key).filter(|port| port.address == address);
                    let mut ranges = self.inherited.get(&task.id).into_iter().flatten();
                    let inherited = ranges.find(|ports| ports.contains(target));
                    if inherited.is_some_and(|ports| ports.were_open) {
                        self.opened.insert((view.service.id.clone(), target));
                    }
                    self.all.entry(key).or_insert_with(|| {
                        known.unwrap_or_else(|| Port {
                            address,
                            service: view.service.id.clone(),
                            range: (published.count > 1).then_some(published.target),
                            begun: None,
                            has_listened: inherited.is_some_and(|ports| ports.has_stopped),
                            last: None,
                            is_closed: inherited.is_some(),
                            has_answered: false,
                            due: now,
                        })
                    });
                }
            }
        }
        self.inherited.retain(|id, _| {
            !snapshot.synced
                && snapshot.tasks.get(id).is_some_and(|view| view.task.state == TaskState::Healthy)
        });
        self.on_demand.retain(|key| self.all.contains_key(key));
        self.opened.retain(|(service, _)| snapshot.services.contains_key(service));
        if self.next_round.is_none_or(|at| at <= now) {
            self.next_round =
                Some(now + ROUND_INTERVAL.max(PER_PORT_INTERVAL * self.all.len() as u32));
        }
    }

    /// Returns the ports to look at, those that have waited longest first.
    fn due(&self, now: Instant) -> Vec<(Key, Syn)> {
        let mut due: Vec<_> = self.all.iter().filter(|(_, port)| port.due <= now).collect();
        due.sort_by_key(|(_, port)| port.due);
        let first = due.into_iter().take(MAX_BATCH);
        first.map(|(key, port)| (key.clone(), Syn { to: port.address, task: None })).collect()
    }

    fn next(&self) -> Option<Instant> {
        self.all.values().map(|port| port.due).min()
    }

    fn take(&mut self, key: &Key, reply: Reply, now: Instant) {
        let Some(port) = self.all.get_mut(key) else { return };
        let since = port.last.filter(|(last, _)| *last == reply).map_or(now, |(_, since)| since);
        port.last = Some((reply, since));
        port.has_answered |= matches!(reply, Reply::Accepted | Reply::Refused);
        let (lasted, age) = (now - since, now - *port.begun.get_or_insert(now));
        let is_unsettled = match reply {
            Reply::Accepted => {
                (port.is_closed, port.has_listened) = (false, true);
                self.opened.insert((port.service.clone(), key.1));
                false
            }
            Reply::Refused => {
                let range = port.range.map(|first| (key.0.clone(), first));
                self.on_demand
                    .extend(range.clone().filter(|_| !port.has_listened && age >= START_PERIOD));
                let grace = if port.has_listened { RECHECK_INTERVAL } else { START_PERIOD };
                port.is_closed |= lasted >= grace && (range.is_none() || age >= START_PERIOD);
                lasted < RECHECK_WINDOW
                    && range.is_none_or(|range| !self.on_demand.contains(&range))
            }
            // An agent whose SYNs do not get through would otherwise keep the previous agent's finding for ever.
            Reply::Silent | Reply::Unsent if !port.has_answered && age >= RECHECK_WINDOW => {
                port.is_closed = false;
                false
            }
            Reply::Silent | Reply::Unsent => false,
        };
        port.due = self.next_round.filter(|_| !is_unsettled).unwrap_or(now + RECHECK_INTERVAL);
    }

    fn closed(&self) -> Closed {
        let mut tasks: BTreeMap<&TaskId, Vec<(u16, bool, bool)>> = BTreeMap::new();
        for ((task, number), port) in self.all.iter().filter(|(_, port)| port.is_closed) {
            if port.range.is_some_and(|first| self.on_demand.contains(&(task.clone(), first))) {
                continue;
            }
            let was_open = self.opened.contains(&(port.service.clone(), *number));
            tasks.entry(task).or_default().push((*number, was_open, port.has_listened));
        }
        let mut closed: Closed =
            tasks.into_iter().map(|(id, ports)| (id.clone(), ClosedPorts::join(ports))).collect();
        for (id, ranges) in &self.inherited {
            let is_untested = |ports: &&ClosedPorts| {
                !self.all.keys().any(|(task, port)| task == id && ports.contains(*port))
            };
            for ports in ranges.iter().filter(is_untested) {
                let of_task = closed.entry(id.clone()).or_default();
                of_task.push(*ports);
                of_task.truncate(ClosedPorts::MAX);
            }
        }
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Reply::{Accepted, Refused, Silent},
        *,
    };

    /// Gives a port one answer in each second. Returns `were_open` if the port is closed then.
    fn after(is_of_range: bool, replies: &[Reply]) -> Option<bool> {
        let (key, begin): (Key, _) = (("t1".parse().unwrap(), 80), Instant::now());
        let port = Port {
            address: ([10, 0, 0, 2], 80).into(),
            service: "web".parse().unwrap(),
            range: is_of_range.then_some(80),
            begun: None,
            has_listened: false,
            last: None,
            is_closed: false,
            has_answered: false,
            due: begin,
        };
        let mut ports = Ports { all: [(key.clone(), port)].into(), ..Ports::default() };
        for (second, reply) in (0..).zip(replies) {
            ports.take(&key, *reply, begin + RECHECK_INTERVAL * second);
        }
        ports.closed().get(&key.0).map(|closed| closed[0].were_open)
    }

    #[tokio::test]
    async fn a_kernel_that_cannot_send_neither_closes_nor_opens_a_port() {
        let (mut ports, mut now) = (Ports::default(), Instant::now());
        let mut is_closed_after_a_minute = async |snapshot: &Snapshot, reply| {
            for _ in 0..60 {
                now += RECHECK_INTERVAL;
                ports.step(|syns| std::future::ready(vec![reply; syns.len()]), snapshot, now).await;
            }
            !ports.closed().is_empty()
        };
        let snapshot = portolan_fixtures::context().snapshot;
        assert!(!is_closed_after_a_minute(&snapshot, Reply::Unsent).await);
        assert!(is_closed_after_a_minute(&snapshot, Refused).await);
        assert!(is_closed_after_a_minute(&snapshot, Reply::Unsent).await);
        let without_task = Snapshot::empty(snapshot.me);
        assert!(!is_closed_after_a_minute(&without_task, Refused).await);
    }

    #[tokio::test]
    async fn a_port_that_the_last_agent_found_closed_stays_so_until_it_accepts() {
        let mut now = Instant::now();
        let mut look = async |ports: &mut Ports, snapshot: &Snapshot, reply| {
            now += ROUND_INTERVAL;
            ports.step(|syns| std::future::ready(vec![reply; syns.len()]), snapshot, now).await
        };
        let complete = portolan_fixtures::context().snapshot;
        let mut incomplete = Snapshot { synced: false, ..Snapshot::clone(&complete) };
        incomplete.services.clear();
        for first_reply in [Accepted, Refused] {
            let mut last_agent = Ports::default();
            for reply in [first_reply, Refused, Refused] {
                look(&mut last_agent, &complete, reply).await;
            }
            let stored = last_agent.closed();
            assert!(!stored.is_empty());

            let mut ports = Ports { inherited: stored.clone(), ..Ports::default() };
            assert_eq!(look(&mut ports, &incomplete, Refused).await, stored);
            assert_eq!(look(&mut ports, &complete, Refused).await, stored);
            assert_eq!(look(&mut ports, &complete, Accepted).await, Closed::new());
            assert_eq!(look(&mut ports, &incomplete, Accepted).await, Closed::new());
        }
    }

    #[tokio::test]
    async fn an_inherited_closed_port_is_forgotten_without_an_answer() {
        let snapshot = portolan_fixtures::context().snapshot;
        let mut now = Instant::now();
        let mut look = async |ports: &mut Ports, reply| {
            now += RECHECK_WINDOW;
            ports.step(|syns| std::future::ready(vec![reply; syns.len()]), &snapshot, now).await
        };
        let mut last_agent = Ports::default();
        look(&mut last_agent, Refused).await;
        let stored = look(&mut last_agent, Refused).await;
        assert!(!stored.is_empty());

        for (first_reply, expected) in [(Silent, &Closed::new()), (Refused, &stored)] {
            let mut ports = Ports { inherited: stored.clone(), ..Ports::default() };
            assert_eq!(look(&mut ports, first_reply).await, stored);
            assert_eq!(look(&mut ports, Reply::Unsent).await, *expected);
        }
    }

    #[tokio::test]
    async fn a_closed_port_of_an_unknown_primary_is_kept_beside_the_ports_of_the_canary() {
        let complete = portolan_fixtures::context().snapshot;
        let incomplete = Snapshot { synced: false, ..Snapshot::clone(&complete) };
        let stored = Closed::from([("t1".parse().unwrap(), ClosedPorts::join([(99, true, true)]))]);
        let mut ports = Ports { inherited: stored.clone(), ..Ports::default() };
        let accept = |syns: Vec<Syn>| std::future::ready(vec![Accepted; syns.len()]);
        assert_eq!(ports.step(accept, &incomplete, Instant::now()).await, stored);
        assert_eq!(ports.step(accept, &complete, Instant::now()).await, Closed::new());
    }

    #[tokio::test]
    async fn a_new_agent_reports_even_an_empty_result() {
        let mut drained = Snapshot::clone(&portolan_fixtures::context().snapshot);
        drained.tasks.clear();
        let snapshots = watch::Sender::new(Arc::new(drained));
        let inventories = watch::Sender::default();
        let (sender, mut closed) = watch::channel(Closed::new());
        let ends = CancellationToken::new();
        let mut running = tokio::task::JoinSet::new();
        running.spawn(follow(snapshots.subscribe(), inventories.subscribe(), sender, ends));
        tokio::time::timeout(ROUND_INTERVAL, closed.changed()).await.unwrap().unwrap();
    }

    #[test]
    fn a_port_is_closed_after_two_refusals_and_until_it_accepts() {
        assert_eq!(after(false, &[Accepted, Refused]), None);
        assert_eq!(after(false, &[Accepted, Refused, Refused]), Some(true));
        assert_eq!(after(false, &[Accepted, Refused, Refused, Silent, Refused]), Some(true));
        assert_eq!(after(false, &[Accepted, Refused, Refused, Accepted]), None);
        assert_eq!(after(false, &[Accepted, Silent, Silent, Silent]), None);
    }

    #[test]
    fn a_new_task_has_time_to_open_its_port() {
        assert_eq!(after(false, &[Refused; 5]), None);
        assert_eq!(after(false, &[Refused; 6]), Some(false));
    }

    #[test]
    fn a_port_of_a_range_that_opens_on_demand_is_not_missed_afterwards() {
        assert_eq!(after(true, &[[Refused; 9], [Accepted; 9], [Refused; 9]].concat()), None);
        assert_eq!(after(true, &[[Accepted; 9], [Refused; 9]].concat()), Some(true));
    }
}
