//! Draws bans, unbans, lists, exemptions, absences and reboots with wrong clocks, at the ledger's limits.

use std::{collections::BTreeMap, net::Ipv4Addr};

use ipnetwork::IpNetwork;
use portolan_api::{AddBans, AddExemptions, LiftBans, MAX_LIST_ENTRIES};
use portolan_model::Roles;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tempfile::TempDir;

use super::{HOUR, pull};
use crate::{
    commands::{add, lift},
    ledger::{BanEntry, Delta, Ledger, ListVersion, MAX_BANS, MAX_SPANS},
    settings::{end_exemptions, exempt, remove_list, replace_list},
    store::{self, Clocks, Store},
};

const NODES: usize = 4;
/// The wall clock at the start of a history.
const EPOCH: u64 = 10_000 * HOUR;

struct Node {
    ledger: Ledger,
    store: Store,
    dir: TempDir,
    boot: u32,
    /// The time of the last boot.
    booted: u64,
    /// The error of the wall clock.
    skew: i64,
    is_away: bool,
}

struct World {
    random: SmallRng,
    nodes: Vec<Node>,
    now: u64,
    /// The true end of each ban that no command has lifted, by its id.
    bans: BTreeMap<u64, (IpNetwork, u64)>,
}

impl Node {
    fn clocks(&self, now: u64) -> Clocks {
        let unix_ms = (EPOCH + now).saturating_add_signed(self.skew);
        Clocks { boot: Some(self.boot), monotonic_ms: now - self.booted, unix_ms }
    }
}

impl World {
    /// Starts nodes that have inherited so many single tombstones that they have to forget some.
    fn new(seed: u64, inherited: usize) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let nodes = (0..NODES).map(|_| {
            let dir = tempfile::tempdir().unwrap();
            let mut ledger = Ledger::new(random.random());
            let old =
                (0..inherited).map(|_| BanEntry { id: random.random(), ..BanEntry::default() });
            ledger.merge(old.collect::<Vec<_>>().into(), 0);
            let store = Store::new(dir.path());
            Node { ledger, store, dir, boot: 0, booted: 0, skew: 0, is_away: false }
        });
        Self { nodes: nodes.collect(), random, now: 0, bans: BTreeMap::new() }
    }

    fn step(&mut self, most: u32) {
        let at = self.random.random_range(0..NODES);
        match self.random.random_range(0..12) {
            0..=5 => self.command(at, most),
            6 | 7 => self.nodes[at].is_away ^= true,
            // The first node keeps the exact times, so that they can be checked.
            8 if at > 0 => self.reboot(at),
            9 if !self.nodes[at].is_away => self.exchange(0, at),
            _ => self.now += self.random.random_range(1..30) * HOUR,
        }
        for node in &mut self.nodes {
            node.ledger.expire(self.now - node.booted);
        }
    }

    fn command(&mut self, at: usize, most: u32) {
        let random = &mut self.random;
        let now = self.now - self.nodes[at].booted;
        let ledger = &mut self.nodes[at].ledger;
        let first = random.random_range(0..most / 2);
        let count = if random.random() { most * 4 / 5 } else { random.random_range(1..most / 4) };
        let ranges = (first..first + count).map(|it| IpNetwork::V4(Ipv4Addr::from_bits(it).into()));
        let mut ranges: Vec<IpNetwork> = ranges.collect();
        let name = ["drop", "level1"][random.random_range(0..2)].to_owned();
        let delta = match random.random_range(0..10) {
            0..=4 => {
                let for_s = [None, Some(3600), Some(7 * 86_400)][random.random_range(0..3)];
                let request = AddBans { ranges, for_s, ..AddBans::default() };
                add(ledger, &request, ("n", &Roles::default()), now)
                    .map(|it| it.0)
                    .unwrap_or_default()
            }
            5 => {
                ranges.retain(|_| random.random());
                lift(ledger, &LiftBans { ranges, jail: None }, ("n", &Roles::default()), now)
                    .unwrap()
                    .0
            }
            6 => {
                let version = ListVersion {
                    name,
                    hash: first.to_string(),
                    entries: random.random_range(1..MAX_LIST_ENTRIES),
                    is_forced: false,
                    node: String::new(),
                    created_ms: 0,
                    reason: String::new(),
                };
                replace_list(ledger, version, now).unwrap_or_default()
            }
            7 => remove_list(ledger, &name, now),
            8 => {
                ranges.truncate(20);
                let request = AddExemptions { ranges, ..AddExemptions::default() };
                exempt(ledger, &request, "n", now).unwrap().0
            }
            _ => end_exemptions(ledger, &ranges, now).0,
        };
        self.spread(at, &delta);
    }

    /// Sends a change to the nodes that can hear it. A node that is away may be cut off, and still take commands.
    fn spread(&mut self, from: usize, delta: &Delta) {
        for entry in &delta.entries {
            let end = entry.left_ms.map_or(u64::MAX, |left| self.now.saturating_add_signed(left));
            match &entry.ban {
                Some(ban) => self.bans.insert(entry.id, (ban.range, end)),
                None => self.bans.remove(&entry.id),
            };
        }
        let is_cut_off = self.nodes[from].is_away;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if at == 0 || !(is_cut_off || node.is_away) {
                node.ledger.merge(delta.clone(), self.now - node.booted);
            }
        }
        let node = &mut self.nodes[from];
        let clocks = node.clocks(self.now);
        node.store.write(&node.ledger, clocks).unwrap();
    }

    fn reboot(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clocks = node.clocks(self.now);
        node.store.write(&node.ledger, clocks).unwrap();
        node.boot += 1;
        node.booted = self.now;
        node.skew = self.random.random_range(-2000..2000) * HOUR.cast_signed();
        node.ledger = Ledger::new(self.random.random());
        node.store = Store::new(node.dir.path());
        let clocks = node.clocks(self.now);
        store::load(node.dir.path(), &mut node.ledger, clocks).unwrap();
    }

    fn exchange(&mut self, a: usize, b: usize) {
        for (to, from) in [(a, b), (b, a)] {
            let source = (self.nodes[from].ledger.clone(), self.now - self.nodes[from].booted);
            let node = &mut self.nodes[to];
            pull((&mut node.ledger, self.now - node.booted), (&source.0, source.1));
        }
    }

    /// Checks that a few exchanges between neighbours leave all nodes with the bans that really are in force.
    fn settle(&mut self, seed: u64) {
        let is_equal =
            |nodes: &[Node]| nodes.iter().all(|it| it.ledger.digest() == nodes[0].ledger.digest());
        for _ in 0..NODES + 2 {
            if !is_equal(&self.nodes) {
                (1..NODES).for_each(|at| self.exchange(at - 1, at));
            }
        }
        assert!(is_equal(&self.nodes), "seed {seed}");
        let mut expected: Vec<_> =
            self.bans.values().filter(|it| it.1 > self.now).copied().collect();
        expected.sort();
        let first = &self.nodes[0].ledger;
        for node in &self.nodes {
            let bans =
                node.ledger.bans().map(|(ban, end)| (ban.range, end.saturating_add(node.booted)));
            let mut bans: Vec<_> = bans.collect();
            bans.sort();
            assert!(bans == expected, "seed {seed}: {} bans for {}", bans.len(), expected.len());
            assert_eq!(node.ledger.lists(), first.lists(), "seed {seed}");
            assert!(node.ledger.exemptions().eq(first.exemptions()), "seed {seed}");
        }
    }
}

fn run(seed: u64, steps: usize, most: u32, inherited: usize) {
    let mut world = World::new(seed, inherited);
    (0..steps).for_each(|_| world.step(most));
    world.settle(seed);
}

#[test]
fn all_nodes_end_with_the_true_bans() {
    (0..20).for_each(|seed| run(seed, 60, 40, 0));
}

#[test]
fn all_nodes_end_with_the_true_bans_at_the_limits() {
    run(1, 24, MAX_BANS as u32, MAX_SPANS / 3);
}

#[test]
fn renewals_take_no_room_and_the_newest_unban_is_forgotten_last() {
    let mut ledger = World::new(2, MAX_SPANS + 10).nodes.remove(0).ledger;
    let ranges: Vec<IpNetwork> =
        (0..100).map(|it| IpNetwork::V4(Ipv4Addr::from_bits(it).into())).collect();
    let request = AddBans { ranges: ranges.clone(), for_s: Some(60), ..AddBans::default() };
    let old: Vec<Delta> = (0..5)
        .map(|_| add(&mut ledger, &request, ("n", &Roles::default()), 0).unwrap().0)
        .collect();
    lift(&mut ledger, &LiftBans { ranges, jail: None }, ("n", &Roles::default()), 0).unwrap();
    let all = ledger.select(|_| true, 0).ended;
    let own: Vec<_> = all.iter().filter(|it| it.stamp > 0).collect();
    assert!(own.len() == 1 && own[0].len() == 1, "{own:?}");
    assert_eq!(all.len(), MAX_SPANS + 1);
    for mut delta in old {
        delta.entries.retain(|it| it.ban.is_some());
        ledger.merge(delta, 0);
    }
    assert_eq!(ledger.bans().len(), 0);
}
