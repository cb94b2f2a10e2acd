//! The statements that a signer makes.

use std::collections::BTreeSet;

use portolan_model::Remedy;

use super::{MAX_ADMISSIONS, MAX_CHAIN, Member, Roster};
use crate::{
    key::{Digest, NodeKey, PublicKey},
    statement::{Admission, Content, Role, Statement},
    wire::Malformed,
};

/// A reason why a roster cannot be built or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    /// The log is empty, or one of its statements does not follow from those before it.
    #[error("the admission list is corrupt")]
    Broken,
    /// The key may not sign. Contains the names of the signers.
    #[error("this node is not a signer; {}", remedy(.0))]
    NoSigner(Vec<String>),
    /// No admission has this name.
    #[error("there is no node '{0}'; `portolan identity` lists the nodes")]
    Unknown(String),
    /// Another key has this name.
    #[error(
        "the name '{0}' belongs to another key; {remedy}, or if this machine replaces that node, run `portolan node remove {0}` on a signer first", remedy = Remedy::ChooseName
    )]
    NameTaken(String),
    /// The key has another name.
    #[error("the key belongs to node '{0}'; start the agent with that name")]
    KeyTaken(String),
    /// The key was removed.
    #[error("the key was removed from the cluster; join with a new token")]
    Removed,
    /// A signer names itself.
    #[error(
        "a node cannot remove or demote itself; run the command on another signer (`portolan node promote NAME` makes one)"
    )]
    Own,
    /// A name is not valid.
    #[error("invalid name; use letters, digits and hyphens")]
    Name(#[from] Malformed),
    /// The roster takes no more admissions.
    #[error("the cluster has {MAX_ADMISSIONS} admissions and removals; create a new cluster")]
    Full,
    /// A new signer could sign nothing.
    #[error(
        "this node is the last in a chain of {MAX_CHAIN} signers, each promoted by the previous one, and cannot promote another; run `portolan identity recover {0}` here and then on every other node, which starts a new chain"
    )]
    LastSigner(String),
}

fn remedy(signers: &[String]) -> String {
    let recover = "`portolan identity recover` replaces lost signers";
    match signers {
        [] => recover.to_owned(),
        _ => format!("run the command on {}; {recover}", signers.join(" or ")),
    }
}

impl Roster {
    /// Founds a cluster whose only member and signer is this node.
    pub fn found(key: &NodeKey, name: &str, now_ms: u64) -> Result<Self, RosterError> {
        Self::restore(&[root(key, name, now_ms)?])
    }

    /// Makes this member a signer by its own word. Other nodes accept that only after [`Self::await_root`].
    pub fn add_root(&mut self, key: &NodeKey, now_ms: u64) -> Result<(), RosterError> {
        let member = self.member_with(&key.public()).ok_or(RosterError::Removed)?;
        let root = root(key, &member.name, later(member, now_ms))?;
        self.await_root(Some(key.public()));
        self.add(root)
    }

    /// Does the same for a key that need not be a member, and removes the other keys with its name.
    pub fn take_over(&mut self, key: &NodeKey, name: &str, now_ms: u64) -> Result<(), RosterError> {
        if self.member(name).is_some_and(|member| member.key == key.public()) {
            return self.add_root(key, now_ms);
        }
        if self.is_removed(&key.public()) {
            return Err(RosterError::Removed);
        }
        let root = root(key, name, now_ms)?;
        let grant = root.id();
        self.await_root(Some(key.public()));
        self.add(root)?;
        let rivals = self.admissions().filter(|it| it.name == name && it.key != key.public());
        let rivals = rivals.map(|it| it.key).filter(|rival| !self.is_removed(rival)).collect();
        self.remove_keys((key, grant), rivals, true, |_| true)
    }

    /// Removes one key whose node may come back with another. All that the key has signed stays valid.
    pub fn retire(&mut self, signer: &NodeKey, key: PublicKey) -> Result<(), RosterError> {
        let grant = self.grant_of(&signer.public())?;
        let keys = (!self.is_removed(&key)).then_some(key).into_iter().collect();
        self.remove_keys((signer, grant), keys, true, |_| true)
    }

    /// Fails unless the key may sign.
    pub fn check_signer(&self, signer: &PublicKey) -> Result<(), RosterError> {
        self.grant_of(signer).map(drop)
    }

    /// Fails unless the key may sign, and the limits allow it an admission with this role.
    pub fn check_room(&self, signer: &PublicKey, role: Role) -> Result<(), RosterError> {
        self.check_signer(signer)?;
        match self.member_with(signer) {
            _ if self.log.len() >= MAX_ADMISSIONS => Err(RosterError::Full),
            Some(own) if role == Role::Signer && self.chain_of(own) >= Some(MAX_CHAIN) => {
                Err(RosterError::LastSigner(own.name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Admits a node, makes a member a signer, or gives it a place in a Swarm. Signs nothing if nothing would change.
    pub fn admit(&mut self, signer: &NodeKey, mut new: Admission) -> Result<(), RosterError> {
        let grant = self.grant_of(&signer.public())?;
        if self.is_removed(&new.key) {
            return Err(RosterError::Removed);
        }
        if let Some(other) = self.member_with(&new.key).filter(|member| member.name != new.name) {
            return Err(RosterError::KeyTaken(other.name.clone()));
        }
        if let Some(member) = self.member(&new.name) {
            if member.key != new.key {
                return Err(RosterError::NameTaken(new.name));
            }
            let has_role = new.role == Role::Member || member.role() == Role::Signer;
            if has_role && (new.swarm.is_none() || new.swarm == member.swarm) {
                return Ok(());
            }
            new.at_ms = later(member, new.at_ms);
        }
        self.check_room(&signer.public(), new.role)?;
        self.add(Statement::sign(signer, Some(grant), &Content::Admission(new))?)
    }

    /// Removes every key that was admitted under a name, or the key whose fingerprint `name` is. Signs nothing if
    /// that has happened before.
    ///
    /// If the node was a signer, its removals stay valid, and its admissions of the members for which `keeps` is true. So
    /// do the admissions on which this signer's own rights rest.
    pub fn remove(
        &mut self,
        signer: &NodeKey,
        name: &str,
        may_return: bool,
        keeps: impl Fn(&str) -> bool,
    ) -> Result<(), RosterError> {
        let grant = self.grant_of(&signer.public())?;
        let is_name = self.admissions().any(|admission| admission.name == name);
        let named = self.admissions().filter(|it| {
            if is_name { it.name == name } else { it.key.fingerprint().to_string() == name }
        });
        let mut keys: BTreeSet<PublicKey> = named.map(|admission| admission.key).collect();
        if keys.is_empty() {
            return Err(RosterError::Unknown(name.to_owned()));
        }
        if keys.contains(&signer.public()) {
            return Err(RosterError::Own);
        }
        for statement in self.valid() {
            if let Content::Removal { key, may_return: allowed, .. } = statement.content()
                && (*allowed || !may_return)
            {
                keys.remove(key);
            }
        }
        self.remove_keys((signer, grant), keys, may_return, keeps)
    }

    fn remove_keys(
        &mut self,
        (signer, grant): (&NodeKey, Digest),
        keys: BTreeSet<PublicKey>,
        may_return: bool,
        keeps: impl Fn(&str) -> bool,
    ) -> Result<(), RosterError> {
        let needed: BTreeSet<Digest> =
            self.with_grants(self.by_id.get(&grant)).iter().map(Statement::id).collect();
        for key in keys {
            let signed = self.valid().filter(|it| self.author(it).is_some_and(|by| by.key == key));
            // The operator sees only the key that has a name.
            let is_hidden = |it: &Admission| self.hidden_signers().any(|hidden| hidden == it);
            let kept = signed.filter(|statement| {
                needed.contains(&statement.id())
                    || statement.admission().is_none_or(|it| keeps(&it.name) && !is_hidden(it))
            });
            let keep = kept.map(Statement::id).collect();
            let removal = Content::Removal { key, may_return, keep };
            self.add(Statement::sign(signer, Some(grant), &removal)?)?;
        }
        Ok(())
    }

    /// Makes a signer a plain member. All that this roster has from it stays valid.
    pub fn demote(&mut self, signer: &NodeKey, name: &str) -> Result<(), RosterError> {
        let own = self.grant_of(&signer.public())?;
        let member = self.member(name).ok_or_else(|| RosterError::Unknown(name.to_owned()))?;
        if member.key == signer.public() {
            return Err(RosterError::Own);
        }
        let is_its = |id: &Digest| {
            self.by_id.get(id).and_then(Statement::admission).is_some_and(|it| it.key == member.key)
        };
        // Other members still obey the grants whose demotions are not valid any more.
        let others = self.unconfirmed_cuts().1.into_iter().filter(is_its);
        for grant in member.grants.iter().copied().chain(others).collect::<Vec<_>>() {
            let signed = self.valid().filter(|statement| statement.grant() == Some(grant));
            let keep = signed.map(Statement::id).collect();
            self.add(Statement::sign(signer, Some(own), &Content::Demotion { grant, keep })?)?;
        }
        Ok(())
    }

    /// Returns the key's grant that is closest to a root.
    fn grant_of(&self, signer: &PublicKey) -> Result<Digest, RosterError> {
        let grants = self.member_with(signer).into_iter().flat_map(|member| &member.grants);
        let grants = grants.filter_map(|id| self.by_id.get(id));
        let closest = grants.min_by_key(|grant| self.chain(grant).count());
        closest.map(Statement::id).ok_or_else(|| {
            RosterError::NoSigner(self.signers().into_iter().map(str::to_owned).collect())
        })
    }

    fn add(&mut self, statement: Statement) -> Result<(), RosterError> {
        (self.merge(&[statement]).refused == 0).then_some(()).ok_or(RosterError::Full)
    }
}

fn root(key: &NodeKey, name: &str, at_ms: u64) -> Result<Statement, Malformed> {
    let (name, role) = (name.to_owned(), Role::Signer);
    let admission = Admission { name, key: key.public(), role, swarm: None, at_ms };
    Statement::sign(key, None, &Content::Admission(admission))
}

/// Returns a time after a member's latest admission, even if another signer's clock was ahead.
fn later(member: &Member, now_ms: u64) -> u64 {
    now_ms.max(member.at_ms.saturating_add(1))
}
