//! The switch that restricts the workers. A node takes it from the signer that admits it, and from the notes of signers. While it
//! is on, gossip keeps workers from forging those.

use std::collections::BTreeMap;

use base::now_ms;
use portolan_api::{Code, Problem, Signed};
use portolan_gossip::{Credentials, Gossip, View};
use portolan_identity::{
    Role,
    message::{Note, Reply, Restriction},
};
use portolan_model::NodeId;

use crate::{
    Identities, IdentityError,
    spread::{address_of, notes, standing_in},
};

impl Identities {
    /// Fails unless this node may change the restriction. Returns true if it is on.
    pub fn check_restricting(&self) -> Result<bool, IdentityError> {
        self.change(|own| {
            let roles = own.roles();
            match own.roster.check_signer(&own.key.public()) {
                Ok(()) => Ok(roles.is_restricted()),
                Err(_) => Err(IdentityError::Refused(format!(
                    "changing the powers of workers needs a manager; {}",
                    roles.remedy()
                ))),
            }
        })
    }

    /// Restricts the workers, or ends that. Each command has a new number, which ends all verdicts on tasks.
    pub async fn restrict(&self, gossip: &Gossip, is_on: bool) -> Result<Signed, IdentityError> {
        self.check_restricting()?;
        let restriction = self.sign(|own, _| {
            own.restriction = Restriction {
                number: now_ms().max(own.restriction.number.saturating_add(1)),
                is_on,
            };
            Ok(own.restriction)
        });
        self.take_restriction(restriction.await?);
        Ok(self.confirmed(gossip).await)
    }

    /// Takes the latest restriction that a signer has.
    pub(super) fn follow_restriction(&self, notes: &BTreeMap<NodeId, Note>) {
        let latest = self.trust.read(|own| {
            let signers = own.roster.members().iter().filter(|(_, it)| it.role() == Role::Signer);
            let standings =
                signers.filter_map(|(node, _)| standing_in(&own.roster, notes.get(node)));
            standings.map(|it| it.restriction).max()
        });
        self.take_restriction(latest.flatten().unwrap_or_default());
    }

    fn take_restriction(&self, new: Restriction) {
        self.trust.change(|own| {
            if new > own.restriction {
                own.restriction = new;
                tracing::info!(is_on = new.is_on, "a signer has set the restriction of workers");
            }
        });
    }
}

/// Returns a problem on a signer that lacks the restriction of some workers, as after its disk was restored.
pub(super) fn forgotten(own: &Credentials, view: &View) -> Option<Problem> {
    if own.restriction.is_on || own.roster.check_signer(&own.key.public()).is_err() {
        return None;
    }
    let notes = notes(view);
    let ahead = own.roster.members().iter().filter(|(node, member)| {
        let theirs = standing_in(&own.roster, notes.get(node)).map(|it| it.restriction);
        let is_ahead = theirs.is_some_and(|it| it.is_on && it > own.restriction);
        is_ahead && member.role() == Role::Member && address_of(view, **node).is_some()
    });
    let name = ahead.map(|(_, member)| &member.name).min()?;
    let observed =
        format!("it does not restrict the workers, but {name} has a later order to do so");
    Some(Problem::of_node(Code::RestrictionDiffers, observed))
}

/// Returns the reply to a node that is admitted.
pub(super) fn admission(own: &Credentials) -> Reply {
    let log = own.roster.log().to_vec();
    if own.restriction.is_on {
        Reply::AdmittedWithRestriction(log, own.restriction)
    } else {
        Reply::Admitted(log)
    }
}

/// Parses a reply, and separates an admission from its restriction.
pub(super) fn parse_reply(answer: &[u8]) -> (Option<Reply>, Restriction) {
    match serde_json::from_slice(answer).ok() {
        Some(Reply::AdmittedWithRestriction(log, restriction)) => {
            (Some(Reply::Admitted(log)), restriction)
        }
        reply => (reply, Restriction::default()),
    }
}
