//! Chooses the tasks behind each of Docker's virtual addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use portolan_ebpf::{DockerOverlay, VipTasks};
use portolan_model::{Snapshot, TaskView};

type ByOverlay = BTreeMap<DockerOverlay, BTreeSet<IpAddr>>;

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
    ) -> VipTasks {
        let chosen = self.known.as_ref().map(|known| vips(snapshot, overlays, known));
        let chosen = chosen.filter(|(_, is_incomplete)| !is_incomplete).unwrap_or_else(|| {
            let read = portolan_overlay::docker_peers(&self.sandboxes).into_iter();
            let read = read.filter_map(|(id, peers)| Some((DockerOverlay::of_id(&id)?, peers)));
            vips(snapshot, overlays, self.known.insert(read.collect()))
        });
        self.is_incomplete = chosen.1;
        chosen.0
    }
}

/// Chooses by [`TaskView::PREFERENCE`], first among the tasks with a way. Without tasks no connection can succeed. Also returns
/// true if a way would change the choice.
fn vips(
    snapshot: &Snapshot,
    overlays: &BTreeSet<DockerOverlay>,
    peers: &ByOverlay,
) -> (VipTasks, bool) {
    let (mut vips, mut is_incomplete) = (VipTasks::new(), false);
    for service in snapshot.services.values().map(|view| &view.service) {
        for vip in &service.docker_vips {
            let overlay = DockerOverlay::of_id(&vip.network);
            let Some(overlay) = overlay.filter(|overlay| overlays.contains(overlay)) else {
                continue;
            };
            let has_way = |view: &TaskView, ip: Ipv4Addr| {
                view.node == snapshot.me
                    || peers.get(&overlay).is_none_or(|it| it.contains(&ip.into()))
            };
            let best = |counts: &dyn Fn(&TaskView, Ipv4Addr) -> bool| {
                let mut sets = TaskView::PREFERENCE.iter().map(|fits| {
                    let tasks =
                        snapshot.tasks_of(&service.id).filter(|it| fits(it) && it.task.weight > 0);
                    let addresses =
                        tasks.flat_map(|view| view.task.docker.iter().map(move |at| (view, at)));
                    let there = addresses
                        .filter(|(view, at)| at.network == vip.network && counts(view, at.ip));
                    there.map(|(_, at)| at.ip).collect::<BTreeSet<_>>()
                });
                sets.find(|found| !found.is_empty())
            };
            let (reached, all) = (best(&has_way), best(&|_, _| true));
            is_incomplete |= reached != all;
            vips.insert((overlay, vip.ip), reached.or(all).unwrap_or_default());
        }
    }
    (vips, is_incomplete)
}

#[cfg(test)]
mod tests {
    use portolan_model::TaskState;
    use portolan_model::{Catalog, DockerAddress, NodeId, Record, Service, Task};

    use super::*;

    fn on(network: &str, ip: &str) -> Vec<DockerAddress> {
        vec![DockerAddress { network: network.to_owned(), ip: ip.parse().unwrap() }]
    }

    /// Returns the tasks behind the VIP of a service on the network `back0000`. Each task is in one
    /// of the given states.
    fn behind(states: &[TaskState], peers: Option<&[u8]>) -> Vec<String> {
        let mut redis = Service::new("redis".parse().unwrap());
        redis.docker_vips = on("back0000", "10.0.1.2");
        let tasks = states.iter().enumerate().map(|(number, state)| {
            Record::Task(Task {
                id: format!("t{number}").parse().unwrap(),
                service: Some(redis.id.clone()),
                slot: 1,
                endpoints: Vec::new(),
                state: *state,
                weight: 1,
                docker: on("back0000", &format!("10.0.1.{}", 10 + number)),
                closed: Vec::new(),
            })
        });
        let mut catalog = Catalog::new(NodeId::of_name("n1"));
        catalog.set_owner(
            NodeId::of_name("n2"),
            true,
            tasks.chain([Record::Service(redis.clone())]),
        );
        let snapshot = catalog.snapshot(true);
        let [back, other] = ["back0000", "other000"].map(|id| DockerOverlay::of_id(id).unwrap());
        let peers = peers.map(|all| (back, all.iter().map(|it| [10, 0, 1, *it].into()).collect()));
        let peers = peers.into_iter().collect();
        assert!(vips(&snapshot, &BTreeSet::from([other]), &peers).0.is_empty());
        let (vips, _) = vips(&snapshot, &BTreeSet::from([back, other]), &peers);
        let tasks = vips.get(&(back, Ipv4Addr::new(10, 0, 1, 2))).unwrap();
        tasks.iter().map(ToString::to_string).collect()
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
