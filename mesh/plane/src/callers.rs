//! The callers that a service's tasks accept at its virtual addresses. The relay hides a caller from the task's own
//! filter, so it has to apply the same `from`.

use portolan_firewall::Clients;
use portolan_model::{
    Container, Directory, Peer, Ports, Rules, ServiceView, Side, Snapshot, TaskId, TaskView,
    Workload,
};

use crate::{Policy, TaskCallers};

/// A `from`, with the project in which its names count.
type ScopedRules<'a> = (&'a Rules, Option<&'a String>);

/// Returns true if only some callers may reach some task behind a service's virtual addresses.
pub(crate) fn has_callers(snapshot: &Snapshot, view: &ServiceView) -> bool {
    of_service(view).is_some()
        || snapshot.tasks_behind(view).any(|task| ignores_callers(snapshot, task))
}

/// Returns true if a task ignores some callers on Portolan's networks.
pub fn ignores_callers(snapshot: &Snapshot, task: &TaskView) -> bool {
    of_task(snapshot, task).is_some()
}

/// Adds the callers to the policy of a service's virtual address on a network.
pub(crate) fn restrict<'a>(
    policy: &mut Policy,
    (snapshot, directory): (&'a Snapshot, impl Fn() -> &'a Directory),
    view: &'a ServiceView,
    network: &str,
) {
    let callers = |(rules, project): ScopedRules<'_>| {
        // In a canary's rules, names mean what they mean for its primary.
        let mut workload = Workload::of_service(&view.service);
        workload.project = workload.project.or_else(|| project.cloned());
        allowed(snapshot, directory(), (&workload, rules), network)
    };
    let shared = of_service(view);
    policy.callers = shared.map(callers);

    // Replicas have the same rules, which are resolved once.
    let mut groups: Vec<(ScopedRules<'_>, Vec<TaskId>)> = Vec::new();
    for task in snapshot.tasks_behind(view) {
        let Some(owner) = of_task(snapshot, task).filter(|owner| Some(*owner) != shared) else {
            continue;
        };
        match groups.iter_mut().find(|(known, _)| *known == owner) {
            Some((_, tasks)) => tasks.push(task.task.id.clone()),
            None => groups.push((owner, vec![task.task.id.clone()])),
        }
    }
    let groups = groups.into_iter();
    policy.task_callers =
        groups.map(|(owner, tasks)| TaskCallers { tasks, callers: callers(owner) }).collect();
}

fn of_service(view: &ServiceView) -> Option<ScopedRules<'_>> {
    let service = &view.service;
    let rules = service.rules.as_ref().filter(|_| !service.networks.is_empty())?;
    is_enforced(rules).then_some((rules, service.stack.as_ref()))
}

/// The rules in a container's own labels replace those of its service.
fn of_task<'a>(snapshot: &'a Snapshot, task: &TaskView) -> Option<ScopedRules<'a>> {
    let container = snapshot.containers.get(&(task.task.id.clone(), task.node));
    if let Some(Container { rules: Some(rules), project, .. }) = container.map(AsRef::as_ref) {
        return is_enforced(rules).then_some((rules, project.as_ref()));
    }
    of_service(snapshot.services.get(task.task.service.as_ref()?)?)
}

const fn is_enforced(rules: &Rules) -> bool {
    rules.from.is_some() && !rules.audit
}

/// Returns the tasks that a workload's rules allow, and this node's own processes.
fn allowed(
    snapshot: &Snapshot,
    directory: &Directory,
    (workload, rules): (&Workload, &Rules),
    network: &str,
) -> Vec<(Ports, Clients)> {
    let rules = rules.of(Side::From).unwrap_or_default();
    let allowed = rules.into_iter().map(|rule| match rule.peer {
        Peer::Range(range) => (rule.ports, range.into()),
        peer => (rule.ports, directory.meant(workload, &peer).into_iter().collect()),
    });
    let own = snapshot.addresses_of_node(network, &snapshot.me);
    allowed.chain([(Ports::ALL, own.into_iter().collect())]).collect()
}
