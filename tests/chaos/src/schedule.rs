//! The faults, and the rounds in which they are drawn.

use std::{fmt, time::Duration};

use rand::{
    RngExt,
    rngs::SmallRng,
    seq::{IndexedRandom, SliceRandom},
};

use crate::{
    topology::{FAST_NODES, NODES, SERVICES},
    traffic::Way,
};

/// Something that happens to one node for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The agent is stopped by SIGSTOP.
    Pause,
    Kill,
    /// The agent ends by SIGQUIT.
    Restart,
    Reload,
    /// A reload with a typing error in the configuration.
    BadReload,
    /// The agent ends by SIGTERM.
    Leave,
    /// The agent is killed, and stays away for longer than its lease. Another program listens on one of the ports.
    Abandon,
    /// The switch drops all packets of the node.
    Cut,
    /// The node's cable is pulled.
    Cable,
    /// The node and the next one do not reach the other three.
    Split,
    NoGossip,
    NoTunnel,
    /// The agent is killed, and the node is cut off for longer than connections wait.
    Death,
    StalledLog,
    RefusingDisk,
    HangingNft,
    /// The agent gets little CPU time, and its `nft` has as much work as with a long list.
    Starve,
    /// The node has one more task, which is drained at the end.
    ExtraTask,
    /// The node declares another service, and changes one that serves.
    ExtraService,
    /// The node declares a service, and must have its virtual address in the packet filter soon after the end.
    LateService,
    /// A saboteur in the only task of `lone` drops all SYNs.
    DeafTask,
    /// A saboteur on the node drops the answers to SYNs at the port of `fast` as they leave the card.
    MutePort,
    /// A saboteur in the switch drops the SYNs to the node's port of `mixed`.
    LostPort,
    /// An operator's work on a node of a Swarm.
    Chore(Chore),
}

/// The work of an operator on a Swarm's second day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chore {
    Drain,
    /// The engine is stopped and started.
    Restart,
    /// The same, and the node loses all that its kernel had.
    Reboot,
    /// A reboot with another host name.
    Rename,
    /// The node loses its volume while it is drained, and `portolan swarm install` repairs that.
    Prune,
    /// The node becomes the only manager.
    Promotion,
    /// The node leaves the Swarm, and joins it again.
    Rejoin,
    /// The same after a drain, with `docker node rm`.
    Replacement,
}

use Fault::{
    Abandon, BadReload, Cable, Cut, DeafTask, Death, ExtraService, ExtraTask, HangingNft, Kill,
    LateService, Leave, LostPort, MutePort, NoGossip, NoTunnel, Pause, RefusingDisk, Reload,
    Restart, Split, StalledLog, Starve,
};

const OF_AGENT: &[Fault] = &[Pause, Kill, Restart, Reload, Reload, BadReload];
const OF_NETWORK: &[Fault] = &[Cut, Cable, Split, NoGossip, NoTunnel];
const OF_MACHINE: &[Fault] = &[StalledLog, RefusingDisk, HangingNft, Starve];
const CHANGES: &[Fault] = &[ExtraTask, ExtraService];
/// The time within which all faults of a short round happen, in seconds. Together they stay below the promised 25 s.
const SHORT: f64 = 23.0;

impl Fault {
    /// Returns the place in [`SERVICES`] of the service that a saboteur harms.
    pub(crate) const fn sabotaged(self) -> Option<usize> {
        match self {
            MutePort => Some(0),
            LostPort => Some(1),
            DeafTask => Some(2),
            _ => None,
        }
    }
}

/// A fault with its times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Event {
    pub fault: Fault,
    pub node: usize,
    /// The times before and after the command that begins the fault.
    pub from: Duration,
    pub begun: Duration,
    pub until: Duration,
}

impl Event {
    fn new(fault: Fault, node: usize, from: f64, until: f64) -> Self {
        let from = Duration::from_secs_f64(from);
        Self { fault, node, from, begun: from, until: Duration::from_secs_f64(until) }
    }

    /// Returns true if the fault keeps the overlay's packets from passing between two nodes.
    pub(crate) fn separates(&self, a: usize, b: usize) -> bool {
        let is_inside = |node: usize| {
            node == self.node || self.fault == Split && node == (self.node + 1) % NODES
        };
        matches!(self.fault, Cut | Cable | Split | NoTunnel | Death) && is_inside(a) != is_inside(b)
    }

    /// Returns true if the fault keeps clients outside from a node.
    pub(crate) fn hides(&self, node: usize) -> bool {
        self.node == node && matches!(self.fault, Cut | Cable | Death)
    }

    /// Returns true if a saboteur keeps new connections from their way.
    pub(crate) fn sabotages(&self, way: Way) -> bool {
        let is_there = self.fault == DeafTask || way.entry == self.node && !way.is_local;
        is_there && self.fault.sabotaged() == Some(way.service)
    }

    /// Returns true if the fault ends the process of a node's agent.
    pub(crate) fn ends_agent(&self, node: usize) -> bool {
        self.node == node
            && matches!(self.fault, Fault::Chore(_) | Kill | Restart | Leave | Abandon | Death)
    }

    /// Returns true if a node's agent does not work during the fault, or may be too slow to count.
    pub(crate) fn stops_agent(&self, node: usize) -> bool {
        self.ends_agent(node) || self.node == node && matches!(self.fault, Pause | Starve)
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, until) = (self.from.as_secs_f64(), self.until.as_secs_f64());
        write!(f, "{:?} of n{} from {from:.1} to {until:.1}", self.fault, self.node + 1)
    }
}

/// Draws the faults of a round, with times from its start. Every few rounds have one long fault.
pub(crate) fn round(number: usize, random: &mut SmallRng) -> Vec<Event> {
    let mut nodes: Vec<usize> = (0..NODES).collect();
    nodes.shuffle(random);
    if number % 8 == 3 {
        nodes.sort_by_key(|node| *node >= FAST_NODES);
    }
    if number % 8 == 4 {
        // The agent kills `nft` after 20 s, and then gives it only 1 s for a minute. The node must stay ready, which is
        // not checked while its agent starves.
        return vec![
            Event::new(HangingNft, nodes[0], 0.0, 30.0),
            Event::new(ExtraService, nodes[1], 0.5, 30.0),
            Event::new(Starve, nodes[0], 29.0, 36.0),
            Event::new(LateService, nodes[0], 31.0, 35.0),
        ];
    }
    let any = random.random_range(0..NODES);
    let mut short = |faults: &[Fault], node: usize| {
        let fault = faults.choose(random).copied().unwrap_or(Reload);
        let from = random.random_range(0.0..SHORT / 3.0);
        Event::new(fault, node, from, random.random_range(from + 2.0..SHORT))
    };
    let mut events = vec![short(CHANGES, nodes[1]), short(OF_MACHINE, nodes[2])];
    events.extend(match number % 8 {
        1 => vec![Event::new(Death, nodes[0], 1.0, 43.0), short(OF_AGENT, nodes[3])],
        3 => vec![Event::new(Abandon, nodes[0], 0.0, 40.0), short(OF_NETWORK, nodes[3])],
        5 => vec![Event::new(Leave, nodes[0], 1.0, 10.0), short(&[Reload], nodes[3])],
        6 => vec![
            short(OF_NETWORK, nodes[0]),
            short(OF_NETWORK, nodes[3]),
            short(&[Reload], nodes[2]),
        ],
        7 => [0, 3, 4].map(|at| short(OF_AGENT, nodes[at])).into(),
        _ => vec![short(OF_AGENT, nodes[0]), short(OF_AGENT, nodes[3]), short(OF_NETWORK, any)],
    });
    events
}

/// Draws a round with faults of which no agent knows. They last for longer than the agents may need to report them.
pub(crate) fn sabotage(random: &mut SmallRng) -> Vec<Event> {
    let mut any = || random.random_range(0..NODES);
    let saboteurs = [(DeafTask, SERVICES[2].2[0]), (MutePort, any()), (LostPort, any())];
    saboteurs.map(|(fault, node)| Event::new(fault, node, 0.0, 56.0)).into()
}
