//! Finds the step at which a test has failed, and whether that proves a fault.

use std::{
    collections::{BTreeSet, HashMap},
    net::{Ipv4Addr, SocketAddr},
};

use portolan_model::NodeId;
use portolan_plane::port_test::{Passage, Passages};

use super::{Obstacle, Target, TaskEnd};
use crate::half_open::Reply;

/// The addresses at which a client has been answered. If it gets no answer there later, no obstacle explains that.
pub(crate) type Worked = BTreeSet<(SocketAddr, Option<NodeId>)>;

/// The answers to all SYNs of a test.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// The answers at the published ports, by address and [`TaskEnd::label`].
    pub to_client: HashMap<(SocketAddr, Ipv4Addr), Reply>,
    /// The answers of tasks on the relay's way.
    pub to_relay: HashMap<SocketAddr, Reply>,
    pub passages: Passages,
}

impl Answers {
    /// Returns true if a client has had the task's own answer.
    pub(crate) fn is_conclusive(&self, target: &Target, task: &TaskEnd) -> bool {
        self.passages.get(&(target.own, task.label())) == Some(&Passage::Answered)
    }
}

/// The place at which a connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Network,
    Node,
    FastPath,
    Task,
    Reply,
}

impl Step {
    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Node => "node",
            Self::FastPath => "fast_path",
            Self::Task => "task",
            Self::Reply => "reply",
        }
    }
}

/// The meaning of a fault for `status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Weight {
    /// Clients fail.
    Proven,
    /// Another problem says so already.
    Known,
    /// A firewall between the nodes may keep out only the node that has played the client.
    Doubtful,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fault {
    pub step: Step,
    /// The task's name, unless the connection ends before a task is chosen.
    pub task: Option<String>,
    pub observed: String,
    pub weight: Weight,
}

/// The result for one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tested {
    pub target: Target,
    /// False if the answers say nothing about the way from the target's client.
    pub is_from_client: bool,
    pub faults: Vec<Fault>,
}

/// Judges the answers for a target. `client` is the name of its client.
pub(crate) fn judge(
    target: Target,
    client: &str,
    answers: &Answers,
    worked: &mut Worked,
) -> Tested {
    let way = (target.dialled, target.client);
    let mut faults = BTreeSet::new();
    let mut is_from_client = false;
    let tasks = target.tasks.iter().map(Some).chain(target.tasks.is_empty().then_some(None));
    for task in tasks {
        let label = task.map_or(Ipv4Addr::UNSPECIFIED, TaskEnd::label);
        let reply =
            answers.to_client.get(&(target.dialled, label)).copied().unwrap_or(Reply::Unsent);
        let passage = answers.passages.get(&(target.own, label)).copied();
        let passage = passage.filter(|_| target.client.is_some());
        let on_relays_way = task.and_then(|task| answers.to_relay.get(&task.address)).copied();
        let case = Case { target: &target, client, task, has_worked: worked.contains(&way) };
        let fault = match (reply, passage) {
            (Reply::Accepted | Reply::Refused, Some(Passage::Forwarded | Passage::Answered)) => {
                worked.insert(way);
                case.at_task(reply)
            }
            (Reply::Silent, Some(Passage::Answered)) => Some(case.lost_reply()),
            (Reply::Silent, Some(Passage::Forwarded)) => case.on_fast_path(on_relays_way),
            (Reply::Accepted, _) => {
                worked.insert(way);
                on_relays_way.and_then(|reply| case.at_task(reply))
            }
            (Reply::Unsent, _) => {
                faults.extend(on_relays_way.and_then(|reply| case.at_task(reply)));
                continue;
            }
            (Reply::Refused | Reply::Silent, None | Some(Passage::Arrived)) => {
                faults.extend(on_relays_way.and_then(|reply| case.at_task(reply)));
                let Some(fault) = case.on_way_in(reply, passage.is_some()) else { continue };
                Some(fault)
            }
        };
        is_from_client = target.client.is_some();
        faults.extend(fault);
    }
    if let Some(problem) = &target.problem {
        faults.retain(|fault| fault.task.is_some());
        let observed = problem.clone();
        faults.insert(Fault { step: Step::Node, task: None, observed, weight: Weight::Known });
    }
    Tested { target, is_from_client, faults: faults.into_iter().collect() }
}

/// The test of one task.
struct Case<'a> {
    target: &'a Target,
    client: &'a str,
    task: Option<&'a TaskEnd>,
    has_worked: bool,
}

impl Case<'_> {
    fn at_task(&self, reply: Reply) -> Option<Fault> {
        let TaskEnd { name, node, address, .. } = self.task?;
        let (observed, weight) = match reply {
            Reply::Accepted | Reply::Unsent => return None,
            // The task's own node reports this.
            Reply::Refused => (
                format!("{name} on {node} is not listening on port {}", address.port()),
                Weight::Known,
            ),
            Reply::Silent => {
                (format!("{name} on {node} does not answer at {}", address.ip()), Weight::Proven)
            }
        };
        Some(Fault { step: Step::Task, task: Some(name.clone()), observed, weight })
    }

    fn on_fast_path(&self, on_relays_way: Option<Reply>) -> Option<Fault> {
        if !matches!(on_relays_way, Some(Reply::Accepted | Reply::Refused)) {
            return self.at_task(Reply::Silent);
        }
        let TaskEnd { name, node, .. } = self.task?;
        let observed = format!(
            "the fast path sends clients to {name} on {node} and gets no answer, although the task answers the node itself"
        );
        Some(Fault {
            step: Step::FastPath,
            task: Some(name.clone()),
            observed,
            weight: Weight::Proven,
        })
    }

    fn lost_reply(&self) -> Fault {
        let observed =
            format!("tasks answer, but their replies do not reach the client on {}", self.client);
        let weight = if self.has_worked { Weight::Proven } else { Weight::Doubtful };
        Fault { step: Step::Reply, task: None, observed, weight }
    }

    /// Describes a SYN that has reached neither the relay nor a task. Returns `None` if an obstacle explains that.
    fn on_way_in(&self, reply: Reply, has_arrived: bool) -> Option<Fault> {
        let (target, client) = (self.target, self.client);
        let is_refused = reply == Reply::Refused;
        let weight = match target.obstacle {
            _ if self.has_worked || target.tasks.is_empty() => Weight::Proven,
            _ if target.client.is_none() => Weight::Doubtful,
            Obstacle::Rule => return None,
            _ if has_arrived => Weight::Proven,
            Obstacle::Router => return None,
            Obstacle::None => Weight::Proven,
            Obstacle::Network => Weight::Doubtful,
        };
        let fate = if is_refused { "is refused" } else { "gets no answer" };
        let (step, observed) = if target.tasks.is_empty() {
            (
                Step::Node,
                format!(
                    "a client {fate}: the port is in host mode, and the address's node has no task for it"
                ),
            )
        } else if target.client.is_none() {
            (Step::Node, format!("a process on the node {fate} before it reaches the relay"))
        } else if has_arrived {
            (
                Step::Node,
                format!(
                    "a client on {client} reaches the node's NIC, but {fate} before it reaches the gate or the relay"
                ),
            )
        } else if target.is_carried {
            (
                Step::Network,
                format!(
                    "a client on {client} {fate}, and its packets do not reach the node's fast path"
                ),
            )
        } else {
            (
                Step::Network,
                format!("a client on {client} {fate} before it reaches the node's listener"),
            )
        };
        Some(Fault { step, task: None, observed, weight })
    }
}
