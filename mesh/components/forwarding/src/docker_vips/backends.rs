//! Chooses the tasks behind each of Docker's virtual addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use portolan_ebpf::{DockerOverlay, VipTasks};
use portolan_model::{Service, ServiceId, ServiceView, SideTask, Snapshot, TaskView};
use portolan_overlay::BalancerTable;

type ByOverlay = BTreeMap<DockerOverlay, BTreeSet<IpAddr>>;
/// The tables of Docker's balancers on this node.
pub(super) type Balancers = BTreeMap<DockerOverlay, BalancerTable>;
/// A task with its address on one network.
type Backend<'a> = (&'a TaskView, Ipv4Addr);

/// The addresses on other nodes to which Docker has a way. The agent often knows a task earlier.
#[derive(Debug, Default)]
pub(super) struct Peers {
    sandboxes: PathBuf,
    known: Option<ByOverlay>,
    /// True if the last choice has left a task out for lack of a way.
    pub(super) is_incomplete: bool,
}

impl Peers {
    /// Reads nothing yet.
    pub(super) fn below(sandboxes: &Path) -> Self {
        Self { sandboxes: sandboxes.to_owned(), ..Self::default() }
    }

    /// Returns the virtual addresses on some networks with their tasks. Reads Docker's ways if a task lacks one.
    pub(super) fn vips(
        &mut self,
        snapshot: &Snapshot,
        overlays: &BTreeSet<DockerOverlay>,
        tables: Option<&Balancers>,
    ) -> VipTasks {
        let chosen = self.known.as_ref().map(|known| vips(snapshot, overlays, known, tables));
        let chosen = chosen.filter(|(_, is_incomplete)| !is_incomplete).unwrap_or_else(|| {
            let read = portolan_overlay::docker_peers(&self.sandboxes).into_iter();
            let read = read.filter_map(|(id, peers)| Some((DockerOverlay::of_id(&id)?, peers)));
            vips(snapshot, overlays, self.known.insert(read.collect()), tables)
        });
        self.is_incomplete = chosen.1;
        chosen.0
    }
}

/// Chooses first among the tasks with a way. An address without tasks refuses connections, and one that is missing is left to
/// Docker. Also returns true if a way would change the choice.
fn vips(
    snapshot: &Snapshot,
    overlays: &BTreeSet<DockerOverlay>,
    peers: &ByOverlay,
    tables: Option<&Balancers>,
) -> (VipTasks, bool) {
    let (mut vips, mut is_incomplete) = (VipTasks::new(), false);
    for view in snapshot.services.values() {
        let service = &view.service;
        for vip in &service.docker_vips {
            let overlay = DockerOverlay::of_id(&vip.network);
            let Some(overlay) = overlay.filter(|overlay| overlays.contains(overlay)) else {
                continue;
            };
            let tasks_of = |id: &ServiceId| {
                let tasks = snapshot.tasks_of(id).filter_map(|view| {
                    Some((view, view.task.docker.iter().find(|at| at.network == vip.network)?.ip))
                });
                let tasks: Vec<Backend> = tasks.collect();
                let Some(balancers) = tables else { return tasks };
                let is_needed = service.lists_callers();
                let used =
                    balancers.get(&overlay).map(|it| confirmed(tasks.clone(), it, is_needed));
                let is_used =
                    used.as_ref().is_some_and(|it| !best(snapshot, service, it).is_empty());
                if !is_needed || is_used { used.unwrap_or_default() } else { tasks }
            };
            let mut tasks = tasks_of(&service.id);
            // While the balancer has tasks of the service that no agent reports, it has to go on serving the address.
            if tables.is_none() || !tasks.is_empty() {
                tasks.extend(view.links.canaries.iter().flat_map(|(id, _)| tasks_of(id)));
            }
            let best = |tasks: &[Backend]| shared_out(snapshot, view, tasks);
            let all = best(&tasks);
            tasks.retain(|(view, ip)| {
                view.node == snapshot.me
                    || peers.get(&overlay).is_none_or(|it| it.contains(&(*ip).into()))
            });
            let reached = best(&tasks);
            is_incomplete |= reached != all;
            if tables.is_none() || !all.is_empty() {
                vips.insert((overlay, vip.ip), if reached.is_empty() { all } else { reached });
            }
        }
    }
    (vips, is_incomplete)
}

/// Returns those tasks of a service to which Docker's balancer sends connections too. Returns none if it has one that
/// no agent reports, unless it cannot take over (`is_needed`). IPVS knows a service only by a mark, so its tasks
/// identify it.
fn confirmed<'a>(
    mut tasks: Vec<Backend<'a>>,
    table: &BalancerTable,
    is_needed: bool,
) -> Vec<Backend<'a>> {
    // Docker has failed to program its balancer.
    if table.is_empty() {
        return tasks;
    }
    let reported = tasks.iter().filter(|(view, _)| view.is_reported());
    let reported: BTreeSet<Ipv4Addr> = reported.map(|(_, ip)| *ip).collect();
    let own = table.iter().filter(|service| !service.is_disjoint(&reported));
    let used: BTreeSet<Ipv4Addr> = own.flatten().copied().collect();
    let is_sure = is_needed || used.is_subset(&reported);
    tasks.retain(|(_, ip)| is_sure && used.contains(ip));
    tasks
}

/// Does the same as [`best`] for a service with canaries, and gives each side its share.
fn shared_out(
    snapshot: &Snapshot,
    primary: &ServiceView,
    tasks: &[Backend],
) -> BTreeMap<Ipv4Addr, u16> {
    let links = &primary.links;
    if links.canaries.is_empty() {
        return best(snapshot, &primary.service, tasks);
    }
    // The shares come before the distance, because a task without a share must not displace a farther one.
    let fittest = best(snapshot, &Service::new(primary.service.id.clone()), tasks);
    let fittest: Vec<&Backend> = tasks.iter().filter(|(_, ip)| fittest.contains_key(ip)).collect();
    let candidates = fittest.iter().map(|(view, _)| SideTask {
        side: links.canaries.iter().position(|(id, _)| view.task.service.as_ref() == Some(id)),
        distance: distance(snapshot, &primary.service, view),
        weight: view.task.weight,
    });
    let candidates: Vec<_> = candidates.collect();
    let weighted = fittest.iter().zip(&candidates).zip(links.weights(&candidates));
    let weighted: Vec<_> = weighted.filter(|(_, weight)| *weight > 0).collect();
    let nearest = weighted.iter().map(|((_, it), _)| it.distance).min();
    let chosen = weighted.into_iter().filter(|((_, it), _)| Some(it.distance) == nearest);
    chosen.map(|(((_, ip), _), weight)| (*ip, weight)).collect()
}

fn distance(snapshot: &Snapshot, service: &Service, task: &TaskView) -> (bool, bool) {
    let is_remote = service.local_first && task.node != snapshot.me;
    (is_remote, service.zone_first && snapshot.is_in_other_zone(&task.node))
}

/// Chooses by [`TaskView::NAME_PREFERENCE`], and then by nearness. Returns the addresses with their weights.
fn best(snapshot: &Snapshot, service: &Service, tasks: &[Backend]) -> BTreeMap<Ipv4Addr, u16> {
    let rank = |view: &TaskView| Some((view.name_rank()?, distance(snapshot, service, view)));
    let first = tasks.iter().filter_map(|(view, _)| rank(view)).min();
    let chosen = tasks.iter().filter(|(view, _)| first.is_some() && rank(view) == first);
    chosen.map(|(view, ip)| (*ip, view.task.weight)).collect()
}

#[cfg(test)]
mod tests {
    use portolan_model::TaskState;
    use portolan_model::{Catalog, DockerAddress, NodeId, Record, Service, Task};

    use super::*;

    fn on(network: &str, ip: &str) -> Vec<DockerAddress> {
        vec![DockerAddress { network: network.to_owned(), ip: ip.parse().unwrap() }]
    }

    /// Returns a snapshot of n1 with a service on the network `back0000`. Each task is in one of the given states. With
    /// `local_first`, the first runs on n1.
    fn cluster(states: &[TaskState], local_first: bool) -> Snapshot {
        let mut redis = Service::new("redis".parse().unwrap());
        (redis.docker_vips, redis.local_first) = (on("back0000", "10.0.1.2"), local_first);
        let mut tasks = states.iter().enumerate().map(|(number, state)| {
            Record::Task(Task {
                id: format!("t{number}").parse().unwrap(),
                service: Some(redis.id.clone()),
                slot: 1,
                endpoints: Vec::new(),
                state: *state,
                weight: 1,
                docker: on("back0000", &format!("10.0.1.{}", 10 + number)),
                closed: Vec::new(),
                labels: None,
                listeners: None,
                awaits_port: false,
                open_ports: None,
            })
        });
        let mut catalog = Catalog::new(NodeId::of_name("n1"));
        if local_first {
            catalog.set_owner(NodeId::of_name("n1"), true, tasks.next());
        }
        let records = tasks.chain([Record::Service(redis.clone())]);
        catalog.set_owner(NodeId::of_name("n2"), true, records);
        catalog.snapshot(true)
    }

    /// Returns the last numbers of the addresses behind the VIP beside IPVS, or `None` if it is left to IPVS.
    fn beside(snapshot: &Snapshot, table: &[&[u8]]) -> Option<Vec<u8>> {
        let back = DockerOverlay::of_id("back0000").unwrap();
        let table = table.iter().map(|all| all.iter().map(|it| [10, 0, 1, *it].into()).collect());
        let ipvs = [(back, table.collect())].into();
        let (vips, _) = vips(snapshot, &[back].into(), &ByOverlay::new(), Some(&ipvs));
        Some(vips.values().next()?.keys().map(|ip| ip.octets()[3]).collect())
    }

    fn behind(states: &[TaskState], peers: Option<&[u8]>) -> Vec<String> {
        let snapshot = cluster(states, false);
        let [back, other] = ["back0000", "other000"].map(|id| DockerOverlay::of_id(id).unwrap());
        let peers = peers.map(|all| (back, all.iter().map(|it| [10, 0, 1, *it].into()).collect()));
        let peers = peers.into_iter().collect();
        assert!(vips(&snapshot, &BTreeSet::from([other]), &peers, None).0.is_empty());
        let (vips, _) = vips(&snapshot, &BTreeSet::from([back, other]), &peers, None);
        let tasks = vips.get(&(back, Ipv4Addr::new(10, 0, 1, 2))).unwrap();
        tasks.keys().map(ToString::to_string).collect()
    }

    #[test]
    fn ipvs_takes_over_wherever_the_agents_are_unsure() {
        use TaskState::{Healthy, Unhealthy};
        let snapshot = cluster(&[Healthy, Healthy, Unhealthy], false);
        assert_eq!(beside(&snapshot, &[&[50], &[10, 11, 12]]), Some(vec![10, 11]));
        assert_eq!(beside(&snapshot, &[&[11]]), Some(vec![11]), "the Swarm stops a task");
        assert_eq!(beside(&snapshot, &[&[10, 11, 13]]), None, "a task is unknown");
        assert_eq!(beside(&snapshot, &[&[13]]), None, "all known tasks are gone");
        assert_eq!(beside(&snapshot, &[&[12]]), None, "no task is healthy");
        assert_eq!(beside(&snapshot, &[]), Some(vec![10, 11]), "IPVS refuses Docker");
    }

    #[test]
    fn a_local_task_comes_first_while_it_serves() {
        let snapshot = cluster(&[TaskState::Healthy; 3], true);
        assert_eq!(beside(&snapshot, &[&[10, 11, 12]]), Some(vec![10]));
        assert_eq!(beside(&snapshot, &[&[11, 12]]), Some(vec![11, 12]));
    }

    #[test]
    fn tasks_that_drain_are_used_only_while_there_are_no_others() {
        use TaskState::{Draining, Healthy, Starting, Unhealthy};
        let all = [Healthy, Draining, Starting, Healthy, Unhealthy];
        assert_eq!(behind(&all, None), ["10.0.1.10", "10.0.1.13"]);
        assert_eq!(behind(&[Starting, Draining], None), ["10.0.1.11"]);
        assert!(behind(&[Unhealthy], None).is_empty());
    }

    #[test]
    fn tasks_to_which_docker_has_no_way_are_used_only_while_there_are_no_others() {
        use TaskState::{Draining, Healthy};
        let all = [Healthy, Draining, Healthy];
        assert_eq!(behind(&all, Some(&[11, 12])), ["10.0.1.12"]);
        assert_eq!(behind(&all, Some(&[11])), ["10.0.1.11"]);
        assert_eq!(behind(&all, Some(&[])), ["10.0.1.10", "10.0.1.12"]);
    }
}
