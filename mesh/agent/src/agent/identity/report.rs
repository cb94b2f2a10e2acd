//! Shows the identities: the list of nodes, who has confirmed, and the problems.

use std::time::Duration;

use portolan_api::{IdentityList, IdentityRow};
use portolan_gossip::{Credentials, Gossip, View};
use portolan_identity::{Member, Role, message::Stage};
use portolan_model::NodeId;
use tokio::time::{Instant, sleep_until};

use super::{
    Identities,
    spread::{address_of, notes, standing_in},
};
use crate::agent::now_ms;

/// The state of identities, for `portolan status` and the metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The node's stage, or `None` if it has no identity.
    pub stage: Option<Stage>,
    pub members: usize,
    pub signers: usize,
    /// The number of members that have not confirmed this node's roster.
    pub unconfirmed: usize,
    pub problems: Vec<String>,
}

impl Identities {
    /// Lists the admitted nodes.
    pub(crate) async fn list(&self, view: &View) -> IdentityList {
        let open_tokens = self.stored.lock().await.invitations.count(now_ms());
        let list = self.trust.read(|own| {
            let behind = self.behind(own, view);
            let rows = own.roster.members().iter().map(|(node, member)| IdentityRow {
                name: member.name.clone(),
                me: *node == view.me,
                signer: member.role() == Role::Signer,
                key: member.key.fingerprint().to_string(),
                admitted_by: member.admitted_by.clone(),
                swarm_node: member.swarm.as_ref().map(|it| it.node.clone()),
                confirmed: behind.iter().all(|(other, _)| other != node),
            });
            let mut nodes: Vec<_> = rows.collect();
            nodes.sort_by(|a, b| a.name.cmp(&b.name));
            IdentityList {
                cluster: Some(own.roster.cluster().to_string()),
                accepts_shared_key: own.stage < Stage::Required,
                open_tokens,
                nodes,
            }
        });
        list.unwrap_or(IdentityList { accepts_shared_key: true, ..IdentityList::default() })
    }

    /// Returns the numbers and the problems.
    pub(crate) fn summary(&self, view: &View) -> Summary {
        let summary = self.trust.read(|own| {
            let behind = self.behind(own, view);
            Summary {
                stage: Some(own.stage),
                members: own.roster.members().len(),
                signers: own.roster.signers().len(),
                unconfirmed: behind.len(),
                problems: problems(own, &sorted_names(&behind)),
            }
        });
        let mut summary = summary.unwrap_or_else(|| {
            let refusal = *self.trust.refusal().borrow();
            let problem = refusal.map(|by| format!(
                "the node at {} refuses the shared key, because its cluster has moved to identities; start this agent with a --join-token, which `portolan join-token` prints on a signer; in a Swarm, a manager's agent admits the node", by.ip()
            ));
            Summary { problems: problem.into_iter().collect(), ..Summary::default() }
        });
        summary.problems.extend(self.troubles.borrow().values().cloned());
        summary
    }

    /// Waits for the confirmations of the living members, and returns the names of all members that have not confirmed.
    pub(super) async fn unconfirmed(&self, gossip: &Gossip, within: Duration) -> Vec<String> {
        let (mut views, mut saved) = (gossip.view(), self.saved.subscribe());
        let deadline = Instant::now() + within;
        loop {
            let view = views.borrow_and_update().clone();
            let state = self.trust.read(|own| {
                let behind = self.behind(own, &view);
                (
                    sorted_names(&behind),
                    behind.iter().any(|(node, _)| address_of(&view, *node).is_some()),
                )
            });
            let (names, is_awaited) = state.unwrap_or_default();
            if !is_awaited {
                return names;
            }
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = saved.changed() => {}
                () = sleep_until(deadline) => return names,
            }
        }
    }

    /// Returns the members that do not have this node's roster on their disks, or still accept the shared key.
    fn behind<'a>(&self, own: &'a Credentials, view: &View) -> Vec<(NodeId, &'a Member)> {
        let notes = notes(view);
        let members = own.roster.members().iter().filter(|(node, _)| {
            let standing = if **node == view.me {
                Some(self.standing(own))
            } else {
                standing_in(&own.roster, notes.get(node))
            };
            !standing.is_some_and(|it| {
                it.digest == own.roster.digest() && it.is_saved && it.stage == Some(Stage::Required)
            })
        });
        members.map(|(node, member)| (*node, member)).collect()
    }
}

fn sorted_names(members: &[(NodeId, &Member)]) -> Vec<String> {
    let mut names: Vec<String> = members.iter().map(|(_, member)| member.name.clone()).collect();
    names.sort();
    names
}

fn problems(own: &Credentials, behind: &[String]) -> Vec<String> {
    if own.roster.is_removed(&own.key.public()) {
        return vec!["this node was removed from its cluster, and no member talks to it; clean it with `portolan leave --clean`, or start the agent with a new --join-token".to_owned()];
    }
    if !own.is_member() {
        return vec!["this node's admission is not valid any more: its signer was removed, or another key had its name first; start the agent with a new --join-token".to_owned()];
    }
    let moving = (own.stage < Stage::Required).then(|| format!(
        "the move to identities has not ended, so the shared key still counts; start the agents that are away, or remove those nodes; not confirmed: {}",
        behind.join(", ")
    ));
    let partly = own.roster.partly_removed().into_iter().map(|name| format!(
        "node {name}: only some members refuse it, because the signer of its removal was removed or demoted meanwhile; run `portolan node remove {name}` on a signer"
    ));
    moving.into_iter().chain(partly).collect()
}
