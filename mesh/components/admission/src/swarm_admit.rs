//! A manager's admissions of the nodes that its Swarm lists, and the removal of the keys that are in their way.

use std::{net::IpAddr, sync::Arc};

use base::now_ms;
use portolan_docker::{EngineState, EngineView, NodeLookup, observed::Swarm};
use portolan_gossip::Credentials;
use portolan_identity::{Admission, PublicKey, Role, RosterError, SwarmNode, message::Stage};
use portolan_model::{Deployment, Remedy, with_causes};
use tokio::sync::watch;

use crate::{Identities, IdentityError};

impl Identities {
    /// Admits a key if the Swarm lists the node at the address from which the request comes, and the node has no other key.
    pub(super) async fn admit_by_swarm(
        &self,
        docker: Option<&watch::Receiver<EngineView>>,
        (name, key): (String, PublicKey),
        node: &str,
        from: IpAddr,
    ) -> Result<(), IdentityError> {
        let state = docker.and_then(|docker| docker.borrow().known.clone());
        let is_manager = active(state.as_ref()).is_some_and(|swarm| swarm.manager);
        if !is_manager || self.trust.read(is_signer) != Some(true) {
            return Err(IdentityError::Later("it is not both a manager and a signer".to_owned()));
        }
        let lookup = self.lookup().await?;
        let refused = |reason: String| Err(IdentityError::Refused(reason));
        let Some(listed) = lookup.node(node).await.map_err(|error| later(&error))? else {
            return refused(
                "the Swarm does not list this node; join it with `docker swarm join`".to_owned(),
            );
        };
        if !listed.addresses.contains(&from.to_canonical()) {
            return refused(format!(
                "the request comes from {from}, but the Swarm lists the node at {:?}; {}",
                listed.addresses,
                Remedy::UseSwarmAddress
            ));
        }
        if !listed.is_ready {
            return Err(IdentityError::Later(
                "the Swarm does not list the node as ready".to_owned(),
            ));
        }
        let place = SwarmNode { swarm: lookup.swarm().to_owned(), node: node.to_owned() };
        let is_renamed = self.trust.read(|own| {
            let member = own.roster.member_with(&key);
            member.is_some_and(|it| it.name != name && it.swarm.as_ref() == Some(&place))
        });
        if is_renamed == Some(true) {
            tracing::info!(
                node = name,
                "removing a renamed node's key; the node will get a new one"
            );
            self.sign(|own, _| Ok(own.roster.retire(&own.key, key)?)).await?;
            return Err(RosterError::Removed.into());
        }
        let namesake = self.absent_namesake(&lookup, &name, &place).await?;
        let retired = namesake.filter(|other| *other != key && listed.name == name);
        self.place((name, key), place, role_of(listed.is_manager), retired.as_slice()).await
    }

    /// Returns the key that has a name for another node of the Swarm, if that one is down or gone. A machine that joins the
    /// Swarm anew stays listed under its former id.
    pub(super) async fn absent_namesake(
        &self,
        lookup: &NodeLookup,
        name: &str,
        place: &SwarmNode,
    ) -> Result<Option<PublicKey>, IdentityError> {
        let holder = self.trust.read(|own| own.roster.member(name).cloned()).flatten();
        let other = holder.and_then(|it| Some((it.key, it.swarm?)));
        let Some((key, other)) = other.filter(|(_, it)| it != place && it.swarm == place.swarm)
        else {
            return Ok(None);
        };
        let listed = lookup.node(&other.node).await.map_err(|error| later(&error))?;
        Ok(listed.is_none_or(|it| !it.is_ready).then_some(key))
    }

    /// Signs that a key belongs to a node of the Swarm, in place of the keys in `retired`.
    pub(super) async fn place(
        &self,
        (name, key): (String, PublicKey),
        place: SwarmNode,
        role: Role,
        retired: &[PublicKey],
    ) -> Result<(), IdentityError> {
        self.sign(|own, _| {
            retired.iter().try_for_each(|other| own.roster.retire(&own.key, *other))?;
            let mut members = own.roster.members().values();
            let other = members.find(|it| it.swarm.as_ref() == Some(&place) && it.key != key);
            let obstacle = match other {
                Some(_) if Deployment::current() == Deployment::Service => {
                    Some("has a different key, so it has probably lost its volume".to_owned())
                }
                Some(other) => Some(format!("has a different key; {}", readmit(&other.name))),
                None => own.roster.bars(&place).then(|| format!("was removed; {}", readmit(&name))),
            };
            if let Some(obstacle) = obstacle.filter(|_| !own.roster.is_removed(&key)) {
                return Err(IdentityError::Refused(format!("this Swarm node {obstacle}")));
            }
            // The node is better a member than nothing. Its promotion then fails with the reason.
            let role = own.roster.check_room(&own.key.public(), role).map_or(Role::Member, |()| role);
            let admission = Admission { name: name.clone(), key, role, swarm: Some(place), at_ms: now_ms() };
            own.roster.admit(&own.key, admission)?;
            tracing::info!(node = name, key = %key.fingerprint(), ?role, "admitting a node because the Swarm lists it");
            Ok(())
        })
        .await
    }

    pub(super) async fn lookup(&self) -> Result<NodeLookup, IdentityError> {
        let socket = self.config.docker.socket().ok_or(IdentityError::Worker)?;
        NodeLookup::connect(socket).await.map_err(|error| later(&error))
    }
}

fn readmit(name: &str) -> String {
    format!(
        "if it has lost its state, run `portolan node remove {name} --reinstalled` on a manager"
    )
}

pub(super) fn active(state: Option<&Arc<EngineState>>) -> Option<&Swarm> {
    let swarm = state?.observed.engine.swarm.as_ref();
    swarm.filter(|swarm| swarm.state == "active" && !swarm.node_id.is_empty())
}

pub(super) fn is_signer(own: &Credentials) -> bool {
    own.stage == Stage::Required && own.roster.check_signer(&own.key.public()).is_ok()
}

pub(super) const fn role_of(is_manager: bool) -> Role {
    if is_manager { Role::Signer } else { Role::Member }
}

pub(super) fn later(error: &portolan_docker::EngineError) -> IdentityError {
    IdentityError::Later(with_causes(error))
}
