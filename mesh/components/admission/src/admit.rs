//! Answers the calls of other nodes: exchanges of statements, and requests for an admission.

use std::{net::SocketAddr, time::Duration};

use base::now_ms;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use portolan_docker::EngineView;
use portolan_gossip::{Call, Caller, Credentials};
use portolan_identity::{
    Admission, Invitations, PublicKey, RosterError, Secret, TokenError,
    message::{Reply, Request, Stage},
};
use tokio::sync::{mpsc, watch};

use crate::{
    Identities, IdentityError, encode, open_tokens, restrict,
    store::{Membership, Stored},
};

/// The maximum number of calls that are answered at a time. It equals the number of streams that gossip accepts.
const MAX_CALLS: usize = 64;
/// The time within which members call a node that has started. A new node tries its token for longer.
const FIRST_CONTACT_WINDOW: Duration = Duration::from_secs(20);

/// Answers calls for as long as the agent runs.
pub(super) async fn answer_calls(
    identities: &Identities,
    mut calls: mpsc::Receiver<Call>,
    docker: Option<watch::Receiver<EngineView>>,
) {
    let answer = async |Call { caller, addr, question }: Call| {
        // Without an answer, the other node learns that this one does not understand it.
        let Ok(request) = serde_json::from_slice(&question.bytes) else { return };
        if let Some(reply) = identities.answer(request, (caller, addr), docker.as_ref()).await {
            question.answer(encode(&reply).into());
        }
    };
    let mut answers = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(call) = calls.recv(), if answers.len() < MAX_CALLS => answers.push(answer(call)),
            Some(()) = answers.next() => {}
            else => return,
        }
    }
}

impl Identities {
    /// Returns the reply, or `None` if the caller may not make this request.
    async fn answer(
        &self,
        request: Request,
        (caller, addr): (Caller, SocketAddr),
        docker: Option<&watch::Receiver<EngineView>>,
    ) -> Option<Reply> {
        let admitted = match (request, caller) {
            (Request::Exchange(theirs), Caller::Shared | Caller::Member(_)) => {
                return Some(Reply::Exchange(self.absorb(&theirs).await));
            }
            (Request::Join { name, secret }, Caller::Guest(key)) => {
                self.admit_by_token(name, key, &secret).await
            }
            (Request::JoinSwarm { name, node }, Caller::KeyHolder(key) | Caller::Member(key)) => {
                self.admit_by_swarm(docker, (name, key), &node, addr.ip()).await
            }
            (Request::Log, Caller::Guest(key)) => {
                let is_awaited = self.trust.read(|own| own.roster.awaited_root() == Some(key))?;
                let reason =
                    || IdentityError::Later("no repair has been requested on it yet".to_owned());
                is_awaited.then_some(()).ok_or_else(reason)
            }
            _ => return None,
        };
        Some(match admitted {
            Ok(()) => self.trust.read(restrict::admission)?,
            Err(IdentityError::Roster(RosterError::Removed)) => Reply::Removed,
            Err(
                error @ (IdentityError::Later(_)
                | IdentityError::Disk { .. }
                | IdentityError::Moving),
            ) => Reply::Later(format!("node {}: {}", self.config.name, error.describe())),
            Err(error) => {
                tracing::debug!(peer = %addr, %error, "refusing an admission");
                Reply::Refused(format!("node {} refused: {}", self.config.name, error.describe()))
            }
        })
    }

    async fn admit_by_token(
        &self,
        name: String,
        key: PublicKey,
        secret: &Secret,
    ) -> Result<(), IdentityError> {
        // Anybody can get here, and must not cause a copy of the roster.
        let is_known = |own: &Credentials| own.roster.is_removed(&key) || own.admits(&key);
        if self.trust.read(is_known) != Some(true)
            && !self.stored.lock().await.invitations.contains(secret)
        {
            return Err(TokenError::Spent.into());
        }
        if self.started.elapsed() < FIRST_CONTACT_WINDOW
            && self.old_tokens.borrow().contains(secret)
        {
            let reason = "its agent has just started, and has not heard the other members yet";
            return Err(IdentityError::Later(reason.to_owned()));
        }
        self.sign(|own, invitations| {
            if own.roster.is_removed(&key) {
                return Err(RosterError::Removed.into());
            }
            let at_ms = now_ms();
            let role = match invitations.redeem(secret, at_ms) {
                // The node asks again if the answer got lost.
                Err(_) if own.roster.member(&name).is_some_and(|it| it.key == key) => return Ok(()),
                redeemed => redeemed?.role,
            };
            own.roster.admit(&own.key, Admission { name: name.clone(), key, role, swarm: None, at_ms })?;
            tracing::info!(node = name, key = %key.fingerprint(), ?role, "admitting a node with a join token");
            Ok(())
        })
        .await
    }

    /// Changes the roster and the open tokens together. The change counts only once it is on the disk, so that no token
    /// works twice. After an error nothing has changed.
    pub(super) async fn sign<T>(
        &self,
        change: impl FnOnce(&mut Credentials, &mut Invitations) -> Result<T, IdentityError>,
    ) -> Result<T, IdentityError> {
        let mut stored = self.stored.lock().await;
        let mut own = self.trust.read(Credentials::clone).ok_or(IdentityError::SharedKey)?;
        if own.stage < Stage::Required {
            return Err(IdentityError::Moving);
        }
        let (mut invitations, known) = (open_tokens(&stored, &own), own.roster.log().len());
        let restriction = own.restriction;
        let result = change(&mut own, &mut invitations)?;
        let new = own.roster.log().get(known..).unwrap_or_default();
        if !new.is_empty() || invitations != stored.invitations || restriction != own.restriction {
            let next =
                Stored { membership: Some(Membership::of(&own)), invitations, ..stored.clone() };
            self.save(&mut stored, next).await?;
            self.trust.merge(new);
        }
        Ok(result)
    }
}
