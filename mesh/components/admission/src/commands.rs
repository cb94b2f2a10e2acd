//! The operator's commands: tokens, removals, and changes of signers.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use base::now_ms;
use portolan_api::{DemoteNode, NewToken, RemoveNode, Signed};
use portolan_gossip::{Credentials, Gossip};
use portolan_identity::{
    Admission, Invitation, Invitations, Member, Role, Roster, RosterError, Token,
};

use crate::{Identities, IdentityError, random_secret, report::LONG_CHAIN};

/// The time that living members have to confirm a statement.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

impl Identities {
    /// Issues a token that leads to this node at `addresses`.
    pub async fn issue(
        &self,
        terms: NewToken,
        addresses: Vec<SocketAddr>,
    ) -> Result<Token, IdentityError> {
        let (secret, now_ms) = (random_secret()?, now_ms());
        let role = if terms.signer { Role::Signer } else { Role::Member };
        let expires_ms = now_ms.saturating_add(terms.expires_in_ms);
        self.sign(|own, invitations| {
            own.roster.check_room(&own.key.public(), role)?;
            invitations.add(&secret, Invitation { role, expires_ms }, now_ms)?;
            Ok(Token {
                secret,
                issuer: own.key.public().fingerprint(),
                cluster_id: own.roster.cluster(),
                cluster: self.config.cluster.clone(),
                gossip_port: self.config.gossip_port,
                data_path_port: self.config.data_path_port,
                addresses,
            })
        })
        .await
    }

    /// Revokes the open tokens of this node, and returns their number.
    pub async fn revoke(&self) -> Result<usize, IdentityError> {
        self.sign(
            |_, invitations: &mut Invitations| Ok(std::mem::take(invitations).count(now_ms())),
        )
        .await
    }

    /// Removes a node. The removal counts at once, even if the disk is slow.
    pub async fn remove(
        &self,
        gossip: &Gossip,
        RemoveNode { name, keep, reinstalled }: RemoveNode,
    ) -> Result<Signed, IdentityError> {
        let (kept, dropped) = self.change(|own| {
            if let Some(unknown) = keep.iter().flatten().find(|it| own.roster.member(it).is_none())
            {
                return Err(RosterError::Unknown(unknown.clone()).into());
            }
            let before = names(&own.roster);
            let keeps =
                |node: &str| keep.as_ref().is_none_or(|keep| keep.iter().any(|it| it == node));
            own.roster.remove(&own.key, &name, reinstalled, keeps)?;
            let after = names(&own.roster);
            let kept = own.roster.members().values().filter(|member| member.admitted_by == name);
            let kept: BTreeSet<String> = kept.map(|member| member.name.clone()).collect();
            Ok((kept, before.into_iter().filter(|it| *it != name && !after.contains(it)).collect()))
        })?;
        tracing::info!(node = name, "removing a node at the operator's request");
        Ok(Signed { kept: kept.into_iter().collect(), dropped, ..self.confirmed(gossip).await })
    }

    /// Makes a member a signer, or a signer a plain member.
    pub async fn set_role(
        &self,
        gossip: &Gossip,
        name: &str,
        role: Role,
    ) -> Result<Signed, IdentityError> {
        self.change(|own| {
            let member =
                own.roster.member(name).ok_or_else(|| RosterError::Unknown(name.to_owned()))?;
            if member.swarm.is_some() {
                return Err(IdentityError::RoleOfSwarm(name.to_owned()));
            }
            Ok(set_role(own, name, role)?)
        })?;
        Ok(self.confirmed(gossip).await)
    }

    /// Makes a signer a plain member. A demotion ends the admissions that this node has not heard of, so it asks first.
    pub async fn demote(
        &self,
        gossip: &Gossip,
        DemoteNode { name, force }: DemoteNode,
    ) -> Result<Signed, IdentityError> {
        let may_have_signed = self.trust.read(|own| {
            let is_other = |it: &Member| it.key != own.key.public() && it.swarm.is_none();
            own.roster.check_signer(&own.key.public()).is_ok()
                && own
                    .roster
                    .member(&name)
                    .is_some_and(|it| it.role() == Role::Signer && is_other(it))
        });
        if may_have_signed == Some(true) && !self.exchange_with(gossip, &name).await && !force {
            return Err(IdentityError::Unheard(name));
        }
        self.set_role(gossip, &name, Role::Member).await
    }

    /// Trusts a member as a signer on the operator's word. On that member itself, this signs the statement that the
    /// others then accept.
    pub async fn recover(&self, gossip: &Gossip, name: &str) -> Result<Signed, IdentityError> {
        self.change(|own| {
            let member =
                own.roster.member(name).ok_or_else(|| RosterError::Unknown(name.to_owned()))?;
            match (own.roster.chain_of(member), member.key) {
                (Some(chain), _) if chain < LONG_CHAIN => {}
                (_, key) if key == own.key.public() => own.roster.add_root(&own.key, now_ms())?,
                (_, key) => own.roster.await_root(Some(key)),
            }
            Ok(())
        })?;
        tracing::info!(node = name, "trusting a node as a signer at the operator's request");
        self.save_changes().await;
        self.exchange_with(gossip, name).await;
        Ok(Signed {
            unconfirmed: self.unconfirmed(gossip, Duration::ZERO).await,
            ..Signed::default()
        })
    }

    /// Changes the credentials at once. They are saved afterwards.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Credentials) -> Result<T, IdentityError>,
    ) -> Result<T, IdentityError> {
        self.trust.change(change).ok_or(IdentityError::SharedKey)?
    }

    pub(super) async fn confirmed(&self, gossip: &Gossip) -> Signed {
        Signed { unconfirmed: self.unconfirmed(gossip, CONFIRM_TIMEOUT).await, ..Signed::default() }
    }
}

/// Signs what gives a member a role.
pub(super) fn set_role(own: &mut Credentials, name: &str, role: Role) -> Result<(), RosterError> {
    let member = own.roster.member(name).ok_or_else(|| RosterError::Unknown(name.to_owned()))?;
    let (name, key) = (name.to_owned(), member.key);
    match role {
        Role::Member => own.roster.demote(&own.key, &name),
        Role::Signer => {
            own.roster.admit(&own.key, Admission { name, key, role, swarm: None, at_ms: now_ms() })
        }
    }
}

fn names(roster: &Roster) -> BTreeSet<String> {
    roster.members().values().map(|member| member.name.clone()).collect()
}
