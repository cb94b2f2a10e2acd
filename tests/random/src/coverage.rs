//! Counts the pairs of features that have met in a step.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::model::Transition;

/// The steps of some runs, and the features that they have brought together.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    pub steps: usize,
    /// The number of steps in which clients had to be held.
    holding_steps: usize,
    /// Each feature, with those that it has met and that come later in the alphabet.
    pairs: BTreeMap<String, BTreeSet<String>>,
}

impl Coverage {
    pub(crate) fn add(&mut self, change: Transition, holds_clients: bool) {
        self.steps += 1;
        self.holding_steps += usize::from(holds_clients);
        let mut features = features(change);
        while let Some(first) = features.pop_first() {
            self.pairs.entry(first).or_default().extend(features.iter().cloned());
        }
    }

    /// Returns the number of pairs that a step would bring together for the first time.
    pub(crate) fn count_new(&self, change: Transition) -> usize {
        let mut features = features(change);
        let mut new = 0;
        while let Some(first) = features.pop_first() {
            let met = self.pairs.get(&first);
            new += met.map_or(features.len(), |met| features.difference(met).count());
        }
        new
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.steps += other.steps;
        self.holding_steps += other.holding_steps;
        for (feature, met) in other.pairs {
            self.pairs.entry(feature).or_default().extend(met);
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Each feature, and those after it that it has met. A name with ! is a kind of step."
        )?;
        for (feature, met) in self.pairs.iter().filter(|(_, met)| !met.is_empty()) {
            writeln!(
                f,
                "  {feature}: {}",
                met.iter().map(String::as_str).collect::<Vec<_>>().join(" ")
            )?;
        }
        let pairs: usize = self.pairs.values().map(BTreeSet::len).sum();
        write!(
            f,
            "{} steps, {} of them with held clients, have reached {pairs} pairs of {} features.",
            self.steps,
            self.holding_steps,
            self.pairs.len()
        )
    }
}

/// Returns the kind of a step, and the features that are in use after it.
fn features(change: Transition) -> BTreeSet<String> {
    let state = change.after;
    let mut nodes = state.nodes.iter();
    let flags = [
        ("attachment", state.attached.is_some()),
        ("away", state.away.is_some()),
        ("ban", !state.bans.is_empty()),
        ("block_list", state.listed.is_some()),
        ("cordon", nodes.clone().any(|node| node.is_cordoned)),
        ("direct_server_return", state.setup.direct_server_return),
        ("docker_port", !state.setup.docker.is_empty()),
        ("drained_node", nodes.clone().any(|node| node.is_drained)),
        ("encryption", state.is_encrypted),
        ("exemption", !state.exempt.is_empty()),
        ("external_task", state.tasks.values().any(|task| task.is_external)),
        ("floating", state.floating().is_some()),
        ("ipv4_task", state.tasks.values().any(|task| task.is_ipv4_only)),
        ("mute_task", state.tasks.values().any(|task| task.is_mute)),
        ("previous", nodes.clone().any(|node| node.is_previous)),
        ("relay_node", nodes.any(|node| node.is_relay)),
        ("restricted_workers", state.restricts_workers),
        ("sick_task", state.tasks.values().any(|task| task.is_sick)),
        ("slow_nft", state.setup.slow_nft),
        ("vpn", state.setup.vpn),
        ("weight", state.tasks.values().any(|task| task.weight != 1)),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned());
    let options = state
        .services
        .values()
        .flat_map(|service| service.settings.keys())
        .map(|key| (*key).to_owned());
    let firewall = state
        .nodes
        .iter()
        .flat_map(|node| &node.firewall)
        .map(|rule| format!("firewall_{rule:?}").to_lowercase());
    flags.chain(options).chain(firewall).chain([format!("{}!", change.step.kind())]).collect()
}
