//! Finds the published ports at which this node's tasks listen on `[::]`, for `ipv6_clients = "auto"`, and the UDP sockets of
//! tasks that have opened no TCP port yet.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    sync::Arc,
    time::Duration,
};

use base::publish;
use portolan_model::{Listeners, Protocol, Snapshot, Task, TaskId};
use sandboxes::{Inventory, Netns, NetnsError};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};

/// The first and the longest interval between two readings of a task. A change of its record begins with the first again.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The least interval for a task whose change would fail clients, and the time that each task of the node adds to it.
const MIN_WATCHED_INTERVAL: Duration = Duration::from_secs(2);
const PER_TASK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a task with a UDP socket still waits for its TCP ports, if those have other numbers. Their clients are
/// held meanwhile, and a server that needs longer is not kept from its UDP clients.
const OTHER_PORTS_GRACE: Duration = Duration::from_secs(10);

type Ports = BTreeSet<(Protocol, u16)>;

struct Reading {
    task: Arc<Task>,
    ports: Ports,
    found: Listeners,
    pause: Duration,
    due: Instant,
    first: Instant,
}

pub(crate) async fn follow(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut inventories: watch::Receiver<Inventory>,
    results: watch::Sender<BTreeMap<TaskId, Listeners>>,
) {
    let (mut readings, mut has_warned) = (BTreeMap::<TaskId, Reading>::new(), false);
    loop {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let sandboxes = Arc::clone(&inventories.borrow_and_update().all);
        let (mut before, now) = (std::mem::take(&mut readings), Instant::now());
        let watched_interval =
            (PER_TASK_INTERVAL * before.len() as u32).clamp(MIN_WATCHED_INTERVAL, INTERVAL.1);
        for sandbox in sandboxes.iter() {
            let task = snapshot.tasks.get(&sandbox.id).filter(|it| {
                let has_udp =
                    || target_ports(&snapshot, &it.task).iter().any(|port| port.0 == Protocol::Udp);
                it.task.listeners.is_some() || it.task.awaits_port && has_udp()
            });
            let (Some(task), Ok(netns)) = (task.map(|it| Arc::clone(&it.task)), &sandbox.netns)
            else {
                continue;
            };
            let ports = target_ports(&snapshot, &task);
            let known = before.remove(&task.id).filter(|it| it.task == task && it.ports == ports);
            let mut reading = known.unwrap_or(Reading {
                task,
                ports,
                found: Listeners::default(),
                pause: INTERVAL.0,
                due: now,
                first: now,
            });
            // Readings that are nearly due happen together, so that an idle agent wakes up less often.
            if reading.due <= now + reading.pause / 4 {
                reading.found = block_in_place(|| read(netns, &reading.ports, &mut has_warned));
                // A UDP socket makes a task ready, so a server first gets some seconds to open its TCP port too.
                let lacks_udp =
                    |port: &(Protocol, u16)| !reading.ports.contains(&(Protocol::Udp, port.1));
                let is_early = reading.pause < MIN_WATCHED_INTERVAL
                    || now < reading.first + OTHER_PORTS_GRACE
                        && reading.ports.iter().any(lacks_udp);
                if reading.task.awaits_port && is_early {
                    reading.found.ipv6.retain(|it| it.0 == Protocol::Tcp);
                    reading.found.ipv4_only.retain(|it| it.0 == Protocol::Tcp);
                }
                // Clients fail until such a task's next reading, if it opens its UDP port or closes its IPv6 socket.
                let is_watched = reading.task.awaits_port || !reading.found.ipv6.is_empty();
                let longest = if is_watched { watched_interval } else { INTERVAL.1 };
                reading.due = now + reading.pause;
                reading.pause = longest.min(reading.pause * 2);
            }
            readings.insert(sandbox.id.clone(), reading);
        }
        publish(&results, readings.iter().map(|(id, it)| (id.clone(), it.found.clone())).collect());
        let due = readings.values().map(|it| it.due).min();
        tokio::select! {
            changed = snapshots.changed() => if changed.is_err() { return },
            Ok(()) = inventories.changed() => {}
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
        }
    }
}

fn target_ports(snapshot: &Snapshot, task: &Task) -> Ports {
    let Some(view) = task.service.as_ref().and_then(|id| snapshot.services.get(id)) else {
        return Ports::new();
    };
    let mut ports: Vec<_> =
        view.task_ports().map(|port| view.service.port_in(task.labels.as_ref(), port)).collect();
    // A long range must not displace single ports.
    ports.sort_by_key(|port| port.count);
    ports
        .iter()
        .flat_map(|port| port.pairs().map(|(_, target)| (port.protocol, target)))
        .take(Listeners::MAX)
        .collect()
}

/// Returns the ports that have a socket. A port that cannot be examined is left out, and so keeps its last finding.
fn read(netns: &Netns, ports: &Ports, has_warned: &mut bool) -> Listeners {
    let mut found = Listeners::default();
    for protocol in ports.iter().map(|port| port.0).collect::<BTreeSet<_>>() {
        let sockets = netns.with("cannot list its sockets", |inside| inside.listeners(protocol));
        if let Err(NetnsError::Failed(error)) = &sockets
            && !std::mem::replace(has_warned, true)
        {
            tracing::warn!(
                error,
                "cannot tell if a task listens on IPv6; set `ipv6` for its service"
            );
        }
        for port in ports.iter().filter(|port| port.0 == protocol) {
            let mut sockets = sockets.iter().flatten().filter(|it| it.port() == port.1);
            if sockets.clone().any(|it| it.ip() == Ipv6Addr::UNSPECIFIED) {
                found.ipv6.push(*port);
            } else if sockets.next().is_some() {
                found.ipv4_only.push(*port);
            }
        }
    }
    found
}
