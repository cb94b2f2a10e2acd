//! Resets the connections to lost tasks that no plane carries: those of the node's own processes, and those of
//! containers that dial tasks directly.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use portolan_model::{DockerAddress, Snapshot, Standing, Task, TaskView};
use portolan_overlay::{NetnsRef, abort_connections};
use sandboxes::DockerNamespaces;

/// The tasks that have become [`Standing::Lost`] between two snapshots.
pub struct LostTasks<'a> {
    snapshot: &'a Snapshot,
    tasks: Vec<&'a TaskView>,
}

impl<'a> LostTasks<'a> {
    /// Returns `None` if there are none. Reads all tasks.
    pub fn between(before: &Snapshot, snapshot: &'a Snapshot) -> Option<Self> {
        let is_lost = |view: &&TaskView| view.standing == Standing::Lost;
        let lost = snapshot.tasks.values().filter(is_lost);
        let new =
            lost.filter(|view| !before.tasks.get(&view.task.id).as_ref().is_some_and(is_lost));
        let tasks: Vec<&TaskView> = new.collect();
        (!tasks.is_empty()).then_some(Self { snapshot, tasks })
    }

    /// Aborts the connections of the node, of these tasks of it, and of all containers on Docker's overlay networks, on
    /// another thread.
    pub fn abort<'b>(
        &self,
        local: impl Iterator<Item = (NetnsRef, &'b Task)>,
        namespaces: DockerNamespaces,
    ) {
        let inside = local.map(|(netns, task)| (Some(netns), self.addresses(Some(task))));
        let mut all: Vec<_> = inside.chain([(None, self.addresses(None))]).collect();
        let of_docker = self.docker_addresses();
        drop(tokio::task::spawn_blocking(move || {
            all.extend(callers(&namespaces, &of_docker));
            for (netns, addresses) in all.into_iter().filter(|(_, it)| !it.is_empty()) {
                match abort_connections(netns.as_ref(), &addresses) {
                    Ok(0) => {}
                    Ok(connections) => tracing::info!(
                        connections,
                        "aborted connections to tasks on a node that is down or has rebooted"
                    ),
                    Err(error) if netns.is_none() => {
                        tracing::warn!(%error, "cannot abort local processes' connections to a node that is down");
                    }
                    // The task may have ended.
                    Err(error) => tracing::debug!(%error, "cannot abort the connections of a task"),
                }
            }
        }));
    }

    /// Returns the addresses at which a task reaches the lost tasks, or else at which the node does. Elsewhere, the same
    /// addresses may belong to others.
    fn addresses(&self, from: Option<&Task>) -> BTreeSet<Ipv4Addr> {
        let endpoints = self.tasks.iter().flat_map(|view| &view.task.endpoints);
        let own = endpoints.filter_map(|endpoint| {
            let is_shared =
                from.is_none_or(|task| task.endpoint(endpoint.network.as_str()).is_some());
            match endpoint.ip {
                IpAddr::V4(ip) if is_shared && endpoint.mac.is_some() => Some(ip),
                _ => None,
            }
        });
        own.collect()
    }

    /// Returns the addresses on Docker's networks that no other task has.
    fn docker_addresses(&self) -> Vec<DockerAddress> {
        let in_use: BTreeSet<&DockerAddress> = (self.snapshot.tasks.values())
            .filter(|view| view.standing != Standing::Lost)
            .flat_map(|view| &view.task.docker)
            .collect();
        // Docker's networks have another tunnel, which may work while the node's agent answers.
        let away = self.tasks.iter().filter(|view| self.snapshot.away.contains_key(&view.node));
        away.flat_map(|view| &view.task.docker).filter(|it| !in_use.contains(it)).cloned().collect()
    }
}

/// Returns the containers on Docker's overlay networks, each with those of the addresses that it can reach.
fn callers(
    namespaces: &DockerNamespaces,
    lost: &[DockerAddress],
) -> Vec<(Option<NetnsRef>, BTreeSet<Ipv4Addr>)> {
    if lost.is_empty() {
        return Vec::new();
    }
    let containers = namespaces.on_overlays();
    if let Err(error) = &containers {
        tracing::warn!(%error, "cannot list Docker's containers, so their connections to a node that is down stay open");
    }
    let callers = containers.into_iter().flatten().map(|(netns, networks)| {
        let near = lost.iter().filter(|it| networks.iter().any(|id| it.network.starts_with(id)));
        (Some(NetnsRef::Path(netns)), near.map(|it| it.ip).collect())
    });
    callers.collect()
}
