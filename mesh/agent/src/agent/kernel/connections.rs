//! Resets the connections to lost tasks that no plane carries: those of the node's own processes, and those of tasks
//! that dial other tasks directly.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use portolan_model::{DockerAddress, Snapshot, Standing, Task, TaskView};
use portolan_overlay::{NetnsRef, abort_connections};

/// The tasks that have become [`Standing::Lost`] between two snapshots.
pub(crate) struct LostTasks<'a> {
    snapshot: &'a Snapshot,
    tasks: Vec<&'a TaskView>,
}

impl<'a> LostTasks<'a> {
    /// Returns `None` if there are none. Reads all tasks.
    pub(crate) fn between(before: &Snapshot, snapshot: &'a Snapshot) -> Option<Self> {
        let is_lost = |view: &&TaskView| view.standing == Standing::Lost;
        let lost = snapshot.tasks.values().filter(is_lost);
        let new =
            lost.filter(|view| !before.tasks.get(&view.task.id).as_ref().is_some_and(is_lost));
        let tasks: Vec<&TaskView> = new.collect();
        (!tasks.is_empty()).then_some(Self { snapshot, tasks })
    }

    /// Aborts the connections of the node and of these tasks of it, on another thread.
    pub(crate) fn abort<'b>(&self, local: impl Iterator<Item = (NetnsRef, &'b Task)>) {
        let in_use: BTreeSet<&DockerAddress> = (self.snapshot.tasks.values())
            .filter(|view| view.standing != Standing::Lost)
            .flat_map(|view| &view.task.docker)
            .collect();
        let inside = local.map(|(netns, task)| (Some(netns), self.addresses(Some(task), &in_use)));
        let all = inside.chain([(None, self.addresses(None, &in_use))]);
        let all: Vec<_> = all.filter(|(_, addresses)| !addresses.is_empty()).collect();
        drop(tokio::task::spawn_blocking(move || {
            for (netns, addresses) in all {
                match abort_connections(netns.as_ref(), &addresses) {
                    Ok(0) => {}
                    Ok(connections) => tracing::info!(
                        connections,
                        "aborted connections to the tasks of a silent or rebooted node"
                    ),
                    Err(error) if netns.is_none() => {
                        tracing::warn!(%error, "cannot abort the connections of this node's processes to a silent node; the kernel needs CONFIG_INET_DIAG_DESTROY");
                    }
                    // The task may have ended.
                    Err(error) => tracing::debug!(%error, "cannot abort the connections of a task"),
                }
            }
        }));
    }

    /// Returns the addresses at which a task reaches the lost tasks, or else at which the node does. Elsewhere, the same
    /// addresses may belong to others.
    fn addresses(
        &self,
        from: Option<&Task>,
        in_use: &BTreeSet<&DockerAddress>,
    ) -> BTreeSet<Ipv4Addr> {
        let endpoints = self.tasks.iter().flat_map(|view| &view.task.endpoints);
        let own = endpoints.filter_map(|endpoint| {
            let is_shared =
                from.is_none_or(|task| task.endpoint(endpoint.network.as_str()).is_some());
            match endpoint.ip {
                IpAddr::V4(ip) if is_shared && endpoint.mac.is_some() => Some(ip),
                _ => None,
            }
        });
        // Docker's networks have another tunnel, which may work while the node's agent answers.
        let away = self.tasks.iter().filter(|view| self.snapshot.away.contains_key(&view.node));
        let dockers = away.flat_map(|view| &view.task.docker).filter(|address| {
            let mut networks = from.into_iter().flat_map(|task| &task.docker);
            !in_use.contains(address) && networks.any(|own| own.network == address.network)
        });
        own.chain(dockers.map(|address| address.ip)).collect()
    }
}
