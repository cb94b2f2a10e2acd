//! The problems of this node's sandboxes. Most are normal for a moment, and are reported only if they last.

use std::{collections::BTreeSet, time::Duration};

use portolan_api::{Code, Problem, Subject};
use portolan_model::{Directory, Side, Snapshot, Workload};
use sandboxes::NetnsError;
use tokio::time::Instant;

use crate::{
    filter::{Filter, Installed},
    resolve::{Resolved, Source, has_address},
    status::{Enforcement, Obstacle},
};

/// The time that a declaration has to reach the node of a new task.
pub(crate) const DECLARATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that an agent has to join its cluster, and a stack to start its containers.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that the task of a removed service has to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of names that are remembered to have matched.
const MAX_MATCHED: usize = 4096;

/// A problem, and the time for which it must last.
pub(crate) type Finding = (Problem, Duration);

/// The present problems, each with the time from which it is reported.
#[derive(Default)]
pub(crate) struct Findings {
    all: Vec<(Problem, Instant)>,
    pub(crate) next_due: Option<Instant>,
}

impl Findings {
    /// Takes the present problems, and returns those that have lasted.
    pub(crate) fn update(&mut self, found: Vec<Finding>, now: Instant) -> Vec<Problem> {
        self.all.retain(|(known, _)| found.iter().any(|(it, _)| it == known));
        for (problem, delay) in found {
            if self.all.iter().all(|(known, _)| *known != problem) {
                self.all.push((problem, now + delay));
            }
        }
        self.next_due = self.all.iter().map(|(_, at)| *at).filter(|at| *at > now).min();
        self.all.iter().filter(|(_, at)| *at <= now).map(|(it, _)| it.clone()).collect()
    }
}

/// Returns the difference between a sandbox's filter and its declaration.
pub(crate) fn of_sandbox(
    snapshot: &Snapshot,
    it: &Resolved,
    state: &Enforcement,
) -> Option<Finding> {
    let problem = |code, observed: &str| {
        let subject = match snapshot.tasks.get(&it.sandbox.id) {
            Some(view) => base::task_subject(snapshot, &view.task),
            None => Subject::task(it.workload.name()),
        };
        Problem::new(code, subject, observed)
    };
    let filter = state.filter.as_ref().ok();
    let failure = state
        .filter
        .as_ref()
        .err()
        .cloned()
        .or_else(|| filter?.failure.clone().map(Obstacle::Netns));
    let is_remembered = matches!(it.source, Source::Remembered(_)) && !it.has_own_rules();
    Some(match failure {
        Some(Obstacle::Netns(NetnsError::Ended)) => return None,
        Some(why) if state.rules.is_some() => (
            problem(Code::RulesNotEnforced, &format!("its rules are not enforced: {why}")),
            Duration::ZERO,
        ),
        Some(why) if filter.is_some_and(Filter::exists) => (
            problem(Code::RulesOutdated, &format!("it keeps its previous rules: {why}"))
                .remedy("fix the cause, or restart the container"),
            Duration::ZERO,
        ),
        _ if filter.is_some_and(|it| {
            it.exists() && (state.rules.is_none() || matches!(it.installed, Installed::Adopted(_)))
        }) =>
        {
            (
                problem(
                    Code::RulesOutdated,
                    "its packet filter keeps old addresses and refuses new callers, because this node is missing records for its service or its cluster",
                ),
                START_TIMEOUT,
            )
        }
        Some(why) if filter.is_some_and(|it| it.installed == Installed::Unknown) => (
            problem(Code::RulesOutdated, &format!("it may still have its previous rules: {why}"))
                .remedy("fix the cause, or restart the container"),
            START_TIMEOUT,
        ),
        _ if state.is_unknown => (
            problem(
                Code::RulesUnknown,
                "no manager has told this node about its service, so rules in the service's labels are not enforced",
            ),
            DECLARATION_TIMEOUT,
        ),
        _ if state.is_behind_ipvs => {
            let observed = "`from` refuses all calls by name, because Portolan is not currently serving its service, and Docker's balancer hides the callers";
            let remedy = "start an agent on a manager, and fix the service's other problems; in the meantime, callers can connect to `tasks.NAME`";
            (problem(Code::RulesMissCallers, observed).remedy(remedy), START_TIMEOUT)
        }
        _ if is_remembered && state.rules.is_some() => (
            problem(
                Code::RulesOutdated,
                "its service has no current declaration, so it keeps the last known rules",
            ),
            STOP_TIMEOUT,
        ),
        _ => return None,
    })
}

/// Returns the names in a workload's rules that allow no call. `matched` has those that have ever matched.
pub(crate) fn of_names(
    directory: &Directory,
    owner: &Workload,
    matched: &mut BTreeSet<(String, String)>,
) -> Vec<Finding> {
    let (project, mut found) = (owner.project.as_deref(), Vec::new());
    let problem = |code, observed| Problem::new(code, Subject::service(owner.name()), observed);
    for side in Side::ALL {
        for name in owner.rules.iter().flat_map(|it| it.names(side)) {
            let (named, key) = (directory.named(project, &name), side.key());
            let pair = (owner.name().to_owned(), name.clone());
            if !named.is_empty() || directory.is_project_service(project, &name) {
                if matched.insert(pair) && matched.len() > MAX_MATCHED {
                    matched.pop_first();
                }
            } else if !matched.contains(&pair) {
                let problem = problem(
                    Code::RuleMatchesNobody,
                    format!(
                        "`{key}` lists {name}, but this node has seen no service or container with that name"
                    ),
                );
                found.push(match similar(directory, project, &name) {
                    Some(other) => problem.remedy(format!("did you mean {other}?")),
                    None => problem,
                });
            }
            if !name.contains('*') && named.iter().any(|it| it.place.is_some() && !has_address(it))
            {
                let observed = format!(
                    "`{key}` cannot match {name}, which has no IP address of its own (host network?)"
                );
                found.push(problem(Code::RulesMissCallers, observed).remedy("put both on the same network, or use one of the node's addresses instead: in `from`, the gateway address of the bridge, such as docker_gwbridge"));
            }
        }
    }
    found.into_iter().map(|it| (it, START_TIMEOUT)).collect()
}

fn similar<'a>(directory: &'a Directory, project: Option<&str>, name: &str) -> Option<&'a str> {
    let names = directory.workloads().iter().map(Workload::name);
    let names = names.map(|it| {
        project.and_then(|project| it.strip_prefix(project)?.strip_prefix('_')).unwrap_or(it)
    });
    names.filter(|it| strsim::osa_distance(it, name) == 1).min()
}
