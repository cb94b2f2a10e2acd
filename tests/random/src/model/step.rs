//! The things that an operator, a task or another program does to a cluster.

use serde::{Deserialize, Serialize};

use super::{
    setting::{Name, Setting},
    state::{Absence, Firewall, Floating, Group, Task, TaskId},
};

/// One step. A number is a node, counted from 0. Commands that name none run on the first node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    Create(Name, Vec<Setting>),
    Set(Name, Setting),
    Unset(Name, Setting),
    /// A restricted worker tries to change a setting.
    SetOnWorker(Name, Setting),
    /// Applies a stack file with a mistake beside a valid change.
    SetWithMistake(Name, Setting),
    Remove(Name),
    MoveNetwork(Network),

    StartTask(TaskId, Task),
    /// `task rm`. A Swarm's service is scaled down.
    RemoveTask(TaskId),
    DrainTask(TaskId),
    /// The task disappears, and no other takes its place, although a Swarm still wants one.
    LoseTask(TaskId),
    /// The container is killed, and the Swarm starts another.
    KillTask(TaskId),
    /// Replaces the only task of a service in good order: the old one ends before the new one starts.
    Update(Name),
    /// Replaces several tasks of a Swarm's service, one after the other.
    RollingUpdate(Name),
    Mute(TaskId, bool),
    Sick(TaskId, bool),
    Attach(usize),
    Detach,
    /// Replaces the node's container of `docker run -p`.
    Rerun(usize),

    Ban(Group, usize),
    /// Bans the regular client as a jail of fail2ban does.
    JailBan(usize),
    /// Bans clients for a few seconds, and waits until the ban is over.
    BriefBan(Group),
    Unban(Group, usize),
    /// Replaces or removes the block list.
    List(Option<Group>),
    Exempt(Group, bool),
    /// Replaces or removes the named allow list. With `true`, unused entries make it long enough to be shared, and
    /// to be loaded in a step of its own.
    AllowList(Option<Group>, bool),
    /// SIGKILL, damage to the stored allow list, and a new agent.
    DamageList(usize, ListDamage),
    /// SIGKILL, the loss of one of the [`Step::RESTRICTION_FILES`], and a new agent. With `true`, the file is deleted.
    DamageFile(usize, usize, bool),
    /// Fills the disk of a node's state, or frees it and waits until the agent has saved everything.
    FillDisk(usize, bool),
    Firewall(usize, Firewall, bool),
    /// Another program damages a table of Portolan on a node.
    Tamper(usize, Table, Damage),
    /// Another program damages the table of a task's rules.
    TamperInTask(TaskId, Damage),

    Address(Option<Floating>),
    Drain(usize, bool),
    Cordon(usize, bool),
    Signer(usize, bool),
    RestrictWorkers(bool),
    Encrypt(bool),

    Reload(usize),
    /// SIGQUIT, and a new agent.
    Restart(usize),
    /// SIGKILL, and a new agent.
    Crash(usize),
    /// Stops the agent, and starts it with the other value of `--plane`.
    SwitchPlane(usize),
    /// Installs the program under test over the last release, and reloads.
    Upgrade(usize),
    Reboot(usize),
    /// `leave --clean` and `node remove`. The node then joins as a new one.
    Reinstall(usize),
    Halt(usize, Absence),
    Resume,

    /// Nothing changes until the reports that take time agree with the clients.
    Rest,
}

/// A network of the cluster. All tasks are on `app`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Network {
    Ingress,
    App,
}

/// The tables of Portolan on a node whose names end in this word, or all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Table {
    Bans,
    Lists,
    Docker,
    Overlay,
    Gate,
    Swarm,
    All,
}

/// The change that another program makes to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Damage {
    Delete,
    /// Removes all rules.
    Flush,
    /// Removes the rules of all chains but the first.
    FlushChains,
    FlushSets,
}

/// The harm to a node's stored allow list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ListDamage {
    /// The file of the entries is valid, but would allow everybody.
    WidenEntries,
    DeleteEntries,
    TruncateIndex,
    DeleteIndex,
}

impl ListDamage {
    pub(crate) const ALL: [Self; 4] =
        [Self::WidenEntries, Self::DeleteEntries, Self::TruncateIndex, Self::DeleteIndex];
}

impl Step {
    /// The files with restrictions. Losing one of them must change nothing for any client.
    pub(crate) const RESTRICTION_FILES: [&str; 4] =
        ["bans.json", "bans.journal", "boot-filter.json", "ports.json"];

    /// Returns the step's kind, as a trace spells it.
    pub(crate) fn kind(&self) -> String {
        let line = serde_json::to_string(self).unwrap_or_default();
        line.split('"').nth(1).unwrap_or_default().to_owned()
    }

    /// Returns the node whose agent the step starts or ends.
    pub(crate) const fn restarted_node(&self) -> Option<usize> {
        match *self {
            Self::Reload(node)
            | Self::Restart(node)
            | Self::Crash(node)
            | Self::DamageList(node, _)
            | Self::DamageFile(node, ..)
            | Self::SwitchPlane(node)
            | Self::Upgrade(node)
            | Self::Reboot(node)
            | Self::Reinstall(node)
            | Self::Halt(node, _) => Some(node),
            _ => None,
        }
    }

    /// Returns the node that the step changes more than the others.
    pub(crate) const fn node(&self) -> Option<usize> {
        match *self {
            Self::Firewall(node, ..) | Self::Tamper(node, ..) | Self::Cordon(node, _) => Some(node),
            _ => self.restarted_node(),
        }
    }

    /// Returns the service that the step changes, or whose task it changes.
    pub(crate) fn service(&self) -> Option<Name> {
        match *self {
            Self::Create(name, _)
            | Self::Set(name, _)
            | Self::Unset(name, _)
            | Self::SetOnWorker(name, _)
            | Self::SetWithMistake(name, _)
            | Self::Remove(name)
            | Self::Update(name)
            | Self::RollingUpdate(name) => Some(name),
            _ => self.task().map(TaskId::service),
        }
    }

    /// Returns true if the step replaces a task's container.
    pub(crate) fn replaces(&self, id: TaskId) -> bool {
        match *self {
            Self::Update(name) | Self::RollingUpdate(name) => id.service() == name,
            Self::KillTask(killed) => id == killed,
            Self::Reboot(node) => id.node() == node,
            _ => false,
        }
    }

    /// Returns the task that the step changes.
    pub(crate) const fn task(&self) -> Option<TaskId> {
        match *self {
            Self::StartTask(id, _)
            | Self::RemoveTask(id)
            | Self::DrainTask(id)
            | Self::LoseTask(id)
            | Self::KillTask(id)
            | Self::Mute(id, _)
            | Self::Sick(id, _)
            | Self::TamperInTask(id, _) => Some(id),
            _ => None,
        }
    }
}
