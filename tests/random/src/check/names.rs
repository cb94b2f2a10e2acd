//! Compares the answers of DNS with the tasks that take connections.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::Result;

use super::Scene;
use crate::{
    model::{Client, Ip, Name, Protocol, Route, Setting, Target, TaskId},
    violation::{Check, Subject},
};

/// Lets one task resolve the service that the step has changed, or else the one whose `turn` it is. With `thorough`, each task does.
pub(crate) fn check(scene: Scene, turn: usize, thorough: bool) -> Result<()> {
    let state = scene.change.after;
    if state.is_swarm() || state.away.is_some() {
        return Ok(());
    }
    let name = scene.change.step.service().unwrap_or(Name::ALL[turn % Name::ALL.len()]);
    let callers: Vec<TaskId> =
        state.tasks.keys().copied().filter(|id| state.is_addressed(*id)).collect();
    for (number, caller) in callers.iter().enumerate() {
        if thorough || number == turn % callers.len() {
            scene.eventually(|| resolve(scene, *caller, name))?;
        }
    }
    Ok(())
}

fn resolve(scene: Scene, caller: TaskId, name: Name) -> Result<()> {
    let state = scene.change.after;
    let tasks = addresses_of_tasks(scene, name);
    let of_service = if state.has(name, Setting::Dnsrr) {
        tasks.clone()
    } else {
        scene.places.addresses.get(&Target::Vip(name)).map(|vip| [*vip].into())
    };
    let route = Route {
        client: Client::Task(caller),
        target: Target::Vip(name),
        ip: Ip::V4,
        protocol: Protocol::Udp,
    };
    for (query, due) in [(format!("tasks.{name}"), tasks), (name.to_string(), of_service)] {
        let Some(due) = due else { continue };
        let resolved = BTreeSet::from_iter(scene.world.resolve(caller, &query)?);
        scene.require(Check::Names, Subject::Route(route), resolved == due, || {
            format!("resolves {query} to {resolved:?} instead of {due:?}")
        })?;
    }
    Ok(())
}

/// Returns the addresses of a service's active tasks, or `None` if the model does not know the answer of DNS.
fn addresses_of_tasks(scene: Scene, name: Name) -> Option<BTreeSet<IpAddr>> {
    let state = scene.change.after;
    let own = state.tasks.iter().filter(|(id, _)| id.service() == name);
    let active = own.clone().filter(|(id, _)| state.is_active(**id));
    let due: BTreeSet<IpAddr> = active
        .filter_map(|(id, _)| scene.places.addresses.get(&Target::Task(*id)).copied())
        .collect();
    // If no task is fit, DNS may answer with the others. It names a task with `--address` by that address (docs/networks.md#answers).
    let is_unknown = own.into_iter().any(|(_, task)| {
        task.is_external || task.is_mute || task.weight == 0 || due.is_empty() && task.is_sick
    });
    (!is_unknown).then_some(due)
}
