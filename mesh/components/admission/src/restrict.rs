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
                    "changing what workers may do needs a manager; {}",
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
                tracing::info!(is_on = new.is_on, "a signer changed the worker restriction");
            }
        });
    }
}

/// Returns a problem if a worker has a later setting than this node, and no other signer is there to tell which is right. This
/// node has missed the command then, or its disk was restored.
pub(super) fn forgotten(own: &Credentials, view: &View) -> Option<Problem> {
    let members = own.roster.members().iter();
    let living =
        members.filter(|(node, _)| **node != view.me && address_of(view, **node).is_some());
    if living.clone().any(|(_, it)| it.role() == Role::Signer) {
        return None;
    }
    let is_signer = own.roster.check_signer(&own.key.public()).is_ok();
    let notes = notes(view);
    let ahead = living.filter(|(node, _)| {
        let theirs = standing_in(&own.roster, notes.get(node)).map(|it| it.restriction);
        // A signer that restricts its workers does not care what they say.
        theirs.is_some_and(|it| {
            it > own.restriction && it.is_on != own.restriction.is_on && (it.is_on || !is_signer)
        })
    });
    let name = ahead.map(|(_, member)| &member.name).min()?;
    let (here, there) = if own.restriction.is_on { ("on", "off") } else { ("off", "on") };
    let observed = format!(
        "the worker restriction is {here} here, but {name} reports that it was later turned {there}"
    );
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
