//! Simulates many cores on one virtual clock and an unreliable network.
//!
//! One seed determines everything, so a failed run can be repeated. The simulator works without
//! encryption. It passes damaged datagrams to the decoder, which must not panic, and then drops
//! them as decryption would.

#![expect(
    clippy::indexing_slicing,
    reason = "a wrong index is a bug of the simulator, and shall stop it"
)]

mod checks;
mod faults;
mod host;
mod network;
mod thief;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use portolan_model::Roles;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    config::Timing,
    core::Input,
    stats::Stats,
    view::{Admitted, MemberState},
};
use checks::History;
use host::Host;
pub use network::Faults;
use network::{Event, Network};

/// Nodes and the network between them.
pub struct World {
    now: Duration,
    seed: u64,
    rng: SmallRng,
    network: Network,
    hosts: Vec<Host>,
    timing: Timing,
    history: History,
    version: u64,
    events: u64,
    wakeups: u64,
    digest: u64,
    roles: Roles,
    /// The values that a thief has seen.
    loot: Vec<Bytes>,
}

/// The interval at which [`World::until`] checks its condition.
const STEP: Duration = Duration::from_millis(20);
/// The virtual time at the start. It is not zero, so that clocks can go back.
const BEGIN: Duration = Duration::from_secs(1_000_000);

/// The average traffic that a node sent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Traffic {
    /// Bytes of datagrams, including encryption and IP headers.
    pub udp_bytes: f64,
    /// Datagrams.
    pub udp_packets: f64,
    /// Bytes of streams, including the TCP handshake.
    pub tcp_bytes: f64,
}

impl World {
    /// Creates nodes that are not running yet.
    pub fn new(nodes: usize, seed: u64) -> Self {
        Self::with_timing(nodes, seed, Timing::default())
    }

    /// Creates nodes with the given timing.
    pub fn with_timing(nodes: usize, seed: u64, timing: Timing) -> Self {
        Self {
            now: BEGIN,
            seed,
            rng: SmallRng::seed_from_u64(seed),
            network: Network::new(seed),
            hosts: (0..nodes).map(Host::new).collect(),
            timing,
            history: History::default(),
            version: 0,
            events: 0,
            wakeups: 0,
            digest: seed,
            roles: Roles::default(),
            loot: Vec::new(),
        }
    }

    /// Describes how to repeat this run.
    pub fn rerun(&self) -> String {
        format!("seed {}", self.seed)
    }

    /// Returns the virtual time since the start.
    pub fn age(&self) -> Duration {
        self.now.saturating_sub(BEGIN)
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        let hosts = self.hosts.iter().enumerate();
        hosts.filter(|(_, host)| host.is_running()).map(|(index, _)| index).collect()
    }

    /// Changes the faults of the network.
    pub fn set_faults(&mut self, faults: Faults) {
        self.network.faults = faults;
    }

    /// Starts a node. Its seeds are up to two random nodes, and node 0 (for node 0: node 1).
    pub fn start(&mut self, node: usize) {
        let seeds: BTreeSet<usize> = (0..2)
            .map(|_| self.rng.random_range(0..self.hosts.len()))
            .chain([usize::from(node == 0)])
            .filter(|seed| *seed != node && *seed < self.hosts.len())
            .collect();
        self.start_with(node, seeds);
    }

    /// Starts a node with these seeds.
    pub fn start_with(&mut self, node: usize, seeds: BTreeSet<usize>) {
        let seeds = seeds.into_iter().map(host::addr).collect();
        let seed = self.rng.random();
        let Some(host) = self.hosts.get_mut(node) else {
            return;
        };
        host.start(self.now, seeds, seed, self.timing.clone());
        let records = host.records.clone();
        self.tell_roles(node);
        self.step(node, Input::Records(records));
    }

    /// Starts all nodes, evenly spread over `within`.
    pub fn start_all(&mut self, within: Duration) {
        let count = self.hosts.len();
        for node in 0..count {
            self.start(node);
            self.run(within / count as u32);
        }
    }

    /// Stops a node without notice to the others.
    pub fn kill(&mut self, node: usize) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.stop();
        }
    }

    /// Makes a node leave the cluster.
    pub fn leave(&mut self, node: usize) {
        self.step(node, Input::Leave);
    }

    /// Tells a node that another one was removed from the cluster.
    pub fn remove(&mut self, viewer: usize, removed: usize) {
        let others = self.hosts.iter().filter(|host| host.index != removed);
        let admitted = Admitted::only(others.map(|host| host.id)).with_roles(self.roles.clone());
        self.step(viewer, Input::Admitted(admitted));
    }

    /// Publishes a new value under a key of the node, and returns the value.
    pub fn publish(&mut self, node: usize, key: u32) -> Bytes {
        self.version += 1;
        let value = Bytes::copy_from_slice(&[&self.version.to_be_bytes()[..], &[7; 64]].concat());
        if let Some(host) = self.hosts.get_mut(node) {
            host.records.insert(host::key(key), value.clone());
            let records = host.records.clone();
            self.step(node, Input::Records(records));
        }
        value
    }

    /// Publishes this many records on every node at the same time.
    pub fn publish_many(&mut self, records: u32) {
        for node in 0..self.hosts.len() {
            let value = Bytes::from(vec![7; 72]);
            if let Some(host) = self.hosts.get_mut(node) {
                for key in 0..records {
                    host.records.insert(host::key(key), value.clone());
                }
                let records = host.records.clone();
                self.step(node, Input::Records(records));
            }
        }
    }

    /// Deletes a record of the node.
    pub fn retract(&mut self, node: usize, key: u32) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.records.remove(&host::key(key));
            let records = host.records.clone();
            self.step(node, Input::Records(records));
        }
    }

    /// Cuts or restores the path from one node to another, in this direction only.
    pub fn cut(&mut self, from: usize, to: usize, cut: bool) {
        self.network.cut(from, to, cut);
    }

    /// Cuts the nodes in `island` off from all others, in both directions.
    pub fn isolate(&mut self, island: &BTreeSet<usize>) {
        for a in 0..self.hosts.len() {
            for b in 0..self.hosts.len() {
                if island.contains(&a) != island.contains(&b) {
                    self.network.cut(a, b, true);
                }
            }
        }
    }

    /// Restores all paths.
    pub fn heal(&mut self) {
        self.network.heal();
    }

    /// Advances the clock by `time`.
    pub fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some((at, event)) = self.network.next(until) {
            self.now = self.now.max(at);
            self.events += 1;
            self.handle(event);
        }
        self.now = until;
    }

    /// Advances the clock until the condition holds. Returns the time it took, or `None` if the
    /// condition still fails after `most`.
    pub fn until(
        &mut self,
        most: Duration,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        while !condition(self) {
            if self.now.saturating_sub(start) >= most {
                return None;
            }
            self.run(STEP);
        }
        Some(self.now.saturating_sub(start))
    }

    /// Returns true if `viewer` shows this value for a record of `owner`.
    pub fn shows(&self, viewer: usize, owner: usize, key: u32, value: &Bytes) -> bool {
        let owner = host::id(owner);
        let host = self.hosts.get(viewer);
        host.is_some_and(|host| host.record(owner, &host::key(key)) == Some(value))
    }

    /// Returns true if `viewer` considers `member` alive.
    pub fn holds_alive(&self, viewer: usize, member: usize) -> bool {
        let host = self.hosts.get(viewer);
        host.is_some_and(|host| host.holds_alive(host::id(member)))
    }

    /// Returns the number of members that are not alive, summed over the views that the nodes have published.
    pub fn doubts(&mut self) -> usize {
        let members =
            self.hosts.iter_mut().filter_map(Host::view).flat_map(|view| view.members.values());
        members.filter(|member| member.state != MemberState::Alive).count()
    }

    /// Returns how often any node has declared a member down.
    pub fn downs(&self) -> u64 {
        self.stats().iter().map(|stats| stats.downs).sum()
    }

    /// Returns the counters of all running nodes.
    pub fn stats(&self) -> Vec<Stats> {
        self.hosts.iter().filter_map(Host::stats).collect()
    }

    /// Returns the average traffic per node since the last call.
    pub fn take_traffic(&mut self) -> Traffic {
        let sent = std::mem::take(&mut self.network.sent);
        let nodes = self.running().len().max(1) as f64;
        Traffic {
            udp_bytes: sent.udp_bytes as f64 / nodes,
            udp_packets: sent.udp_packets as f64 / nodes,
            tcp_bytes: sent.tcp_bytes as f64 / nodes,
        }
    }

    /// Returns a hash of all outputs. If two runs have equal hashes, they were the same.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns how often a node has reached its deadline since the last call.
    pub fn take_wakeups(&mut self) -> u64 {
        std::mem::take(&mut self.wakeups)
    }

    /// Returns the number of events so far.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Returns true if [`World::differences`] is empty. This call is cheaper while the nodes
    /// disagree.
    pub fn is_settled(&mut self) -> bool {
        let mut hashes = self.hosts.iter().filter_map(Host::hashes).collect::<BTreeSet<_>>();
        hashes.pop_first();
        hashes.is_empty() && self.differences().is_empty()
    }

    /// Returns the errors in the nodes' views. Once everything is quiet, every running node must
    /// show exactly the records of all running nodes, and must consider exactly these nodes alive.
    pub fn differences(&mut self) -> Vec<String> {
        let truth: BTreeMap<_, _> = self
            .hosts
            .iter()
            .filter(|host| host.is_running())
            .map(|host| (host.id, host.records.clone()))
            .collect();
        let mut found = Vec::new();
        let mut hashes = BTreeSet::new();
        for host in self.hosts.iter_mut().filter(|host| host.is_running()) {
            let index = host.index;
            if let Some(view) = host.view() {
                hashes.insert((view.table_hash, view.membership_hash));
                checks::compare(index, view, &truth, &mut found);
            }
        }
        if hashes.len() > 1 {
            found.push(format!("{} different hashes", hashes.len()));
        }
        found
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Tick { node, life } => {
                if let Some(host) = self.hosts.get_mut(node)
                    && host.life == life
                {
                    host.tick_at = None;
                    if let Some(wait) = host.frozen(self.now) {
                        self.network.set_tick(node, life, self.now + wait);
                    } else {
                        self.wakeups += u64::from(host.deadline().is_some_and(|at| at <= self.now));
                        self.step(node, Input::Tick);
                    }
                }
            }
            Event::Deliver { node, life, input } => {
                let Some(host) = self.hosts.get_mut(node) else {
                    return;
                };
                if !host.is_running() || life.is_some_and(|life| life != host.life) {
                    return;
                }
                if let Some(wait) = host.frozen(self.now) {
                    // The kernel buffers the input until the stalled process continues.
                    let event = Event::Deliver { node, life, input };
                    self.network.keep(self.now + wait, event);
                } else {
                    self.step(node, input);
                }
            }
            Event::Damaged(bytes) => {
                let _ = crate::codec::datagram::decode(bytes);
            }
            Event::Arrive { connection, to } => self.arrive(connection, to),
        }
    }

    fn step(&mut self, node: usize, input: Input) {
        let Some(host) = self.hosts.get_mut(node) else {
            return;
        };
        let outputs = host.step(self.now, input);
        for output in outputs {
            self.digest = crate::table::log::mix(self.digest ^ host::output_digest(&output));
            self.output(node, output);
        }
        if let Some(host) = self.hosts.get_mut(node)
            && let Some(deadline) = host.deadline()
        {
            let at = deadline.max(self.now);
            if host.tick_at.is_none_or(|set| at < set) {
                host.tick_at = Some(at);
                self.network.set_tick(node, host.life, at);
            }
        }
    }
}
