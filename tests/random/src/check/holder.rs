//! Follows the node that holds the floating address.

use anyhow::Result;

use super::Scene;
use crate::{
    model::{Cause, Name, Setting, State, Step, Transition},
    places::FLOATING,
    violation::{Check, Subject},
};

/// The holder after the last step, if no move can still be under way.
#[derive(Default)]
pub(crate) struct Holder(Option<usize>);

impl Holder {
    /// Fails unless one of the best nodes holds the address, or if the address has moved without a reason.
    pub(crate) fn check(&mut self, scene: Scene) -> Result<()> {
        let mut best = best_nodes(scene.change.after);
        if let Some(last) =
            self.0.filter(|last| best.contains(last) && !may_lose(scene.change, *last))
        {
            best = vec![last];
        }
        scene.eventually(|| {
            let holders = scene.world.cluster.holders(FLOATING.into())?;
            self.0 = holders.first().copied().filter(|holder| !may_lose(scene.change, *holder));
            let is_right = holders.len() == best.len().min(1)
                && holders.iter().all(|node| best.contains(node));
            scene.require(Check::Holder, Subject::Cluster, is_right, || {
                format!("the nodes {holders:?} have the address, instead of one of {best:?}")
            })
        })
    }
}

/// Returns the possible holders. If one service has a port in host mode, these are the ones with its tasks.
fn best_nodes(state: &State) -> Vec<usize> {
    let possible = state.possible_holders();
    let in_host_mode: Vec<Name> =
        Name::ALL.into_iter().filter(|name| state.has(*name, Setting::HostMode)).collect();
    let [name] = in_host_mode[..] else { return possible };
    let own = || state.running().filter(|(id, _)| id.service() == name);
    let mut with_task = possible.clone();
    with_task.retain(|node| {
        !state.nodes[*node].is_cordoned
            && own().any(|(id, _)| id.node() == *node && state.is_active(id))
    });
    let is_undecided = with_task.is_empty()
        || own().any(|(_, task)| task.weight == 0)
        || state.floating().is_some_and(|floating| floating.is_exclusive)
        || state.causes().contains(&Cause::ClosedRelay);
    if is_undecided { possible } else { with_task }
}

/// Returns true if the step may give a possible holder one of the reasons in `docs/addresses.md#when-it-moves` or
/// `docs/edge-cases.md#floating-addresses`.
fn may_lose(change: Transition, holder: usize) -> bool {
    let node = &change.after.nodes[holder];
    let is_disturbed = match *change.step {
        Step::Reload(_) | Step::Upgrade(_) => false,
        Step::Restart(other) => other == holder && node.is_relay,
        Step::Tamper(..) | Step::MoveNetwork(_) | Step::Encrypt(_) => true,
        ref step => step.restarted_node() == Some(holder),
    };
    is_disturbed
        || node.is_drained
        || node.is_cordoned
        || change
            .causes()
            .iter()
            .any(|cause| matches!(cause, Cause::ClosedRelay | Cause::HostPortAtAddress))
}
