//! Lets a Swarm decide who is a member. Each node asks a manager for its admission, and the managers sign what Docker says.
//!
//! The watcher's list of nodes only tells a manager what to ask. It signs nothing without the engine's answer about that
//! one node, which comes from the Swarm's leader.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use portolan_api::Code;
use portolan_docker::{EngineState, EngineView, NodeLookup, observed::Swarm};
use portolan_gossip::{Credentials, Gossip};
use portolan_identity::{
    Admission, PublicKey, Role, SwarmNode,
    message::{Request, Stage},
};
use tokio::{sync::watch, time::sleep};

use super::{Identities, IdentityError, Voucher, commands::set_role, encode, start::no_answer};
use crate::agent::now_ms;

/// The first and the longest pause after a round that has failed.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// The minimum interval between two rounds. The engine's state changes with every container.
const REST: Duration = Duration::from_millis(100);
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
            (Code::SwarmAdmissionFailed, "no manager has admitted this node as a node of the Swarm")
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
            (Some((_, swarm)), Duty::Ask(gossip)) => identities.ask_managers(gossip, swarm).await,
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
        sleep(REST).await;
        tokio::select! {
            changed = docker.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
            _ = refusal.changed() => {}
        }
    }
}

fn active(state: Option<&Arc<EngineState>>) -> Option<&Swarm> {
    let swarm = state?.observed.engine.swarm.as_ref();
    swarm.filter(|swarm| swarm.state == "active" && !swarm.node_id.is_empty())
}

/// Returns the place in the Swarm that the roster gives this node.
fn own_place(own: &Credentials) -> Option<&SwarmNode> {
    own.roster.member_with(&own.key.public())?.swarm.as_ref()
}

fn is_signer(own: &Credentials) -> bool {
    own.stage == Stage::Required && own.roster.check_signer(&own.key.public()).is_ok()
}

const fn role_of(is_manager: bool) -> Role {
    if is_manager { Role::Signer } else { Role::Member }
}

impl Identities {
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
        let present =
            self.trust.read(|own| (own.key.clone(), own.roster.is_removed(&own.key.public())));
        let key = match present {
            Some((key, false)) => key,
            Some((_, true)) | None => self.next_key().await?,
        };
        let (name, node) = (self.config.name.clone(), swarm.node_id.clone());
        let request = encode(&Request::JoinSwarm { name, node });
        let mut reasons = Vec::new();
        for manager in swarm.managers.iter().filter(|ip| Some(**ip) != swarm.address) {
            let to = SocketAddr::new(*manager, self.config.gossip_port);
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
            reasons.push("the Swarm's only manager is no signer; docs/identity.md says how to replace lost signers".to_owned());
        }
        Err(IdentityError::Later(reasons.join("; ")))
    }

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
                "the request comes from {from}, but the Swarm lists the node at {:?}; let the node reach the managers from that address, or admit it with a --join-token",
                listed.addresses
            ));
        }
        if !listed.is_ready {
            return Err(IdentityError::Later(
                "the Swarm does not list the node as ready".to_owned(),
            ));
        }
        let place = SwarmNode { swarm: lookup.swarm().to_owned(), node: node.to_owned() };
        self.place(name, key, place, role_of(listed.is_manager)).await
    }

    /// Signs that a key belongs to a node of the Swarm.
    async fn place(
        &self,
        name: String,
        key: PublicKey,
        place: SwarmNode,
        role: Role,
    ) -> Result<(), IdentityError> {
        self.sign(|own, _| {
            let mut members = own.roster.members().values();
            let other = members.find(|it| it.swarm.as_ref() == Some(&place) && it.key != key);
            let obstacle = match other {
                Some(other) => Some(("has another key", other.name.as_str())),
                None => own.roster.bars(&place).then_some(("was removed", name.as_str())),
            };
            if let Some((obstacle, name)) = obstacle.filter(|_| !own.roster.is_removed(&key)) {
                return Err(IdentityError::Refused(format!(
                    "this node of the Swarm {obstacle}; if it has lost its state, run `portolan node remove {name} --reinstalled` on a manager"
                )));
            }
            // The node is better a member than nothing. Its promotion then fails with the reason.
            let role = own.roster.check_room(&own.key.public(), role).map_or(Role::Member, |()| role);
            let admission = Admission { name: name.clone(), key, role, swarm: Some(place), at_ms: now_ms() };
            own.roster.admit(&own.key, admission)?;
            tracing::info!(node = name, key = %key.fingerprint(), ?role, "admitting a node, because the Swarm lists it");
            Ok(())
        })
        .await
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
        let Some((own_key, doubtful)) = doubts.flatten() else { return Ok(()) };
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
                            "removing a node, because the Swarm has removed it"
                        );
                    }
                    Some(role) => set_role(own, name, role)?,
                }
                Ok(())
            })?;
        }
        let Some(key) = own_key else { return Ok(()) };
        let place = SwarmNode { swarm: lookup.swarm().to_owned(), node: swarm.node_id.clone() };
        self.place(self.config.name.clone(), key, place, Role::Member).await
    }

    async fn lookup(&self) -> Result<NodeLookup, IdentityError> {
        let socket = self.config.docker.socket().ok_or(IdentityError::Worker)?;
        NodeLookup::connect(socket).await.map_err(|error| later(&error))
    }
}

fn later(error: &portolan_docker::EngineError) -> IdentityError {
    IdentityError::Later(portolan_model::with_causes(error))
}
