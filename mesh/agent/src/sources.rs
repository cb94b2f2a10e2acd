//! The inputs of the node: gossip, the members to join, Docker, the machine, and the hosts that it talks to.

pub(super) mod docker;
pub(super) mod gossip;
pub(super) mod join;
pub(super) mod machine;
mod task_ends;
pub(super) mod used_ranges;

use base::{Inputs, Tasks};
use portolan_docker::Watcher;
use portolan_gossip::Gossip;
use portolan_model::{Deployment, TaskId};
use tokio::sync::watch;

use crate::helper_containers;

/// Adds the tasks that follow Docker and that keep gossip informed. Returns the channel of other nodes' tasks that the Swarm has
/// seen end.
pub(crate) fn add(
    inputs: &Inputs,
    gossip: &Gossip,
    watcher: Option<Watcher>,
    tasks: &mut Tasks,
) -> watch::Receiver<Vec<TaskId>> {
    let Inputs { config, snapshots, members, docker } = inputs.clone();
    let (sender, ended) = watch::channel(Vec::new());
    let task = gossip::follow_tunnel(gossip.clone(), snapshots.clone(), tasks.ends());
    tasks.add("gossip's tunnel", task);
    let task =
        docker::follow(watcher, docker.clone(), gossip.clone(), config.gossip_port, tasks.ends());
    tasks.add("Docker", task);
    if let Some((socket, docker)) = config.docker.socket().zip(docker) {
        if Deployment::current() == Deployment::Service {
            let task = helper_containers::run(socket.to_owned(), docker.clone());
            tasks.add_endless("the helper containers", task);
        }
        let sources = task_ends::Sources { socket: socket.to_owned(), docker, members, snapshots };
        tasks.add_endless("the task exit watcher", task_ends::follow(sources, sender));
    }
    ended
}
