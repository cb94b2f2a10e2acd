//! Draws the life of a cluster: joins, removals, changes of role, splits, reinstalls and restored backups.

use proptest::prelude::*;

use super::{
    tests::{key, learn},
    *,
};
use crate::NodeKey;

const MACHINES: usize = 5;

#[derive(Clone)]
struct Node {
    name: String,
    key: NodeKey,
    roster: Roster,
}

#[derive(Debug, Clone, Copy)]
enum Act {
    /// The second machine loses its state, and joins with a token of the first under the name with this number.
    Join(usize, Role),
    Remove,
    Promote,
    Demote,
    /// The first machine recovers, and the second one runs the same command.
    Recover,
    Backup,
    Restore,
    /// The first machine goes to the other side of the split.
    Move,
    /// All that can reach one another talk.
    Gossip,
}

#[derive(Default)]
struct World {
    nodes: [Option<Node>; MACHINES],
    backups: [Option<Node>; MACHINES],
    sides: [bool; MACHINES],
    keys: Vec<NodeKey>,
    now_ms: u64,
}

impl Node {
    fn is_signer(&self) -> bool {
        self.roster.check_signer(&self.key.public()).is_ok()
    }

    fn accepts(&self, other: &Self) -> bool {
        [&self.key, &other.key].iter().all(|key| self.roster.member_with(&key.public()).is_some())
    }

    /// Returns true if `status` shows a removal or a demotion that other members lack.
    fn reports_cuts(&self) -> bool {
        !self.roster.partly_removed().is_empty() || !self.roster.partly_demoted().is_empty()
    }

    fn listing(&self) -> Vec<(String, PublicKey, Role)> {
        self.roster.members().values().map(|it| (it.name.clone(), it.key, it.role())).collect()
    }
}

/// Runs a handshake and an exchange. Returns false if a side refuses the other.
fn talk(client: &mut Node, server: &mut Node) -> bool {
    server.roster.merge(&client.roster.proof_for(&client.key.public()));
    if !server.accepts(client) {
        client.roster.merge(&server.roster.proof_against(&client.key.public()));
        return false;
    }
    client.roster.merge(&server.roster.proof_for(&server.key.public()));
    if client.accepts(server) {
        learn(&mut client.roster, &server.roster);
        learn(&mut server.roster, &client.roster);
    }
    client.accepts(server) && server.accepts(client)
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        let key = world.new_key();
        let roster = Roster::found(&key, "n0", 0).unwrap();
        world.nodes[0] = Some(Node { name: "n0".to_owned(), key, roster });
        for (machine, role) in [(1, Role::Signer), (2, Role::Member), (3, Role::Member)] {
            world.act(Act::Join(machine, role), 0, machine);
        }
        world.gossip();
        world
    }

    fn new_key(&mut self) -> NodeKey {
        self.keys.push(key(&format!("k{}", self.keys.len())));
        self.keys.last().unwrap().clone()
    }

    fn admission(&mut self, name: &str, key: &NodeKey, role: Role) -> Admission {
        self.now_ms += 10;
        let (name, key) = (name.to_owned(), key.public());
        Admission { name, key, role, swarm: None, at_ms: self.now_ms }
    }

    /// Does what an operator would. A refusal is a possible outcome.
    fn act(&mut self, act: Act, first: usize, second: usize) -> Option<()> {
        let (mut own, other) = (self.nodes[first].clone()?, self.nodes[second].clone());
        match act {
            Act::Join(name, role) if first != second && self.sides[first] == self.sides[second] => {
                let (name, key) = (format!("n{name}"), self.new_key());
                if own.roster.member(&name).is_some() {
                    own.roster.remove(&own.key, &name, false, |_| true).ok()?;
                }
                own.roster.admit(&own.key, self.admission(&name, &key, role)).ok()?;
                let roster = Roster::restore(own.roster.log()).unwrap();
                self.nodes[second] = Some(Node { name, key, roster });
            }
            Act::Join(..) => {}
            Act::Remove => own.roster.remove(&own.key, &other?.name, false, |_| true).ok()?,
            Act::Promote => {
                let other = other?;
                let admission = self.admission(&other.name, &other.key, Role::Signer);
                own.roster.admit(&own.key, admission).ok()?;
            }
            Act::Demote => own.roster.demote(&own.key, &other?.name).ok()?,
            Act::Recover => {
                if !own.is_signer() {
                    own.roster.add_root(&own.key, self.now_ms).ok()?;
                }
                self.nodes[second].as_mut()?.roster.await_root(Some(own.key.public()));
            }
            Act::Backup => self.backups[first] = Some(own.clone()),
            Act::Restore => own = self.backups[first].clone()?,
            Act::Move => self.sides[first] ^= true,
            Act::Gossip => {
                self.gossip();
                return None;
            }
        }
        self.nodes[first] = Some(own);
        Some(())
    }

    /// Lets the nodes talk until nothing changes. Returns the pairs that accept one another.
    fn gossip(&mut self) -> Vec<(usize, usize)> {
        for _ in 0..20 {
            let size = |world: &Self| -> usize {
                world.nodes.iter().flatten().map(|node| node.roster.log().len()).sum()
            };
            let (before, mut pairs) = (size(self), Vec::new());
            for (a, b) in (0..MACHINES).flat_map(|a| (0..MACHINES).map(move |b| (a, b))) {
                if self.sides[a] == self.sides[b]
                    && let Ok([Some(client), Some(server)]) = self.nodes.get_disjoint_mut([a, b])
                    && talk(client, server)
                {
                    pairs.push((a, b));
                }
            }
            if size(self) == before {
                return pairs;
            }
        }
        panic!("the rosters keep changing");
    }

    /// Checks that each key that can get a statement accepted is listed as a signer.
    fn check_listed(&mut self, roster: &Roster) {
        let stranger = key("stranger");
        let content = Content::Admission(self.admission("x", &stranger, Role::Member));
        for grant in roster.log() {
            let Some(owner) = grant.admission().map(|it| it.key) else { continue };
            let key = self.keys.iter().find(|key| key.public() == owner).unwrap();
            let signed = Statement::sign(key, Some(grant.id()), &content).unwrap();
            let is_listed = roster.check_signer(&owner).is_ok()
                || roster.hidden_signers().any(|hidden| hidden.key == owner);
            assert!(is_listed || roster.clone().merge(&[signed]).accepted == 0);
        }
    }

    /// Follows the remedies of `status` once, with one signer as the right one.
    fn repair(&mut self) {
        let is_signer = |at: &usize| self.nodes[*at].as_ref().is_some_and(Node::is_signer);
        let Some(chosen) = (0..MACHINES).find(is_signer) else {
            (0..MACHINES).find_map(|at| self.act(Act::Recover, at, at));
            return;
        };
        let mut signer = self.nodes[chosen].clone().unwrap();
        for at in (0..MACHINES).filter(|at| *at != chosen) {
            let Some(mut node) = self.nodes[at].take() else { continue };
            // A node whose name is taken gets another one, and so a new key.
            let is_free = |roster: &Roster, node: &Node| {
                let (by_name, key) = (roster.member(&node.name), node.key.public());
                by_name == roster.member_with(&key) && !roster.is_removed(&key)
            };
            let stays = is_free(&signer.roster, &node);
            if !stays {
                (node.name, node.key) = (format!("m{}", self.keys.len()), self.new_key());
            }
            let admission = self.admission(&node.name, &node.key, Role::Member);
            signer.roster.admit(&signer.key, admission).unwrap();
            if node.roster.member_with(&node.key.public()).is_none() {
                node.roster = Roster::restore(signer.roster.log()).unwrap();
            } else if let Some(theirs) = node.roster.follow(signer.roster.log()).unwrap() {
                node.roster = theirs;
            }
            self.nodes[at] = Some(node);
        }
        let seen = signer.roster.clone();
        let hidden = seen.hidden_signers().map(|it| it.key.fingerprint().to_string());
        for name in hidden.chain(seen.partly_removed()) {
            // An earlier removal may have ended this key too.
            drop(signer.roster.remove(&signer.key, &name, false, |_| true));
        }
        for name in seen.partly_demoted() {
            drop(signer.roster.demote(&signer.key, name));
        }
        self.nodes[chosen] = Some(signer);
    }

    fn troubles(&self) -> Vec<String> {
        let nodes: Vec<&Node> = self.nodes.iter().flatten().collect();
        let troubles = nodes.iter().flat_map(|node| {
            let troubles = [
                (!node.accepts(node), "is no member"),
                (node.listing() != nodes[0].listing(), "lists other members"),
                (node.roster.digest() != nodes[0].roster.digest(), "has another digest"),
                (node.reports_cuts(), "reports a removal or demotion"),
                (node.roster.hidden_signers().next().is_some(), "reports a hidden signer"),
            ];
            troubles.into_iter().filter(|it| it.0).map(|it| format!("{} {}", node.name, it.1))
        });
        troubles.collect()
    }
}

fn act() -> impl Strategy<Value = (Act, usize, usize)> {
    let role = prop_oneof![Just(Role::Member), Just(Role::Signer)];
    let others = [
        Act::Remove,
        Act::Promote,
        Act::Demote,
        Act::Recover,
        Act::Backup,
        Act::Restore,
        Act::Move,
    ];
    let act = prop_oneof![
        3 => (0..=MACHINES, role).prop_map(|(name, role)| Act::Join(name, role)),
        7 => prop::sample::select(others.to_vec()),
        1 => Just(Act::Gossip),
    ];
    (act, 0..MACHINES, 0..MACHINES)
}

proptest! {
    #[test]
    fn members_agree_or_say_so_and_the_remedies_work(acts in prop::collection::vec(act(), 0..40)) {
        let mut world = World::new();
        for (act, first, second) in acts {
            world.act(act, first, second);
        }
        world.sides = [false; MACHINES];
        for (a, b) in world.gossip() {
            let [a, b] = [a, b].map(|at| world.nodes[at].as_ref().unwrap());
            let is_reported =
                a.roster.digest() != b.roster.digest() || a.reports_cuts() || b.reports_cuts();
            prop_assert!(is_reported || a.listing() == b.listing(), "{} and {}", a.name, b.name);
        }
        for node in world.nodes.clone().iter().flatten() {
            world.check_listed(&node.roster);
        }
        let is_member = |node: &Node| node.accepts(node);
        prop_assume!(world.nodes.iter().flatten().any(is_member), "all have removed one another");
        for _ in 0..4 {
            if !world.troubles().is_empty() {
                world.repair();
                world.gossip();
            }
        }
        prop_assert_eq!(world.troubles(), Vec::<String>::new());
    }
}
