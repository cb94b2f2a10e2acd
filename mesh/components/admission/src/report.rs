//! Shows the identities: the list of nodes, who has confirmed, and the problems.

use std::time::Duration;

use base::now_ms;
use portolan_api::{Code, HiddenSigner, IdentityList, IdentityRow, Problem, Subject};
use portolan_gossip::{Credentials, Gossip, View};
use portolan_identity::{MAX_ADMISSIONS, MAX_CHAIN, Member, Role, Roster, message::Stage};
use portolan_model::{NodeId, Remedy};
use tokio::time::{Instant, sleep_until};

use crate::{
    Identities, restrict,
    spread::{address_of, notes, standing_in},
};

/// The number of statements, and that of signers in a chain, from which there is a warning.
const MANY_STATEMENTS: usize = MAX_ADMISSIONS * 4 / 5;
pub(super) const LONG_CHAIN: usize = MAX_CHAIN * 4 / 5;
/// The time for which a packet of another cluster counts. Its nodes try again every 15 s.
const FOREIGN_PACKET_WINDOW: Duration = Duration::from_secs(40);

/// The state of identities, for `portolan status` and the metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The node's stage, or `None` if it has no identity.
    pub stage: Option<Stage>,
    /// True if workers are restricted.
    pub restricts_workers: bool,
    /// The number of admitted nodes.
    pub members: usize,
    /// The number of signers among them.
    pub signers: usize,
    /// The number of members that have not confirmed this node's roster.
    pub unconfirmed: usize,
    /// The problems of admissions.
    pub problems: Vec<Problem>,
}

impl Identities {
    /// Lists the admitted nodes.
    pub async fn list(&self, view: &View) -> IdentityList {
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
                restricts_workers: own.restriction.is_on,
                open_tokens,
                nodes,
                hidden_signers: hidden_signers(&own.roster),
            }
        });
        list.unwrap_or(IdentityList { accepts_shared_key: true, ..IdentityList::default() })
    }

    /// Returns the numbers and the problems.
    pub fn summary(&self, view: &View) -> Summary {
        let summary = self.trust.read(|own| {
            let behind = self.behind(own, view);
            Summary {
                stage: Some(own.stage),
                restricts_workers: own.restriction.is_on,
                members: own.roster.members().len(),
                signers: own.roster.signers().len(),
                unconfirmed: behind.len(),
                problems: problems(own, &sorted_names(&behind))
                    .into_iter()
                    .chain(restrict::forgotten(own, view))
                    .collect(),
            }
        });
        let mut summary = summary.unwrap_or_else(|| {
            let refusal = *self.trust.refusal().borrow();
            let problem = refusal.map(|by| {
                let observed = format!("the node at {} refuses the shared key, because its cluster has moved to identities", by.ip());
                Problem::of_node(Code::SharedKeyRefused, observed).remedy(
                    Remedy::GetAdmission.text(),
                )
            });
            Summary { problems: problem.into_iter().collect(), ..Summary::default() }
        });
        summary.problems.extend(self.second_cluster().into_iter().chain(self.dissent()));
        let troubles = self.troubles.borrow();
        summary.problems.extend(troubles.iter().map(|(code, text)| Problem::of_node(*code, text)));
        summary
    }

    /// Returns the problem of a node that its own roster excludes.
    pub fn exclusion(&self) -> Option<Problem> {
        self.trust.read(exclusion).flatten()
    }

    /// Returns the problem of a node without an identity, if the Swarm's managers have not given it one in time.
    pub fn missing_admission(&self) -> Option<Problem> {
        let text = self.troubles.borrow().get(&Code::SwarmAdmissionFailed).cloned();
        Some(Problem::of_node(Code::SwarmAdmissionFailed, text.filter(|_| !self.has_identity())?))
    }

    /// Returns a problem if the node is alone in the cluster that it has founded, and another cluster takes it for a member.
    pub fn second_cluster(&self) -> Option<Problem> {
        let (ip, _) =
            self.trust.stranger().filter(|(_, at)| at.elapsed() < FOREIGN_PACKET_WINDOW)?;
        let is_alone =
            |own: &Credentials| own.roster.admissions().all(|it| it.key == own.key.public());
        (self.config.new_cluster && self.trust.read(is_alone)?).then(|| {
            let observed = format!("this node created a new cluster, but {ip} knows it as a member of another one, so it has probably lost its state");
            Problem::of_node(Code::SecondCluster, observed).remedy(format!(
                "restore the state directory, or run `portolan leave --clean` here and `portolan node remove {}` on a signer, then join with a token instead of new_cluster (docs/security.md)",
                self.config.name
            ))
        })
    }

    /// Returns a problem if members keep other rosters than this node.
    fn dissent(&self) -> Option<Problem> {
        let dissenters = self.dissenters.borrow().clone();
        self.trust.read(|own| {
            let members = dissenters.iter().filter_map(|id| Some((*id, own.roster.members().get(id)?)));
            let names = sorted_names(&members.collect::<Vec<_>>()).join(", ");
            let signers = own.roster.signers().into_iter().collect::<Vec<_>>().join(", ");
            (!names.is_empty()).then(|| {
                let observed = format!("this node and {names} reject some of each other's admissions and removals; this node's signers: {signers}");
                Problem::of_node(Code::RostersDiffer, observed).remedy(
                    Remedy::ChooseSigner.text(),
                )
            })
        })?
    }

    /// Returns true if the node has ever been admitted.
    pub fn has_identity(&self) -> bool {
        self.trust.read(|_| ()).is_some()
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
 // A node that has joined after the restriction ended lacks its number for a moment.
 && (it.restriction == own.restriction || !it.restriction.is_on && !own.restriction.is_on)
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

/// Returns the problem of a node that is no member by its own roster. Only signed statements lead there.
fn exclusion(own: &Credentials) -> Option<Problem> {
    if own.roster.is_removed(&own.key.public()) {
        let observed = "this node was removed from its cluster, and no member talks to it";
        let remedy = Remedy::Rejoin.text();
        return Some(Problem::of_node(Code::NodeRemoved, observed).remedy(remedy));
    }
    (!own.is_member()).then(|| {
        let observed = "this node's admission is no longer valid: its signer was removed, or another key claimed its name first";
        Problem::of_node(Code::AdmissionInvalid, observed).remedy(Remedy::RenewAdmission.text())
    })
}

fn problems(own: &Credentials, behind: &[String]) -> Vec<Problem> {
    if let Some(problem) = exclusion(own) {
        return vec![problem];
    }
    let moving = (own.stage < Stage::Required).then(|| {
        let observed =
            "the switch to identities has not finished, so the shared key is still accepted";
        Problem::of_node(Code::IdentityMoveUnfinished, observed).remedy(format!(
            "start the unreachable agents, or remove those nodes; not confirmed: {}",
            behind.join(", ")
        ))
    });
    let partly = own.roster.partly_removed().into_iter().map(|name| {
        let observed = "only some members refuse it, because the signer that removed it has since been removed or demoted";
        Problem::new(Code::RemovalIncomplete, Subject::node(&name), observed)
            .remedy(format!("run `portolan node remove {name}` on a signer"))
    });
    let demoted = own.roster.partly_demoted().into_iter().map(|name| {
        let observed = "some members still treat it as a signer, because the signer that demoted it has since been removed or demoted";
        Problem::new(Code::RemovalIncomplete, Subject::node(name), observed)
            .remedy(format!("run `portolan node demote {name}` on another signer"))
    });
    let hidden = hidden_signers(&own.roster).into_iter().map(|HiddenSigner { name, key }| {
        let observed = format!("it was admitted as the signer {name}, and can still admit and remove nodes although it has lost that name");
        Problem::new(Code::HiddenSigner, Subject::cluster(format!("key {key}")), observed)
            .remedy(format!("run `portolan node remove {key}` on a signer"))
    });
    moving
        .into_iter()
        .chain(partly)
        .chain(demoted)
        .chain(hidden)
        .chain(limits(&own.roster))
        .collect()
}

/// Warns of the limits from which no node can join, or no signer can make another.
fn limits(roster: &Roster) -> impl Iterator<Item = Problem> {
    let statements = roster.log().len();
    let full = (statements >= MANY_STATEMENTS).then(|| {
        let observed = format!(
            "it has {statements} admissions and removals, and the limit is {MAX_ADMISSIONS}"
        );
        Problem::new(Code::RosterNearLimit, Subject::cluster("cluster"), observed)
    });
    let signers = roster.members().values().filter_map(|it| Some((roster.chain_of(it)?, &it.name)));
    let long = signers.min().filter(|(chain, _)| *chain >= LONG_CHAIN).map(|(chain, name)| {
        let observed = format!("the chain of signers, each appointed by the previous one, has {chain} of at most {MAX_CHAIN} links");
        Problem::new(Code::RosterNearLimit, Subject::cluster("cluster"), observed).remedy(format!(
            "run `portolan identity recover {name}` on {name} and then on every other node to start a new chain"
        ))
    });
    full.into_iter().chain(long)
}

fn hidden_signers(roster: &Roster) -> Vec<HiddenSigner> {
    let rows = roster
        .hidden_signers()
        .map(|it| HiddenSigner { name: it.name.clone(), key: it.key.fingerprint().to_string() });
    let mut rows: Vec<HiddenSigner> = rows.collect();
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    rows.dedup();
    rows
}

#[cfg(test)]
mod tests {
    use portolan_identity::{Admission, NodeKey, Secret};

    use super::*;

    #[test]
    fn a_long_chain_of_signers_is_a_warning_until_one_is_recovered() {
        let key = |number: usize| NodeKey::new(Secret::new([number as u8; 32]));
        let mut roster = Roster::found(&key(1), "n1", 1).unwrap();
        for next in 2..=LONG_CHAIN {
            assert_eq!(limits(&roster).count(), 0);
            let (name, role) = (format!("n{next}"), Role::Signer);
            let admission =
                Admission { name, key: key(next).public(), role, swarm: None, at_ms: 1 };
            roster.admit(&key(next - 1), admission).unwrap();
            roster.demote(&key(next), &format!("n{}", next - 1)).unwrap();
        }
        let warning = limits(&roster).next().unwrap().to_string();
        assert!(
            warning.contains("50 of at most 63") && warning.contains("recover n50"),
            "{warning}"
        );
        roster.add_root(&key(LONG_CHAIN), 2).unwrap();
        assert_eq!(limits(&roster).count(), 0);
    }
}
