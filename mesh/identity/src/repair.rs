//! The repair of a Swarm's identities, which `portolan swarm install` carries out.
//!
//! Each agent gives a [`Survey`], and [`plan`] chooses one manager whose roster counts. That manager admits the keys in the
//! surveys, and the others follow it. Only public keys pass through the Swarm.

use std::{collections::BTreeSet, net::SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{Digest, PublicKey, Role, Roster};

/// The number of the latest bars that a survey lists. A survey has to fit into a line of a job's log.
const BARS: usize = 200;

/// The identity of one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The node's name.
    pub name: String,
    /// The key that the node has, or wants admitted. It has none while the shared key suffices.
    pub key: Option<PublicKey>,
    /// The node's roster, if it has one.
    pub roster: Option<Summary>,
}

/// The parts of a roster on which a plan depends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    cluster: Digest,
    digest: Digest,
    statements: usize,
    /// Docker's id of the node, if the roster admits the node under one.
    place: Option<String>,
    /// The fingerprints of the signers.
    signers: BTreeSet<Digest>,
    /// Docker's ids of the nodes that were removed for good.
    barred: BTreeSet<String>,
}

/// A node of the Swarm whose agent has answered.
#[derive(Debug, Clone)]
pub struct Surveyed {
    /// Docker's id of the node.
    pub node: String,
    /// The host name that the Swarm lists.
    pub host: String,
    /// The address of the agent's gossip.
    pub address: SocketAddr,
    /// True for a manager.
    pub is_manager: bool,
    /// The agent's answer.
    pub survey: Survey,
}

/// A node of the Swarm with its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyholder {
    /// Docker's id of the node.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The node's key.
    pub key: PublicKey,
    /// The address of its gossip.
    pub address: SocketAddr,
}

/// The orders that all agents get.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The id of the cluster.
    pub cluster: Digest,
    /// The manager whose roster counts.
    pub leader: Keyholder,
    /// The member from which the leader takes the roster, if the leader has to make itself a signer.
    pub source: Option<Keyholder>,
    /// The nodes whose admissions are missing or differ from the leader's.
    pub nodes: Vec<Keyholder>,
}

/// The next step of a repair.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The nodes that stay out, because an operator has removed them.
    pub barred: BTreeSet<String>,
    /// The nodes that have to start without their state, which is from another cluster or has an outdated name.
    pub resets: BTreeSet<String>,
    /// The orders, if any node needs them. They wait for the resets, which change keys.
    pub repair: Option<Repair>,
}

impl Summary {
    /// Sums up a roster for the node with this key.
    pub fn of(roster: &Roster, key: &PublicKey) -> Self {
        let signers = roster.members().values().filter(|it| it.role() == Role::Signer);
        let places = roster.log().iter().rev().filter_map(|it| it.admission());
        let places =
            places.filter(|it| roster.is_removed(&it.key)).filter_map(|it| it.swarm.as_ref());
        Self {
            cluster: roster.cluster(),
            digest: roster.digest(),
            statements: roster.log().len(),
            place: roster.member_with(key).and_then(|it| Some(it.swarm.as_ref()?.node.clone())),
            signers: signers.map(|it| it.key.fingerprint()).collect(),
            barred: places
                .take(BARS)
                .filter(|it| roster.bars(it))
                .map(|it| it.node.clone())
                .collect(),
        }
    }

    fn trusts(&self, node: &Surveyed) -> bool {
        node.survey.key.is_some_and(|key| self.signers.contains(&key.fingerprint()))
    }
}

impl Surveyed {
    fn keyholder(&self) -> Option<Keyholder> {
        let (node, name) = (self.node.clone(), self.survey.name.clone());
        Some(Keyholder { node, name, key: self.survey.key?, address: self.address })
    }

    fn is_placed(&self) -> bool {
        self.survey.roster.as_ref().is_some_and(|it| it.place.as_ref() == Some(&self.node))
    }
}

/// Returns the next step. Without any roster, the cluster uses its shared key and needs none.
pub fn plan(nodes: &[Surveyed]) -> Plan {
    let all = || nodes.iter().filter_map(|node| Some((node, node.survey.roster.as_ref()?)));
    let votes = |is_same: &dyn Fn(&Summary) -> bool| {
        all().filter(|(node, roster)| node.is_placed() && is_same(roster)).count()
    };
    let common = all().max_by_key(|(node, roster)| {
        let cluster = votes(&|it| it.cluster == roster.cluster);
        let has_signer = all().any(|(it, own)| own.cluster == roster.cluster && own.trusts(it));
        (
            cluster,
            has_signer,
            node.is_placed(),
            votes(&|it| it.digest == roster.digest),
            roster.statements,
        )
    });
    let Some((source, common)) = common else { return Plan::default() };
    let rosters = || all().filter(|(_, roster)| roster.cluster == common.cluster);
    let signer = rosters().find(|(it, own)| it.is_manager && own.trusts(it) && common.trusts(it));
    // A signer that was removed may have removed others since. Only the rosters that trust the leader count.
    let counted = rosters().filter(|(_, roster)| signer.is_none_or(|(it, _)| roster.trusts(it)));
    let mut barred: BTreeSet<String> = counted.flat_map(|(_, it)| it.barred.clone()).collect();
    barred.retain(|id| nodes.iter().any(|it| it.node == *id));
    let welcome = || nodes.iter().filter(|it| !barred.contains(&it.node));
    let resets = welcome().filter(|it| {
        let has_twin = nodes.iter().filter(|other| other.survey.name == it.survey.name).count() > 1;
        it.survey.roster.as_ref().is_some_and(|roster| roster.cluster != common.cluster)
            || (has_twin && it.survey.name != it.host)
    });
    let resets: BTreeSet<String> = resets.map(|it| it.node.clone()).collect();
    let digest = signer.map(|(_, roster)| roster.digest);
    let due = welcome()
        .filter(|it| !it.is_placed() || it.survey.roster.as_ref().map(|it| it.digest) != digest);
    let due: Vec<Keyholder> = due.filter_map(Surveyed::keyholder).collect();
    let leader = signer.map(|(it, _)| it).or_else(|| {
        welcome()
            .filter(|it| it.is_manager)
            .max_by_key(|it| (it.survey.key.is_some(), it.is_placed()))
    });
    let leader =
        leader.and_then(Surveyed::keyholder).filter(|_| resets.is_empty() && !due.is_empty());
    let source = source.keyholder().filter(|_| signer.is_none());
    let repair =
        leader.map(|leader| Repair { cluster: common.cluster, leader, source, nodes: due });
    Plan { barred, resets, repair }
}

#[cfg(test)]
mod tests;
