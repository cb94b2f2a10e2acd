//! The node's identity, and the admissions of the other nodes.
//!
//! Gossip obeys the roster in [`Trust`] at once. This component saves that roster, keeps it equal to those of the other
//! members, and signs what the operator, a token or the Swarm asks for.

mod admit;
mod commands;
mod error;
mod metrics;
mod repair;
mod report;
mod restrict;
mod spread;
mod start;
mod store;
mod swarm;
mod swarm_admit;
mod switch;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use portolan_api::Code;
use portolan_config::{ClusterSettings, Config};
use portolan_docker::EngineView;
use portolan_gossip::{Call, Credentials, Gossip, Trust};
use portolan_identity::{
    Digest, Invitations, NodeKey, Roster, RosterError, Secret,
    message::{Reply, Restriction, Stage},
};
use portolan_model::NodeId;
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub use error::IdentityError;
pub use metrics::METRICS;
pub use report::Summary;
pub use start::{check, has_last_signer, start, stored_swarm_node};
use store::{Membership, NextKey, Stored};

/// The wait before another attempt to write to a disk that has refused.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The identities of the cluster, as this node knows them.
pub struct Identities {
    config: Arc<Config>,
    trust: Trust,
    /// The credentials that the machine had under its earlier name.
    former: Option<Credentials>,
    /// The content of the file. The lock lets one change happen at a time.
    stored: Mutex<Stored>,
    /// The digest of the roster on the disk, and the stage and the restriction there.
    saved: watch::Sender<Option<(Digest, Stage, Restriction)>>,
    /// The number of this node's call to move to identities, while it lasts.
    attempt: watch::Sender<Option<u64>>,
    /// The lasting problems, each with its text.
    troubles: watch::Sender<BTreeMap<Code, String>>,
    started: Instant,
    /// True if the disk had no admission at the agent's start.
    is_newcomer: bool,
    /// The tokens that were open at the agent's start, until it has heard the members. The disk may come from a backup.
    old_tokens: watch::Sender<Invitations>,
    /// The members whose rosters differ from this node's although they have been exchanged.
    dissenters: watch::Sender<BTreeSet<NodeId>>,
}

/// The one on whose word this node trusts the signer that admits it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Voucher {
    /// A token or a repair names the signer's key.
    Operator,
    /// The Swarm lists the signer's address as that of a manager.
    Swarm,
}

impl Identities {
    /// Returns the handle for gossip.
    pub fn trust(&self) -> Trust {
        self.trust.clone()
    }

    /// Returns the id of the node's cluster, if it has an identity.
    pub fn cluster(&self) -> Option<String> {
        self.trust.read(|own| own.roster.cluster().to_string())
    }

    /// Returns true if the node has got its first admission since the agent's start.
    pub fn has_just_joined(&self) -> bool {
        self.is_newcomer && self.has_identity()
    }

    /// Runs until `ends` is cancelled.
    pub async fn follow(
        self: Arc<Self>,
        gossip: Gossip,
        calls: mpsc::Receiver<Call>,
        docker: Option<watch::Receiver<EngineView>>,
        ends: CancellationToken,
    ) -> anyhow::Result<()> {
        tokio::select! {
            () = ends.cancelled() => {}
            () = self.keep_saved() => {}
            () = spread::follow(&self, &gossip) => {}
            () = admit::answer_calls(&self, calls, docker.clone()) => {}
            () = swarm::follow(&self, &gossip, docker) => {}
        }
        // Gossip ends before the agent does. A removal that has just arrived must outlast this agent.
        self.save_changes().await;
        ends.cancelled().await;
        Ok(())
    }

    /// Saves each change of the credentials.
    async fn keep_saved(&self) {
        let mut changes = self.trust.changes();
        loop {
            if !self.save_changes().await {
                tokio::time::sleep(SAVE_RETRY_DELAY).await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves the credentials if they have changed. Returns false if the disk refuses.
    async fn save_changes(&self) -> bool {
        let mut stored = self.stored.lock().await;
        let Some(current) = self.trust.read(Credentials::clone) else { return true };
        let (membership, invitations) =
            (Some(Membership::of(&current)), open_tokens(&stored, &current));
        let next = Stored { membership, invitations, ..stored.clone() };
        let saved = if next == *stored { Ok(()) } else { self.save(&mut stored, next).await };
        if saved.is_ok() {
            self.saved.send_replace(Some((
                current.roster.digest(),
                current.stage,
                current.restriction,
            )));
        }
        let problem = |error: &IdentityError| {
            format!(
                "{}; a restart would forget the latest admissions and removals",
                error.describe()
            )
        };
        self.set_trouble(Code::IdentityNotSaved, saved.as_ref().err().map(problem));
        saved.is_ok()
    }

    /// Replaces the file, and then its copy in memory.
    async fn save(&self, stored: &mut Stored, next: Stored) -> Result<(), IdentityError> {
        next.save(&self.config.state_dir).await?;
        *stored = next;
        Ok(())
    }

    /// Returns the key for which this node asks for an admission. The key is on the disk before anybody sees it.
    async fn next_key(&self) -> Result<NodeKey, IdentityError> {
        let mut stored = self.stored.lock().await;
        if let Some(next) = &stored.next_key {
            return Ok(NodeKey::new(next.key.clone()));
        }
        let seed = random_secret()?;
        let next_key = Some(NextKey { name: self.config.name.clone(), key: seed.clone() });
        let next = Stored { next_key, ..stored.clone() };
        self.save(&mut stored, next).await?;
        Ok(NodeKey::new(seed))
    }

    /// Returns the node's key, or the next one if it has none or that was removed.
    async fn usable_key(&self) -> Result<NodeKey, IdentityError> {
        let present = |own: &Credentials| {
            (!own.roster.is_removed(&own.key.public())).then(|| own.key.clone())
        };
        match self.trust.read(present).flatten() {
            Some(key) => Ok(key),
            None => self.next_key().await,
        }
    }

    /// Makes this node a member with a roster that admits `key`. Nothing changes if the disk refuses.
    async fn enter(
        &self,
        key: NodeKey,
        roster: Roster,
        stage: Stage,
        restriction: Restriction,
    ) -> Result<(), IdentityError> {
        if roster.member(&self.config.name).is_none_or(|member| member.key != key.public()) {
            return Err(RosterError::Unknown(self.config.name.clone()).into());
        }
        let mut stored = self.stored.lock().await;
        // Several members can send the first roster at once. The stage must not go back.
        let is_same = |own: &Credentials| own.key.public() == key.public() && own.stage >= stage;
        if stage < Stage::Required && self.trust.read(is_same) == Some(true) {
            return Ok(());
        }
        let known = self
            .trust
            .read(|own| (own.roster.cluster() == roster.cluster()).then_some(own.restriction));
        let restriction = restriction.max(known.flatten().unwrap_or_default());
        let credentials = Credentials { key, roster, stage, restriction };
        let token = self.config.join_token.as_ref();
        let next = Stored {
            membership: Some(Membership::of(&credentials)),
            settings: Some(ClusterSettings {
                cluster: self.config.cluster.clone(),
                gossip_port: self.config.gossip_port,
                data_path_port: self.config.data_path_port,
                join: token.map(|token| token.addresses.clone()).unwrap_or_default(),
            }),
            used_token: token.map(|token| token.secret.digest()),
            ..Stored::default()
        };
        self.save(&mut stored, next).await?;
        tracing::info!(key = %credentials.key.public().fingerprint(), "this node has been admitted");
        self.trust.replace(credentials);
        Ok(())
    }

    /// Takes a signer's answer to the request that it admit `key`.
    async fn take_admission(
        &self,
        key: NodeKey,
        answer: &[u8],
        voucher: Voucher,
    ) -> Result<(), IdentityError> {
        let (reply, restriction) = restrict::parse_reply(answer);
        match reply {
            Some(Reply::Admitted(log)) => {
                let is_member =
                    |own: &Credentials| own.is_member() && own.key.public() == key.public();
                let roster = if self.trust.read(is_member) != Some(true) {
                    Some(Roster::restore(&log)?)
                } else if voucher == Voucher::Operator {
                    self.change(|own| Ok(own.roster.follow(&log)?))?
                } else {
                    self.trust.merge(&log);
                    None
                };
                let Some(roster) = roster else { return Ok(()) };
                self.enter(key, roster, Stage::Required, restriction).await
            }
            Some(Reply::Removed) => {
                // The key may have been admitted and removed while its first answer was lost.
                self.stored.lock().await.next_key.take_if(|next| next.key == *key.seed());
                Err(RosterError::Removed.into())
            }
            Some(Reply::Refused(reason)) => Err(IdentityError::Refused(reason)),
            Some(Reply::Later(reason)) => Err(IdentityError::Later(reason)),
            Some(Reply::Exchange(_) | Reply::AdmittedWithRestriction(..)) | None => {
                Err(IdentityError::Later(
                    "cannot read its response; install the same version on both nodes".to_owned(),
                ))
            }
        }
    }

    /// Sets or clears a problem for `portolan status`, and logs a new one.
    fn set_trouble(&self, code: Code, trouble: Option<String>) {
        self.troubles.send_modify(|troubles| match trouble {
            Some(trouble) if troubles.get(&code) != Some(&trouble) => {
                tracing::warn!("{trouble}");
                troubles.insert(code, trouble);
            }
            Some(_) => {}
            None => drop(troubles.remove(&code)),
        });
    }
}

/// Returns the tokens that still count. None does on a restored disk, which cannot tell which ones were used or revoked since.
fn open_tokens(stored: &Stored, own: &Credentials) -> Invitations {
    let none = Invitations::default();
    if stored.invitations == none || !stored.is_restored(own) {
        return stored.invitations.clone();
    }
    tracing::warn!(
        "this node's identity was restored from a backup; revoking its unused join tokens"
    );
    none
}

fn random_secret() -> Result<Secret, IdentityError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(IdentityError::Random)?;
    Ok(Secret::new(bytes))
}

/// Encodes a message for another agent.
fn encode(message: &impl serde::Serialize) -> Vec<u8> {
    // No message has a part that JSON cannot express.
    serde_json::to_vec(message).unwrap_or_default()
}
