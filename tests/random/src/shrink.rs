//! Shortens a trace that fails.

use crate::{
    model::{NODES, Setup, State, Step},
    trace::Trace,
};

/// Returns a shorter trace that `fails`, or the given one, whose last step fails. Tries `replays` other traces at most.
pub(crate) fn shrink(
    trace: &Trace,
    mut replays: usize,
    mut fails: impl FnMut(&Trace) -> bool,
) -> Trace {
    let mut best = trace.applied().0;
    let mut adopt = |best: &mut Trace, candidate: Trace| {
        let candidate = candidate.applied().0;
        let is_new = candidate != *best
            && candidate.steps.len() <= best.steps.len()
            && candidate.steps.last() == best.steps.last();
        if !is_new || replays == 0 {
            return false;
        }
        replays -= 1;
        let is_adopted = fails(&candidate);
        if is_adopted {
            *best = candidate;
        }
        is_adopted
    };

    // Most faults depend on the state, and not on the way to it.
    for kept in [1, 2, 4] {
        let Some(split) = best.steps.len().checked_sub(kept) else { break };
        let history = Trace { setup: best.setup.clone(), steps: best.steps[..split].to_vec() };
        let mut candidate = shortcut(&history.applied().1);
        candidate.steps.extend_from_slice(&best.steps[split..]);
        if adopt(&mut best, candidate) {
            break;
        }
    }

    let mut width = best.steps.len() / 2;
    while width > 0 {
        let mut start = 0;
        while start + width < best.steps.len() {
            let mut candidate = best.clone();
            candidate.steps.drain(start..start + width);
            if !adopt(&mut best, candidate) {
                start += width;
            }
        }
        width /= 2;
    }
    best
}

/// Returns a trace that builds a state directly. Each setting is a step of its own if it can be, so that it can be left out.
fn shortcut(state: &State) -> Trace {
    let nodes_that =
        |is_so: fn(&State, usize) -> bool| (0..NODES).filter(move |node| is_so(state, *node));
    let setup = Setup {
        relay: nodes_that(|state, node| state.nodes[node].is_relay).collect(),
        previous: nodes_that(|state, node| state.nodes[node].is_previous).collect(),
        ..state.setup.clone()
    };
    let mut steps = Vec::new();
    for (name, service) in &state.services {
        let (fixed, changeable): (Vec<_>, Vec<_>) =
            service.settings.values().partition(|setting| setting.replaces_containers());
        steps.push(Step::Create(*name, fixed));
        // `policy` needs a rule.
        let (audit, others): (Vec<_>, Vec<_>) =
            changeable.into_iter().partition(|setting| setting.key() == "policy");
        steps.extend(others.into_iter().chain(audit).map(|setting| Step::Set(*name, setting)));
    }
    steps.extend(state.tasks.iter().map(|(id, task)| Step::StartTask(*id, *task)));
    steps.extend(state.attached.map(Step::Attach));
    steps.extend(
        nodes_that(|state, node| node != 0 && state.nodes[node].is_signer)
            .map(|node| Step::Signer(node, true)),
    );
    steps.extend(state.bans.iter().map(|(group, node)| Step::Ban(*group, *node)));
    steps.extend(state.listed.map(|group| Step::List(Some(group))));
    steps.extend(state.allow_list.map(|(group, is_long)| Step::AllowList(Some(group), is_long)));
    steps.extend(state.exempt.iter().map(|group| Step::Exempt(*group, true)));
    steps.extend(state.added_address.map(|floating| Step::Address(Some(floating))));
    for (number, node) in state.nodes.iter().enumerate() {
        steps.extend(node.firewall.iter().map(|rule| Step::Firewall(number, *rule, true)));
        steps.extend(node.is_drained.then_some(Step::Drain(number, true)));
        steps.extend(node.is_cordoned.then_some(Step::Cordon(number, true)));
        steps.extend(node.has_full_disk.then_some(Step::FillDisk(number, true)));
    }
    steps.extend(state.restricts_workers.then_some(Step::RestrictWorkers(true)));
    steps.extend(state.is_encrypted.then_some(Step::Encrypt(true)));
    steps.extend(state.away.as_ref().map(|away| Step::Halt(away.node, away.absence)));
    Trace { setup, steps }
}
