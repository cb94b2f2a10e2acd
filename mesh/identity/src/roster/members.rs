//! The members that follow from a roster's statements.

use std::collections::{BTreeMap, BTreeSet};

use portolan_model::NodeId;

use super::Roster;
use crate::{
    key::{Digest, PublicKey},
    statement::{Admission, Content, Role, Statement, SwarmNode},
};

/// A node with a valid admission and no removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// The node's key.
    pub key: PublicKey,
    /// The node's place in a Swarm, from the latest admission that names one.
    pub swarm: Option<SwarmNode>,
    /// The name of the signer of its first admission.
    pub admitted_by: String,
    /// The id of its first admission.
    pub(super) admission: Digest,
    /// The time of its latest admission.
    pub(super) at_ms: u64,
    /// The grants under which it may sign.
    pub(super) grants: Vec<Digest>,
}

impl Member {
    /// Returns the node's rights.
    pub const fn role(&self) -> Role {
        if self.grants.is_empty() { Role::Member } else { Role::Signer }
    }
}

impl Roster {
    /// Returns the members.
    pub const fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// Returns the member with a name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.get(&NodeId::of_name(name))
    }

    /// Returns the member with a key.
    pub fn member_with(&self, key: &PublicKey) -> Option<&Member> {
        self.members.get(self.by_key.get(key)?)
    }

    /// Returns the names of the signers, in order.
    pub fn signers(&self) -> BTreeSet<&str> {
        let signers = self.members.values().filter(|member| member.role() == Role::Signer);
        signers.map(|member| member.name.as_str()).collect()
    }

    /// Returns all admissions, also those that are not valid any more.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        self.log.iter().filter_map(Statement::admission)
    }

    /// Returns true if a node of a Swarm was removed, and may not come back with another key.
    pub fn bars(&self, node: &SwarmNode) -> bool {
        let own = self.admissions().filter(|admission| admission.swarm.as_ref() == Some(node));
        let removed = own.map(|admission| admission.key).filter(|key| self.is_removed(key));
        let mut removed: BTreeSet<PublicKey> = removed.collect();
        for statement in &self.log {
            if let Content::Removal { key, may_return: true, .. } = statement.content() {
                removed.remove(key);
            }
        }
        !removed.is_empty()
    }

    /// Returns the admissions of keys that can sign, although they have lost their names to other keys.
    pub fn hidden_signers(&self) -> impl Iterator<Item = &Admission> {
        self.hidden.iter().filter_map(|id| self.by_id.get(id)?.admission())
    }

    /// Returns the admissions that a key has signed.
    pub fn admitted_by(&self, signer: PublicKey) -> impl Iterator<Item = &Admission> {
        let signed = move |it: &&Statement| self.author(it).is_some_and(|by| by.key == signer);
        self.log.iter().filter(signed).filter_map(Statement::admission)
    }

    /// Returns the number of signers from a root to this one, or `None` if the member is no signer.
    pub fn chain_of(&self, member: &Member) -> Option<usize> {
        let grants = member.grants.iter().filter_map(|id| self.by_id.get(id));
        grants.map(|grant| self.chain(grant).count()).min()
    }

    /// Returns the names of the nodes that only some members refuse. Their removals come from a signer that was itself
    /// removed or demoted before the others had heard of them. If another key has the name now, returns the fingerprint.
    pub fn partly_removed(&self) -> BTreeSet<String> {
        let (keys, _) = self.unconfirmed_cuts();
        let admitted = self.valid().filter_map(Statement::admission);
        let word = |it: &Admission| {
            self.member(&it.name)
                .map_or_else(|| it.name.clone(), |_| it.key.fingerprint().to_string())
        };
        admitted.filter(|it| keys.contains(&it.key)).map(word).collect()
    }

    /// Returns the names of the members that are still signers for others, for the same reason.
    pub fn partly_demoted(&self) -> BTreeSet<&str> {
        let grants = self.unconfirmed_cuts().1.into_iter().filter_map(|id| self.by_id.get(&id));
        let grants = grants.filter(|grant| self.is_valid(grant)).filter_map(Statement::admission);
        grants.filter_map(|it| Some(self.member_with(&it.key)?.name.as_str())).collect()
    }

    /// Returns the removed keys and the ended grants for which no valid statement is left.
    pub(super) fn unconfirmed_cuts(&self) -> (BTreeSet<PublicKey>, BTreeSet<Digest>) {
        let mut keys: BTreeSet<PublicKey> = self.removed.keys().copied().collect();
        let mut grants: BTreeSet<Digest> = self.demoted.keys().copied().collect();
        for statement in self.log.iter().filter(|it| it.admission().is_none() && self.is_valid(it))
        {
            match statement.content() {
                Content::Removal { key, .. } => drop(keys.remove(key)),
                Content::Demotion { grant, .. } => drop(grants.remove(grant)),
                Content::Admission(_) => {}
            }
        }
        (keys, grants)
    }

    /// Computes the members and the digest. If two keys have one name, or one key has two names, the earlier admission
    /// counts.
    pub(super) fn derive(&mut self) {
        let valid: Vec<&Statement> = self.valid().collect();
        let ids: BTreeSet<Digest> = valid.iter().map(|statement| statement.id()).collect();
        let admissions = valid.iter().filter_map(|it| Some((*it, it.admission()?)));
        let mut admissions: Vec<_> =
            admissions.filter(|(_, it)| !self.is_removed(&it.key)).collect();
        admissions.sort_by_key(|(statement, admission)| (admission.at_ms, statement.id()));
        let (mut members, mut by_key) = (BTreeMap::new(), BTreeMap::new());
        let mut hidden = Vec::new();
        for (statement, admission) in admissions {
            let node = NodeId::of_name(&admission.name);
            let is_grant =
                admission.role == Role::Signer && !self.demoted.contains_key(&statement.id());
            let grant = is_grant.then(|| statement.id());
            if by_key.get(&admission.key).is_some_and(|known| *known != node) {
                hidden.extend(grant);
                continue;
            }
            let member = members.entry(node).or_insert_with(|| Member {
                name: admission.name.clone(),
                key: admission.key,
                swarm: None,
                admitted_by: self.author(statement).map(|it| it.name.clone()).unwrap_or_default(),
                admission: statement.id(),
                at_ms: 0,
                grants: Vec::new(),
            });
            if member.key != admission.key {
                hidden.extend(grant);
                continue;
            }
            by_key.insert(admission.key, node);
            member.at_ms = admission.at_ms;
            member.swarm = admission.swarm.clone().or(member.swarm.take());
            member.grants.extend(grant);
        }
        self.digest = Digest::of("roster", ids.iter().map(|id| id.0.as_slice()));
        (self.members, self.by_key, self.hidden) = (members, by_key, hidden);
    }
}
