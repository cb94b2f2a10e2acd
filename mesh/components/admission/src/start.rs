//! Gives a starting agent its identity: from the disk, from a token, or as the founder of a cluster.

use std::{io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use base::now_ms;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use portolan_api::Code;
use portolan_config::Config;
use portolan_gossip::{Call, Credentials, StreamError, Trust, call_issuer};
use portolan_identity::{
    NodeKey, Roster, RosterError, Token,
    message::{Request, Restriction, Stage},
};
use portolan_model::Remedy;
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::Instant,
};

use crate::{
    Identities, IdentityError, Voucher, encode,
    store::{Loaded, Stored},
};

/// The time for which a new node tries to reach the issuer of its token.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Checks that an agent with this configuration could use the identity on the disk.
pub fn check(config: &Config) -> Result<(), IdentityError> {
    load(config).map(drop)
}

/// Returns the id under which a Swarm's node has got the identity on the disk.
pub fn stored_swarm_node(config: &Config) -> Option<String> {
    let own = Stored::load(&config.state_dir, false).ok()?.credentials?;
    let admissions = own.roster.admissions().filter(|it| it.key == own.key.public());
    Some(admissions.filter_map(|it| it.swarm.as_ref()).last()?.node.clone())
}

/// Returns true if the disk has the key of the only signer, and the cluster has other members.
pub fn has_last_signer(config: &Config) -> bool {
    let own = Stored::load(&config.state_dir, false).ok().and_then(|loaded| loaded.credentials);
    own.is_some_and(|own| {
        own.roster.check_signer(&own.key.public()).is_ok()
            && own.roster.signers().len() == 1
            && own.roster.members().len() > 1
    })
}

/// Returns the node's identities, and the calls of other nodes. Redeems a new token first, and tells `waiting` while that
/// takes long.
///
/// # Errors
/// Fails if the node needs an admission and gets none.
pub async fn start(
    config: Arc<Config>,
    waiting: fn(&str),
) -> anyhow::Result<(Arc<Identities>, mpsc::Receiver<Call>)> {
    let (Loaded { stored, credentials, notice }, former) = load(&config)?;
    let token = new_token(&config, &stored).cloned();
    let is_member = credentials.as_ref().is_some_and(Credentials::is_member);
    let founds = config.new_cluster && stored.membership.is_none();
    let (trust, calls) = Trust::new(credentials);
    let identities = Identities {
        config: Arc::clone(&config),
        trust,
        former,
        started: Instant::now(),
        is_newcomer: stored.membership.is_none(),
        old_tokens: watch::Sender::new(stored.invitations.clone()),
        dissenters: watch::Sender::default(),
        stored: Mutex::new(stored),
        saved: watch::Sender::default(),
        attempt: watch::Sender::default(),
        troubles: watch::Sender::default(),
    };
    identities.set_trouble(Code::StateRestored, notice);
    if is_member && !Stored::has_copy(&config.state_dir) {
        // The agent runs without a disk too, and reports that at the next change.
        drop(identities.stored.lock().await.save(&config.state_dir).await);
    }
    if founds {
        let key = identities.next_key().await?;
        let roster = Roster::found(&key, &config.name, now_ms())?;
        identities.enter(key, roster, Stage::Required, Restriction::default()).await?;
    } else if let Some(token) = token.as_ref().filter(|_| is_member) {
        // The node may have been removed while it was away. If not, it needs no token, and must not wait for one.
        if let Err(error) = identities.redeem(token).await {
            tracing::warn!(
                error = error.describe(),
                "ignoring the new join token; this node keeps its admission"
            );
        }
    } else if let Some(token) = &token {
        identities.join(token, waiting).await.context("cannot join the cluster")?;
    }
    let is_open = config.key_file.is_none() && !config.insecure && !config.advertise.is_loopback();
    if is_open && identities.trust.read(|_| ()).is_none() {
        return Err(IdentityError::NoAdmission.into());
    }
    Ok((Arc::new(identities), calls))
}

/// Returns the content of the file, and the credentials in it if they are this node's. Returns those of another name apart.
fn load(config: &Config) -> Result<(Loaded, Option<Credentials>), IdentityError> {
    let Loaded { mut stored, credentials, notice } =
        Stored::load(&config.state_dir, config.new_cluster)?;
    // A clone must not ask for the same key as its original.
    stored.next_key.take_if(|next| next.name != config.name);
    let Some(mut own) = credentials else {
        return Ok((Loaded { stored, credentials: None, notice }, None));
    };
    if config.key_file.is_none() {
        // Without a shared key, the earlier stages would accept anybody.
        own.stage = Stage::Required;
    }
    let token = new_token(config, &stored);
    if token.is_some_and(|token| token.cluster_id != own.roster.cluster()) {
        return Err(IdentityError::OtherCluster);
    }
    let admissions = || own.roster.admissions().filter(|it| it.key == own.key.public());
    let Some(other) = admissions().find(|it| it.name != config.name) else {
        return Ok((Loaded { stored, credentials: Some(own), notice }, None));
    };
    // The machine is a clone, or has a new name. It needs a key of its own, which a token or the Swarm gets admitted.
    let is_of_swarm = config.key_file.is_some() && admissions().any(|it| it.swarm.is_some());
    if token.is_some() || is_of_swarm {
        return Ok((Loaded { stored, credentials: None, notice }, Some(own)));
    }
    Err(IdentityError::OtherName(other.name.clone()))
}

/// Returns the configured token, unless the node has joined with it before.
fn new_token<'a>(config: &'a Config, stored: &Stored) -> Option<&'a Token> {
    config.join_token.as_ref().filter(|token| stored.used_token != Some(token.secret.digest()))
}

impl Identities {
    /// Redeems a token, and tries again for a while if the issuer does not decide.
    async fn join(&self, token: &Token, waiting: fn(&str)) -> Result<(), IdentityError> {
        let begin = Instant::now();
        let mut is_first = true;
        loop {
            match self.redeem(token).await {
                Err(IdentityError::Later(reason)) if begin.elapsed() < JOIN_TIMEOUT => {
                    if std::mem::take(&mut is_first) {
                        tracing::warn!(
                            reason,
                            "the join token's issuer has not admitted this node yet; trying again"
                        );
                    }
                    waiting("waiting for the join token's issuer");
                    tokio::time::sleep(JOIN_RETRY_DELAY).await;
                }
                done => return done,
            }
        }
    }

    /// Asks for the admission of the present key, or of a new one if there is none or it was removed.
    async fn redeem(&self, token: &Token) -> Result<(), IdentityError> {
        let is_removed = |done: &Result<(), IdentityError>| {
            matches!(done, Err(IdentityError::Roster(RosterError::Removed)))
        };
        if let Some(key) = self.trust.read(|own| own.key.clone()) {
            let done = self.present(token, key).await;
            if !is_removed(&done) {
                done?;
                let mut stored = self.stored.lock().await;
                let next = Stored { used_token: Some(token.secret.digest()), ..stored.clone() };
                return self.save(&mut stored, next).await;
            }
        }
        let done = self.present(token, self.next_key().await?).await;
        if is_removed(&done) { self.present(token, self.next_key().await?).await } else { done }
    }

    /// Sends the token to all addresses of its issuer, and takes the first answer.
    async fn present(&self, token: &Token, key: NodeKey) -> Result<(), IdentityError> {
        let (name, secret) = (self.config.name.clone(), token.secret.clone());
        let request = encode(&Request::Join { name, secret });
        let call = async |to: &SocketAddr| {
            let answer = call_issuer((*to, token.issuer), &self.config.cluster, &key, &request);
            answer.await.map_err(|error| no_answer(*to, &error))
        };
        let mut calls: FuturesUnordered<_> = token.addresses.iter().map(call).collect();
        let mut reasons = Vec::new();
        while let Some(answer) = calls.next().await {
            match answer {
                Ok(answer) => {
                    return self.take_admission(key.clone(), &answer, Voucher::Operator).await;
                }
                Err(reason) => reasons.push(reason),
            }
        }
        Err(IdentityError::Later(reasons.join("; ")))
    }
}

/// Says why a signer does not answer, and what to do.
pub(super) fn no_answer(at: SocketAddr, error: &StreamError) -> String {
    let remedy = match error {
        StreamError::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
            "its agent has stopped or is still starting".to_owned()
        }
        StreamError::Timeout | StreamError::Io(_) => format!(
            "check that its machine is running; `tcpdump -ni any port {}` there shows whether this node's packets arrive",
            at.port()
        ),
        StreamError::Stalled | StreamError::Busy => "check the load on that machine".to_owned(),
        StreamError::Decrypt | StreamError::OurKey(_) => {
            format!("{}, and on a Swarm the same key", Remedy::MatchCluster)
        }
        StreamError::Refused => Remedy::LeaveOtherCluster.to_string(),
        _ => "run `portolan identity` there to see whether it is a signer".to_owned(),
    };
    format!("{at}: {error}; {remedy}")
}
