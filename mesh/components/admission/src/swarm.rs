//! Lets a Swarm decide who is a member. Each node asks a manager for its admission, and the managers sign what Docker says.
//!
//! The watcher's list of nodes only tells a manager what to ask. It signs nothing without the engine's answer about that
//! one node, which comes from the Swarm's leader.

use std::{net::SocketAddr, time::Duration};

use base::now_ms;
use portolan_api::Code;
use portolan_docker::{EngineState, EngineView, observed::Swarm};
use portolan_gossip::{Credentials, Gossip};
use portolan_identity::{
    Admission, Role, SwarmNode,
    message::{Request, Stage},
};
use portolan_model::Remedy;
use tokio::{sync::watch, time::sleep};

use crate::{
    Identities, IdentityError, Voucher,
    commands::set_role,
    encode,
    start::no_answer,
    swarm_admit::{active, is_signer, later, role_of},
};

/// The first and the longest pause after a round that has failed.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// The minimum interval between two rounds. The engine's state changes with every container.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The number of failed rounds in a row after which `portolan status` shows the reason.
/// They take 11 s, in which a Swarm lists a new node as ready and a manager's agent restarts.
const PATIENT_ROUNDS: u32 = 6;

/// Follows the Swarm for as long as the agent runs.
pub(super) async fn follow(
    identities: &Identities,
    gossip: &Gossip,
    docker: Option<watch::Receiver<EngineView>>,
) {
    if let Some(docker) = docker {
        // Neither waits for the other, because a manager that does not answer must not delay a removal.
        tokio::join!(
            repeat(identities, docker.clone(), Duty::Ask(gossip)),
            repeat(identities, docker, Duty::Sign),
        );
    }
    std::future::pending::<()>().await;
}

/// The two things that an agent does in a Swarm.
#[derive(Clone, Copy)]
enum Duty<'a> {
    /// Gets this node admitted under its id in the Swarm.
    Ask(&'a Gossip),
    /// Removes, promotes and demotes nodes, on a manager.
    Sign,
}

/// Does a duty after each change, and again after a failure.
async fn repeat(identities: &Identities, mut docker: watch::Receiver<EngineView>, duty: Duty<'_>) {
    let (mut changes, mut refusal) = (identities.trust.changes(), identities.trust.refusal());
    let (code, failure) = match duty {
        Duty::Ask(_) => {
            (Code::SwarmAdmissionFailed, "no manager has admitted this node as a Swarm node")
        }
        Duty::Sign => {
            (Code::SwarmRosterFailed, "cannot compare the admitted nodes with the Swarm's")
        }
    };
    let mut failures = 0_u32;
    loop {
        let state = docker.borrow_and_update().known.clone();
        let done = match (state.as_deref().zip(active(state.as_ref())), duty) {
            (None, _) => Ok(()),
            (Some((state, swarm)), Duty::Ask(gossip)) => {
                identities.get_admitted(gossip, state, swarm).await
            }
            (Some((state, swarm)), Duty::Sign) => identities.follow_list(state, swarm).await,
        };
        if let Err(error) = done {
            failures = failures.saturating_add(1);
            if failures >= PATIENT_ROUNDS {
                identities.set_trouble(code, Some(format!("{failure}: {}", error.describe())));
            }
            let pause = sleep(RETRY.1.min(RETRY.0 * (1 << failures.min(8))));
            tokio::select! { () = pause => {}, _ = changes.changed() => {} }
            continue;
        }
        failures = 0;
        identities.set_trouble(code, None);
        sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            changed = docker.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
            _ = refusal.changed() => {}
        }
    }
}

/// Returns the place in the Swarm that the roster gives this node.
fn own_place(own: &Credentials) -> Option<&SwarmNode> {
    own.roster.member_with(&own.key.public())?.swarm.as_ref()
}

impl Identities {
    /// Returns the credentials that this node of the Swarm had under its earlier name, until it has new ones.
    fn former_key(&self, swarm: &Swarm) -> Option<&Credentials> {
        let is_own = |own: &&Credentials| own_place(own).is_some_and(|it| it.node == swarm.node_id);
        self.former.as_ref().filter(is_own).filter(|_| !self.has_identity())
    }

    /// Gets this node admitted. A renamed signer does that itself, because it may be the only one.
    async fn get_admitted(
        &self,
        gossip: &Gossip,
        state: &EngineState,
        swarm: &Swarm,
    ) -> Result<(), IdentityError> {
        let (name, mut listed) = (self.config.name.clone(), state.observed.nodes.iter());
        let is_renamed = listed.any(|node| node.id == swarm.node_id && node.name == name);
        let Some(former) = self.former_key(swarm).filter(|it| is_renamed && is_signer(it)) else {
            return self.ask_managers(gossip, swarm).await;
        };
        let (key, mut roster) = (self.next_key().await?, former.roster.clone());
        let (role, swarm) = (Role::Signer, own_place(former).cloned());
        let admission = Admission { name, key: key.public(), role, swarm, at_ms: now_ms() };
        roster.admit(&former.key, admission)?;
        roster.retire(&key, former.key.public())?;
        self.enter(key, roster, Stage::Required, former.restriction).await?;
        let peers = state.wanted.peers.iter();
        gossip.join(peers.map(|ip| SocketAddr::new(*ip, self.config.gossip_port)).collect());
        Ok(())
    }

    /// Asks the managers for an admission, unless this node has one under its id or needs none.
    async fn ask_managers(&self, gossip: &Gossip, swarm: &Swarm) -> Result<(), IdentityError> {
        let is_due = self.trust.read(|own| {
            let is_placed = own_place(own).is_some_and(|place| place.node == swarm.node_id);
            own.stage == Stage::Required && !is_placed && !(swarm.manager && is_signer(own))
        });
        let is_member = self.trust.read(Credentials::is_member) == Some(true);
        // Without the Swarm's secret, only a token admits a node.
        let can_ask = is_member || self.config.key_file.is_some();
        if !can_ask || !is_due.unwrap_or_else(|| self.trust.refusal().borrow().is_some()) {
            return Ok(());
        }
        let key = self.usable_key().await?;
        let former = self.former_key(swarm);
        let (name, node) = (self.config.name.clone(), swarm.node_id.clone());
        let request = encode(&Request::JoinSwarm { name, node });
        let mut reasons = Vec::new();
        for manager in swarm.managers.iter().filter(|ip| Some(**ip) != swarm.address) {
            let to = SocketAddr::new(*manager, self.config.gossip_port);
            if let Some(former) = former {
                // The manager removes a key that asks under a new name. The next answer shows if it has.
                drop(gossip.call_with_shared_key(to, &former.key, &request).await);
            }
            let answer = if is_member {
                gossip.call(to, &request).await
            } else {
                gossip.call_with_shared_key(to, &key, &request).await
            };
            match answer {
                Ok(answer) => match self.take_admission(key.clone(), &answer, Voucher::Swarm).await
                {
                    Ok(()) => {
                        // A node that was removed has forgotten all members.
                        gossip.join(vec![to]);
                        return Ok(());
                    }
                    Err(error) => reasons.push(error.describe()),
                },
                Err(error) => reasons.push(no_answer(to, &error)),
            }
        }
        if reasons.is_empty() {
            reasons.push(format!(
                "the Swarm's only manager is not a signer; {}",
                Remedy::ReplaceSigners
            ));
        }
        Err(IdentityError::Later(reasons.join("; ")))
    }

    /// Signs the removals and the changes of role that Docker confirms, if this node is a manager and a signer.
    async fn follow_list(&self, state: &EngineState, swarm: &Swarm) -> Result<(), IdentityError> {
        let doubts = self.trust.read(|own| {
            let placed = own.roster.members().values().filter(|it| it.key != own.key.public());
            let doubtful = placed.filter(|member| {
                let Some(place) = &member.swarm else { return false };
                let listed = state.observed.nodes.iter().find(|node| node.id == place.node);
                listed.is_none_or(|node| role_of(node.role == "manager") != member.role())
            });
            let is_placed = own_place(own).is_some_and(|place| place.node == swarm.node_id);
            let own_key = (!is_placed).then(|| own.key.public());
            (swarm.manager && is_signer(own))
                .then(|| (own_key, doubtful.cloned().collect::<Vec<_>>()))
        });
        let Some((own_key, doubtful)) = doubts.flatten() else {
            return self.check_signers(state);
        };
        if own_key.is_none() && doubtful.is_empty() {
            return Ok(());
        }
        let lookup = self.lookup().await?;
        for member in doubtful {
            // This Swarm knows nothing about the nodes of another one.
            let Some(place) = member.swarm.as_ref().filter(|it| it.swarm == lookup.swarm()) else {
                continue;
            };
            let listed = lookup.node(&place.node).await.map_err(|error| later(&error))?;
            let (name, role) = (&member.name, listed.map(|listed| role_of(listed.is_manager)));
            self.change(|own| {
                match role {
                    // The roster has changed during the question, so another round follows.
                    _ if own.roster.member(name) != Some(&member) => {}
                    None => {
                        own.roster.remove(&own.key, name, false, |_| true)?;
                        tracing::info!(
                            node = name,
                            "removing a node because it was removed from the Swarm"
                        );
                    }
                    Some(role) => set_role(own, name, role)?,
                }
                Ok(())
            })?;
        }
        let Some(key) = own_key else { return Ok(()) };
        let place = SwarmNode { swarm: lookup.swarm().to_owned(), node: swarm.node_id.clone() };
        self.place((self.config.name.clone(), key), place, Role::Member, &[]).await
    }

    /// Fails on a manager whose Swarm has had signers and has none among its managers now.
    fn check_signers(&self, state: &EngineState) -> Result<(), IdentityError> {
        let nodes = &state.observed.nodes;
        let is_manager = |place: &SwarmNode| {
            nodes.iter().any(|node| node.id == place.node && node.role == "manager")
        };
        let has_none = self.trust.read(|own| {
            let mut signers = own.roster.members().values().filter(|it| it.role() == Role::Signer);
            own_place(own).is_some_and(is_manager)
                && !signers.any(|it| it.swarm.as_ref().is_none_or(is_manager))
        });
        let reason = format!("no manager is a signer; {}", Remedy::ReplaceSigners);
        if has_none == Some(true) { Err(IdentityError::Later(reason)) } else { Ok(()) }
    }
}
