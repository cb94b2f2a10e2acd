//! Rates a step by the pairs of circumstances that no earlier step has brought together.
//!
//! A step costs seconds, and most of a blind draw would repeat what has been tried.

use std::{
    collections::{BTreeSet, HashSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use crate::model::{Name, Protocol, Rule, Service, Setting, State, Step, Transition};

/// The pairs that the steps so far have tried.
#[derive(Debug, Default)]
pub(crate) struct Novelty(HashSet<[u64; 2]>);

impl Novelty {
    /// Returns the number of new pairs for each unit of a step's cost.
    pub(crate) fn rate(&self, change: Transition) -> usize {
        let cost = match change.step {
            Step::Rest => 6,
            step if step.restarted_node().is_some() => 3,
            _ => 2,
        };
        6 * pairs(change).iter().filter(|pair| !self.0.contains(*pair)).count() / cost
    }

    pub(crate) fn note(&mut self, change: Transition) {
        self.0.extend(pairs(change));
    }
}

/// Returns each circumstance of the state with the step, and each circumstance that the step adds with the others.
fn pairs(change: Transition) -> BTreeSet<[u64; 2]> {
    let step = hash(&describe(change));
    let mut pairs = BTreeSet::new();
    for name in Name::ALL {
        let [old, new] = [change.before, change.after].map(|state| circumstances(state, name));
        if concerns(change, name) {
            pairs.extend(new.iter().map(|circumstance| [step, *circumstance]));
        }
        for added in new.difference(&old) {
            pairs.extend(new.iter().map(|other| [*added.min(other), *added.max(other)]));
        }
    }
    pairs
}

/// Returns false if a step is about another service than this one, its canary, or one that its rules allow.
fn concerns(change: Transition, name: Name) -> bool {
    let changed = change.step.service();
    changed.is_none_or(|other| {
        [change.before, change.after].iter().any(|state| state.is_side_of(other, name))
            || is_allowed_by(change.after, other, name)
    })
}

/// Returns true if a rule of `owner` allows a service by its name.
fn is_allowed_by(state: &State, name: Name, owner: Name) -> bool {
    let mut settings =
        state.services.get(&owner).into_iter().flat_map(|service| service.settings.values());
    name != owner && settings.any(|setting| matches!(setting, Setting::From(rule) | Setting::To(rule) if rule.allowed() == Some(name)))
}

/// Describes a step by its kind, and by those of its values and effects that the product treats differently.
fn describe(Transition { before, step, after }: Transition) -> String {
    let details = match *step {
        Step::Set(name, setting) | Step::Unset(name, setting) => {
            let replaces = before.services[&name].get(setting.key()).is_some();
            format!("{} {replaces}", setting.key())
        }
        Step::Ban(group, _)
        | Step::Unban(group, _)
        | Step::Exempt(group, _)
        | Step::List(Some(group)) => {
            format!(
                "{} {} {}",
                after.bans.contains_key(&group),
                after.listed == Some(group),
                after.exempt.contains(&group)
            )
        }
        Step::Firewall(_, rule, is_on) => format!("{rule:?} {is_on}"),
        Step::AllowList(group, is_long) => format!("{} {is_long}", group.is_some()),
        Step::DamageList(_, damage) => format!("{damage:?}"),
        Step::Tamper(_, table, _) => format!("{table:?}"),
        Step::Halt(node, absence) => format!("{} {absence:?}", node == 0),
        Step::Mute(_, is_on)
        | Step::Sick(_, is_on)
        | Step::Drain(_, is_on)
        | Step::FillDisk(_, is_on) => is_on.to_string(),
        Step::StartTask(id, _) => {
            let is_named = before
                .running()
                .any(|(other, _)| is_allowed_by(before, id.service(), other.service()));
            format!("{is_named} {}", before.running().any(|(other, _)| other.node() == id.node()))
        }
        _ => String::new(),
    };
    let [old_calls, new_calls] = [before, after].map(forbidden_calls);
    let forbids_more = step.task().is_none() && !new_calls.is_subset(&old_calls);
    format!("{} {details} {forbids_more}", step.kind())
}

/// Returns the calls between services with tasks that the rules forbid.
fn forbidden_calls(state: &State) -> BTreeSet<(Name, Name)> {
    let running: BTreeSet<Name> = state.running().map(|(id, _)| id.service()).collect();
    let calls = running.iter().flat_map(|caller| running.iter().map(|callee| (*caller, *callee)));
    calls
        .filter(|(caller, callee)| {
            caller != callee && !state.allows_call(Some(*caller), *callee, Protocol::Udp)
        })
        .collect()
}

/// Returns what the clients of a service depend on. Without a task, most of that does not show.
fn circumstances(state: &State, name: Name) -> BTreeSet<u64> {
    let Some(service) = state.services.get(&name) else { return BTreeSet::new() };
    let mut all = Vec::new();
    all.extend(
        state.away.as_ref().map(|away| format!("away {} {:?}", away.node == 0, away.absence)),
    );
    if let Some(share) = state.canary_share(name) {
        all.push(format!("canary {share}"));
        all.extend((service.wanted == 0).then(|| "only the canary".to_owned()));
    }
    if state.has_serving_task(name) {
        all.push("served".to_owned());
        all.extend(of_service(service));
        all.extend(of_cluster(state, name));
    } else {
        all.push(format!("unserved {} {:?}", state.is_dead(name), service.holding));
    }
    all.iter().map(|circumstance| hash(circumstance)).collect()
}

fn of_service(service: &Service) -> impl Iterator<Item = String> {
    service.settings.values().map(|setting| match setting {
        Setting::From(rule) | Setting::To(rule) => {
            format!("{} {}", setting.key(), matches!(rule, Rule::Nobody | Rule::OtherPort(_)))
        }
        _ => format!("{setting:?}"),
    })
}

fn of_cluster(state: &State, name: Name) -> Vec<String> {
    let mut all: Vec<String> =
        state.tasks_behind(name).map(|id| format!("{:?}", state.tasks[&id])).collect();
    all.extend(state.nodes.iter().flat_map(|node| &node.firewall).map(|rule| format!("{rule:?}")));
    all.extend(state.floating().map(|floating| format!("{floating:?}")));
    let flags = [
        ("attached", state.attached.is_some()),
        ("banned", !state.bans.is_empty()),
        ("cordoned", state.nodes.iter().any(|node| node.is_cordoned)),
        ("drained", state.nodes.iter().any(|node| node.is_drained)),
        ("encrypted", state.is_encrypted),
        ("exempt", !state.exempt.is_empty()),
        ("forbidden calls", !forbidden_calls(state).is_empty()),
        ("full disk", state.nodes.iter().any(|node| node.has_full_disk)),
        ("listed", state.listed.is_some()),
        ("named list", state.allow_list.is_some()),
        ("other services", state.running().any(|(id, _)| id.service() != name)),
        ("relay", state.nodes.iter().any(|node| node.is_relay)),
        ("restricted", state.restricts_workers),
        ("several tasks", state.tasks_behind(name).count() > 1),
    ];
    all.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()));
    all
}

fn hash(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
}
