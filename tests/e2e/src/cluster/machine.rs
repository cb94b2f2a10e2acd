//! The machines on which agents run.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use portolan_testbed::{Engine, Lab, Node, Swarm};

use super::{Cluster, Member, PROGRAM};

/// The software on the machines besides the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Machines {
    /// Nothing.
    Bare,
    /// A Docker engine on each machine.
    Engines,
    /// Docker engines that form a Swarm. The first one is its manager.
    Swarm,
}

/// A machine of a cluster.
pub(super) enum Machine {
    Bare(Node),
    Docker(Box<Engine>),
}

impl Machine {
    pub(super) fn node(&self) -> &Node {
        match self {
            Self::Bare(node) => node,
            Self::Docker(engine) => engine.node(),
        }
    }

    /// Returns the directory of the agent's files.
    pub(super) fn dir(&self) -> PathBuf {
        match self {
            Self::Bare(node) => node.dir().to_owned(),
            Self::Docker(engine) => engine.dir(),
        }
    }

    /// Returns a command that runs on this machine, with the mounts of its engine if it has one.
    pub(super) fn command(&self, program: &Path) -> Command {
        match self {
            Self::Bare(node) => node.command(program),
            Self::Docker(engine) => engine.command(program),
        }
    }
}

impl Cluster {
    /// Replaces the kernel's state of a machine without Docker by that of a new one, as a reboot does. The agent ends. Its
    /// state directory, its key and its program stay.
    pub fn replace_machine(&mut self, node: usize) -> Result<()> {
        let disk = self.lab.switch().dir();
        let kept = ["state", "key", PROGRAM].map(|name| (self.file(node, name), disk.join(name)));
        let label = self.node(node).label().to_owned();
        let Member { agent, plane, machine } = self.members.remove(node);
        drop(agent);
        for (file, saved) in kept.iter().filter(|(file, _)| file.exists()) {
            fs::rename(file, saved)?;
        }
        drop(machine);
        let machine = Machine::Bare(self.lab.node(&label)?);
        self.members.insert(node, Member { agent: None, plane, machine });
        for (file, saved) in kept.iter().filter(|(_, saved)| saved.exists()) {
            fs::rename(saved, file)?;
        }
        Ok(())
    }
}

/// Creates the machines n1, n2 and so on.
pub(super) fn machines(lab: &Lab, kind: Machines, count: usize) -> Result<Vec<Machine>> {
    let engines = match kind {
        Machines::Bare => {
            let nodes = (1..=count).map(|number| lab.node(&format!("n{number}")));
            return nodes.map(|node| Ok(Machine::Bare(node?))).collect();
        }
        Machines::Engines => Engine::start_many(lab, count as u32)?,
        Machines::Swarm => Swarm::start(lab, count as u32)?.engines,
    };
    let engines = engines.into_iter().map(Box::new);
    Ok(engines.map(Machine::Docker).collect())
}
