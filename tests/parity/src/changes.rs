//! The requests that a change loses. Portolan may lose no more than Docker, with a tolerance from two runs of Docker.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::wait_until;
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    answers::{Answer, Answers, Difference, reference},
    carrier::Carrier,
    load::{self, Request},
    workload::{Kind, PUBLIC_PORT, Workload},
    world::{CHANGE_TIMEOUT, NODES, Phase, World, ask_peer},
};

/// The node that is drained or restarted, and whose tasks crash.
const WORKER: usize = 1;
const AGENT: &str = "portolan_agent";

/// Something that happens to a Swarm under load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// With Docker alone, nothing happens.
    Installation,
    RollingUpdate,
    ScaleDown,
    Crash,
    Drain,
    DockerRestart,
    /// With Docker alone, nothing happens.
    Removal,
}

impl Change {
    pub(crate) const ALL: [Self; 7] = [
        Self::Installation,
        Self::RollingUpdate,
        Self::ScaleDown,
        Self::Crash,
        Self::Drain,
        Self::DockerRestart,
        Self::Removal,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Installation => "installation",
            Self::RollingUpdate => "rolling update",
            Self::ScaleDown => "scale-down",
            Self::Crash => "crash",
            Self::Drain => "drain",
            Self::DockerRestart => "restart of Docker",
            Self::Removal => "removal",
        }
    }

    fn apply(self, world: &mut World, with_portolan: bool) -> Result<()> {
        let workloads = workloads();
        let previous = world.containers()?;
        match self {
            Self::Installation if with_portolan => world.install(),
            Self::Removal if with_portolan => world.uninstall(),
            Self::Installation | Self::Removal => Ok(()),
            Self::RollingUpdate => {
                for workload in &workloads {
                    world.sh(0, &workload.replace())?;
                }
                world.wait_running(&workloads, &previous)
            }
            Self::ScaleDown => {
                world.sh(0, "docker service scale -d abrupt=1 graceful=1")?;
                wait_for_tasks(world, workloads.len())
            }
            Self::Crash => {
                let mut victims = previous;
                victims.retain(|task| task.node == WORKER && is_task(&task.name));
                for victim in &victims {
                    // `docker kill` would announce the end with an event.
                    let pid = Pid::from_raw(victim.pid.try_into()?).context("no pid")?;
                    kill_process(pid, Signal::KILL)?;
                }
                world.wait_running(&workloads, &victims)
            }
            Self::Drain => {
                world.sh(0, "docker node update --availability drain n2")?;
                wait_until(CHANGE_TIMEOUT, "the drained node has no task", || {
                    // The agent's container for the clean-up is no task, and stays.
                    let mut left = world.containers()?;
                    left.retain(|it| it.node == WORKER && (is_task(&it.name) || it.name == AGENT));
                    ensure!(left.is_empty(), "{left:?}");
                    Ok(Some(()))
                })
            }
            Self::DockerRestart => {
                let engine = world.cluster.engine_mut(WORKER)?;
                engine.stop()?;
                engine.start_again()?;
                world.wait_running(&workloads, &[])
            }
        }
    }

    /// Brings back a task on each node, and waits until both nodes serve the ports as before.
    fn undo(self, world: &World) -> Result<()> {
        match self {
            Self::ScaleDown => drop(world.sh(0, "docker service scale -d abrupt=2 graceful=2")?),
            Self::Drain => drop(world.sh(0, "docker node update --availability active n2")?),
            _ => {}
        }
        world.wait_running(&workloads(), &[])?;
        world.wait_served()?;

        if world.phase != Phase::DockerAlone {
            wait_until(CHANGE_TIMEOUT, "the agents use all tasks", || {
                world.has_healthy_tasks(NODES)
            })?;
        }
        Ok(())
    }
}

/// A request of half a second. Its reply is the peer address that the server saw.
impl Request for SocketAddr {
    type Reply = IpAddr;

    fn send(&self) -> Result<IpAddr> {
        ask_peer(*self, "slow")
    }
}

/// Returns a service that exits at SIGTERM, and one that first finishes its requests.
pub(crate) fn workloads() -> Vec<Workload> {
    vec![
        Workload::probe("abrupt", Kind::Replicated).publish(8301, PUBLIC_PORT),
        Workload::probe("graceful", Kind::Replicated)
            .publish(8302, PUBLIC_PORT)
            .outliving_sigterm(),
    ]
}

/// Makes a change under load. Each answer is the number of lost requests and that of all, such as `3 of 120`.
pub(crate) fn observe(world: &mut World, change: Change, with_portolan: bool) -> Result<Answers> {
    let mut questions: BTreeMap<SocketAddr, String> = BTreeMap::new();
    for workload in workloads() {
        let (port, _) = workload.ports.first().context("no published port")?;
        for node in (0..NODES).map(|node| world.cluster.node(node)) {
            let question = format!("{}: {} through {}", change.name(), workload.name, node.label());
            questions.insert(node.at(*port), question);
        }
    }

    let servers: Vec<SocketAddr> = questions.keys().copied().collect();
    let requests = load::during(&world.client(), &servers, || change.apply(world, with_portolan));
    let requests = requests.with_context(|| change.name())?;
    change.undo(world).with_context(|| format!("after the {}", change.name()))?;

    let answer = |peers: Vec<Option<_>>| {
        let lost = peers.iter().filter(|peer| peer.is_none()).count();
        let carrier = |peer: &_| Carrier::from_peer(&world.networks, *peer, false);
        let carriers = peers.iter().flatten().map(carrier).collect();
        Answer { value: format!("{lost} of {}", peers.len()), carriers }
    };
    Ok(questions.into_values().zip(requests.into_iter().map(answer)).collect())
}

/// Returns the changes that lose more requests with Portolan than two runs of Docker explain.
pub(crate) fn judge(docker: &[Answers; 2], portolan: &Answers) -> Result<Vec<Difference>> {
    let mut differences = Vec::new();
    for (question, answer) in portolan {
        let [first, second] = docker;
        let first = reference(first, question)?;
        let second = reference(second, question)?;

        if lost(&answer.value)? > tolerated(lost(first)?, lost(second)?) {
            let change = format!("loses {}", answer.value);
            differences.push(Difference::new(question, change, &format!("{first}, and {second}")));
        }
    }
    Ok(differences)
}

/// Allows Docker's greater loss, plus the spread of its runs. Two runs may agree by chance, so the spread is at least
/// twice the standard deviation of such a count. If Docker loses nothing, nothing is tolerated.
fn tolerated(first: usize, second: usize) -> usize {
    let greater = first.max(second);
    greater + first.abs_diff(second).max((4 * greater).isqrt())
}

fn lost(answer: &str) -> Result<usize> {
    let (lost, _) = answer.split_once(' ').context("no number of lost requests")?;
    Ok(lost.parse()?)
}

fn is_task(name: &str) -> bool {
    workloads().iter().any(|workload| workload.name == name)
}

fn wait_for_tasks(world: &World, count: usize) -> Result<()> {
    wait_until(CHANGE_TIMEOUT, format!("{count} tasks run"), || {
        let mut tasks = world.containers()?;
        tasks.retain(|container| is_task(&container.name));
        ensure!(tasks.len() == count, "{tasks:?}");
        Ok(Some(()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tolerance_comes_from_dockers_runs() {
        assert_eq!(tolerated(0, 0), 0);
        assert_eq!(tolerated(4, 4), 8);
        assert_eq!(tolerated(100, 60), 140);
    }
}
