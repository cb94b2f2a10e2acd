//! Moves a running cluster from its shared key to identities.
//!
//! One node calls in its note, and all others offer a key in theirs. Up to here nothing has changed. The caller then
//! founds the roster. From there on each node goes through the stages by itself, so the move ends even if the caller dies.

use std::{collections::BTreeMap, time::Duration};

use base::now_ms;
use portolan_api::Signed;
use portolan_gossip::{Gossip, MemberState, View};
use portolan_identity::{
    Admission, PublicKey, Role, Roster,
    message::{Note, Restriction, Stage},
};
use portolan_model::NodeId;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use crate::{Identities, IdentityError, spread::notes};

/// The time that the members have to offer their keys.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that the members have to go through all stages.
const STAGES_TIMEOUT: Duration = Duration::from_secs(15);

/// A call that ends when it is dropped, also if the operator stops waiting.
struct OpenCall<'a>(&'a watch::Sender<Option<u64>>);

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

/// The keys that the other nodes have offered, and a line for each node that is in the way.
#[derive(Default)]
struct Offers {
    keys: BTreeMap<String, PublicKey>,
    obstacles: Vec<String>,
    /// True if an obstacle will not pass by waiting.
    is_final: bool,
}

impl Identities {
    /// Moves the cluster, or waits for the end of a move that has begun. `nodes` are those of the snapshot, which may
    /// include some that gossip has forgotten. The nodes in `without` get no admission.
    pub async fn switch(
        &self,
        gossip: &Gossip,
        nodes: BTreeMap<NodeId, String>,
        without: &[String],
    ) -> Result<Signed, IdentityError> {
        if self.trust.read(|_| ()).is_none() {
            self.config.key_file.as_ref().ok_or(IdentityError::Insecure)?;
            let attempt = getrandom::u64().map_err(IdentityError::Random)?;
            if !self.attempt.send_if_modified(|open| *open.get_or_insert(attempt) == attempt) {
                return Err(IdentityError::Running);
            }
            let _call = OpenCall(&self.attempt);
            let keys = collect(gossip, attempt, &nodes, without).await?;
            let (own, at_ms) = (self.next_key().await?, now_ms());
            let mut roster = Roster::found(&own, &self.config.name, at_ms)?;
            for (name, key) in keys {
                roster
                    .admit(&own, Admission { name, key, role: Role::Member, swarm: None, at_ms })?;
            }
            self.enter(own, roster, Stage::Accepting, Restriction::default()).await?;
        }
        Ok(Signed {
            unconfirmed: self.unconfirmed(gossip, STAGES_TIMEOUT).await,
            ..Signed::default()
        })
    }
}

/// Waits for the keys of all other nodes.
async fn collect(
    gossip: &Gossip,
    attempt: u64,
    nodes: &BTreeMap<NodeId, String>,
    without: &[String],
) -> Result<BTreeMap<String, PublicKey>, IdentityError> {
    let (mut views, deadline) = (gossip.view(), Instant::now() + OFFER_TIMEOUT);
    loop {
        let view = views.borrow_and_update().clone();
        let Offers { keys, mut obstacles, is_final } = offers(&view, attempt, nodes, without);
        if obstacles.is_empty() {
            return Ok(keys);
        }
        if is_final || !matches!(timeout_at(deadline, views.changed()).await, Ok(Ok(()))) {
            obstacles.push("nothing was changed: the cluster still uses its shared key".to_owned());
            return Err(IdentityError::Obstacles(obstacles));
        }
    }
}

fn offers(
    view: &View,
    attempt: u64,
    nodes: &BTreeMap<NodeId, String>,
    without: &[String],
) -> Offers {
    let mut nodes = nodes.clone();
    for (node, member) in &view.members {
        nodes.entry(*node).or_insert_with(|| member.name.clone());
    }
    nodes.retain(|node, name| *node != view.me && !without.contains(name));
    let (notes, mut offers) = (notes(view), Offers::default());
    if !view.synced {
        offers
            .obstacles
            .push("this node has not heard from the other members yet; try again".to_owned());
    }
    let mut silent = Vec::new();
    for (node, name) in nodes {
        let state = view.members.get(&node).map_or(MemberState::Down, |member| member.state);
        let obstacle = match notes.get(&node) {
            _ if !state.is_active() => format!(
                "node {name} is unreachable and would be locked out; start its agent, or leave it out with --without {name}"
            ),
            Some(Note::Offer { attempt: theirs, key }) if *theirs == attempt => match key {
                Some(key) => {
                    offers.keys.insert(name, *key);
                    continue;
                }
                None => {
                    format!("node {name} cannot save a key; free up space in its state directory")
                }
            },
            Some(Note::Roster(_)) => {
                format!(
                    "node {name} already has an identity; run the command there to see its progress"
                )
            }
            // The note may be left from an earlier call.
            Some(Note::Call { .. } | Note::Offer { .. }) => {
                silent.push(format!("node {name} is already running the same command; try again"));
                continue;
            }
            None => {
                silent.push(format!(
                    "node {name} did not offer a key; `portolan problems` shows whether its agent is reachable"
                ));
                continue;
            }
        };
        offers.is_final = true;
        offers.obstacles.push(obstacle);
    }
    // The others have not had their time if the call ends early.
    if !offers.is_final {
        offers.obstacles.extend(silent);
    }
    offers
}
