//! The statements that a node has accepted, and the rules by which it accepts them.
//!
//! Each statement names the grant under which its author signed it. So the statements form trees, and each root is a
//! signer that this node was told to trust. A removal or demotion cuts a tree: of the statements below the cut, only those
//! that it names stay valid.
//!
//! A node accepts a statement only if it is valid at that moment, and never takes a removal back. So a removed signer
//! cannot harm a node that has seen its removal, whatever it signs and whatever date it writes.

mod members;
mod signing;

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::NodeId;

use crate::{
    key::{Digest, PublicKey},
    statement::{Admission, Content, Role, Statement},
};
pub use members::Member;
pub use signing::RosterError;

/// The number of statements from which on a roster takes no more admissions, except for roots.
pub const MAX_ADMISSIONS: usize = 16_384;
/// The number of statements from which on a roster takes none. Every admitted key can still be removed before that.
const MAX_STATEMENTS: usize = 3 * MAX_ADMISSIONS;
/// The maximum number of statements from a root to a member.
const MAX_DEPTH: usize = 64;
/// The greatest number of signers in a row, each admitted by the one before. The last one can still sign.
pub const MAX_CHAIN: usize = MAX_DEPTH - 1;

/// The statements that one node has accepted, and the members that follow from them.
#[derive(Debug, Clone)]
pub struct Roster {
    /// The id of the first root.
    cluster: Digest,
    /// The statements in the order of their acceptance.
    log: Vec<Statement>,
    by_id: BTreeMap<Digest, Statement>,
    /// The removed keys, each with the statements that all of its removals keep.
    removed: BTreeMap<PublicKey, BTreeSet<Digest>>,
    /// The same for the grants that demotions have ended.
    demoted: BTreeMap<Digest, BTreeSet<Digest>>,
    /// The key whose next root this node accepts.
    awaited_root: Option<PublicKey>,
    members: BTreeMap<NodeId, Member>,
    by_key: BTreeMap<PublicKey, NodeId>,
    /// The grants that allow statements, and belong to no member.
    hidden: Vec<Digest>,
    digest: Digest,
}

/// The outcome of a merge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Merged {
    /// The number of new statements that the roster took.
    pub accepted: usize,
    /// The number of new statements that are not valid here.
    pub refused: usize,
}

/// The reason why a roster does not take a statement.
enum Refusal {
    Invalid,
    Forged,
}

impl Roster {
    /// Rebuilds a roster from the [`Self::log`] of a trusted source, such as this node's disk. Trusts all its roots.
    pub fn restore(log: &[Statement]) -> Result<Self, RosterError> {
        let cluster = log.first().ok_or(RosterError::Broken)?.id();
        let mut roster = Self {
            cluster,
            log: Vec::new(),
            by_id: BTreeMap::new(),
            removed: BTreeMap::new(),
            demoted: BTreeMap::new(),
            awaited_root: None,
            members: BTreeMap::new(),
            by_key: BTreeMap::new(),
            hidden: Vec::new(),
            digest: cluster,
        };
        for statement in log {
            roster.awaited_root = statement.admission().map(|admission| admission.key);
            roster.accept(statement).map_err(|_| RosterError::Broken)?;
        }
        roster.awaited_root = None;
        roster.derive();
        Ok(roster)
    }

    /// Takes the valid ones among statements from any source, in their order. Stops at the first wrong signature, so a
    /// forger causes at most one check.
    pub fn merge(&mut self, statements: &[Statement]) -> Merged {
        let mut merged = Merged::default();
        for statement in statements {
            if self.by_id.contains_key(&statement.id()) {
                continue;
            }
            match self.accept(statement) {
                Ok(()) => merged.accepted += 1,
                Err(Refusal::Invalid) => merged.refused += 1,
                Err(Refusal::Forged) => {
                    merged.refused += 1;
                    break;
                }
            }
        }
        if merged.accepted > 0 {
            self.derive();
        }
        merged
    }

    /// Takes the log of a signer that the operator trusts. The signer's view wins wherever the two rosters contradict each
    /// other. Returns a new roster only then, and otherwise merges the log.
    pub fn follow(&mut self, log: &[Statement]) -> Result<Option<Self>, RosterError> {
        let mut theirs = Self::restore(log)?;
        theirs.merge(&self.log);
        self.merge(log);
        let is_same = (self.digest, &self.members) == (theirs.digest, &theirs.members)
            && self.unconfirmed_cuts() == theirs.unconfirmed_cuts();
        Ok((!is_same).then_some(theirs))
    }

    /// Makes the roster accept one root of this key, by which the key becomes a signer.
    pub const fn await_root(&mut self, key: Option<PublicKey>) {
        self.awaited_root = key;
    }

    /// Returns the key of [`Self::await_root`] until its root has arrived.
    pub const fn awaited_root(&self) -> Option<PublicKey> {
        self.awaited_root
    }

    /// Returns the id of the cluster, which never changes.
    pub const fn cluster(&self) -> Digest {
        self.cluster
    }

    /// Returns a digest that two rosters share if they have the same valid statements.
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns all statements, in the order of their acceptance.
    pub fn log(&self) -> &[Statement] {
        &self.log
    }

    /// Returns the ids of all statements.
    pub fn ids(&self) -> BTreeSet<Digest> {
        self.by_id.keys().copied().collect()
    }

    /// Returns the valid statements that a roster with these ids lacks. A node without a roster gets the whole log.
    pub fn missing_in(&self, ids: &BTreeSet<Digest>) -> Vec<Statement> {
        if ids.is_empty() {
            return self.log.clone();
        }
        self.valid().filter(|statement| !ids.contains(&statement.id())).cloned().collect()
    }

    /// Returns the statements that prove a member's admission to a node that has not heard of it. That node may know the
    /// member's name under an earlier key, so they also prove the end of those keys.
    pub fn proof_for(&self, key: &PublicKey) -> Vec<Statement> {
        let Some(member) = self.member_with(key) else { return Vec::new() };
        let ends = self.cuts_above(|earlier| earlier.name == member.name && earlier.key != *key);
        self.with_grants(self.by_id.get(&member.admission).into_iter().chain(ends))
    }

    /// Returns only the chain of admissions of [`Self::proof_for`]. Its length has a limit.
    pub fn short_proof_for(&self, key: &PublicKey) -> Vec<Statement> {
        self.with_grants(self.member_with(key).and_then(|it| self.by_id.get(&it.admission)))
    }

    /// Returns the statements that prove to a former member that it is none any more: it was cut off, or an earlier key has
    /// its name.
    pub fn proof_against(&self, key: &PublicKey) -> Vec<Statement> {
        let own = self.admissions().filter(|it| it.key == *key && !self.is_removed(key));
        let rivals = own.filter_map(|it| self.by_id.get(&self.member(&it.name)?.admission));
        self.with_grants(
            self.cuts_above(|admission| admission.key == *key).into_iter().chain(rivals),
        )
    }

    /// Returns the valid removals and demotions that concern some admissions or their grants.
    fn cuts_above(&self, wanted: impl Fn(&Admission) -> bool) -> Vec<&Statement> {
        let own = self.log.iter().filter(|it| it.admission().is_some_and(&wanted));
        let above = own.flat_map(|admission| self.chain(admission));
        let (ids, keys): (BTreeSet<Digest>, BTreeSet<PublicKey>) =
            above.filter_map(|it| Some((it.id(), it.admission()?.key))).unzip();
        let cuts = self.log.iter().filter(|statement| match statement.content() {
            Content::Removal { key, .. } => keys.contains(key),
            Content::Demotion { grant, .. } => ids.contains(grant),
            Content::Admission(_) => false,
        });
        cuts.filter(|cut| self.is_valid(cut)).collect()
    }

    /// Returns true if a removal names the key.
    pub fn is_removed(&self, key: &PublicKey) -> bool {
        self.removed.contains_key(key)
    }

    /// Adds a new statement. The signature is checked last, because that costs the most.
    fn accept(&mut self, statement: &Statement) -> Result<(), Refusal> {
        // A root needs the operator's word on each node, and a cluster without signers could remove nobody.
        let admits = statement.admission().is_some() && statement.grant().is_some();
        let limit = if admits { MAX_ADMISSIONS } else { MAX_STATEMENTS };
        let author = self.author(statement).ok_or(Refusal::Invalid)?.key;
        let is_trusted = match statement.grant() {
            None => self.awaited_root == Some(author),
            Some(_) => self.is_valid(statement) && self.chain(statement).count() <= MAX_DEPTH,
        };
        if !is_trusted || self.log.len() >= limit {
            return Err(Refusal::Invalid);
        }
        if !statement.is_signed_by(&author) {
            return Err(Refusal::Forged);
        }
        match statement.content() {
            Content::Admission(_) if statement.grant().is_none() => self.awaited_root = None,
            Content::Admission(_) => {}
            Content::Removal { key, keep, .. } => cut(&mut self.removed, *key, keep),
            Content::Demotion { grant, keep } => cut(&mut self.demoted, *grant, keep),
        }
        self.by_id.insert(statement.id(), statement.clone());
        self.log.push(statement.clone());
        Ok(())
    }

    /// Returns the grant of the signer that the statement names as its author.
    fn author<'a>(&'a self, statement: &'a Statement) -> Option<&'a Admission> {
        let grant = statement.grant().map_or(Some(statement), |id| self.by_id.get(&id))?;
        grant.admission().filter(|admission| admission.role == Role::Signer)
    }

    /// Returns a statement, its grant, the grant of that, and so on up to a root.
    fn chain<'a>(&'a self, statement: &'a Statement) -> impl Iterator<Item = &'a Statement> {
        std::iter::successors(Some(statement), |statement| self.by_id.get(&statement.grant()?))
    }

    /// Returns true if no cut lies between a statement and its root.
    fn is_valid(&self, statement: &Statement) -> bool {
        self.chain(statement).all(|link| {
            let Some(grant) = link.grant() else { return true };
            let removal = self.author(link).and_then(|author| self.removed.get(&author.key));
            removal
                .into_iter()
                .chain(self.demoted.get(&grant))
                .all(|keep| keep.contains(&link.id()))
        })
    }

    fn valid(&self) -> impl Iterator<Item = &Statement> {
        self.log.iter().filter(|statement| self.is_valid(statement))
    }

    /// Returns statements together with all grants above them, in an order in which another roster accepts them.
    fn with_grants<'a>(&'a self, ends: impl IntoIterator<Item = &'a Statement>) -> Vec<Statement> {
        let (mut seen, mut all) = (BTreeSet::new(), Vec::new());
        for end in ends {
            let new: Vec<_> = self.chain(end).take_while(|link| seen.insert(link.id())).collect();
            all.extend(new.into_iter().rev().cloned());
        }
        all
    }
}

/// Records a cut. If there are several at one place, only what all of them keep stays valid.
fn cut<K: Ord>(cuts: &mut BTreeMap<K, BTreeSet<Digest>>, at: K, keep: &BTreeSet<Digest>) {
    cuts.entry(at).or_insert_with(|| keep.clone()).retain(|id| keep.contains(id));
}

#[cfg(test)]
mod second_day;
#[cfg(test)]
mod tests;
