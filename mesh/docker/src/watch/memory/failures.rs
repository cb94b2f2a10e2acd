//! Finds out why services of the Swarm have no running task.
//!
//! The engine has no events for tasks on other nodes, and the list of all tasks is long. So only the tasks of services
//! without a running one are read: often after a change of the service, and rarely later.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    observed::{Progress, SwarmService, SwarmTask},
    watch::question::Question,
};

/// The number of pulses between two questions about a service that has just changed, and about other ones.
const OFTEN: u32 = 3;
const RARELY: u32 = 30;
/// The number of questions after which a service no longer counts as just changed.
const EARLY_QUESTIONS: u32 = 10;
/// The pulses for which a task has to run, so that a service whose tasks have kept failing counts as well.
const STEADY: u32 = 20;
/// The longest time for two rounds of a crash loop.
const LOOP_MS: u64 = 240_000;
/// The maximum number of services in one question. Further ones take turns.
const AT_ONCE: usize = 50;

/// The services that have no running task, or only tasks that have just started.
#[derive(Debug, Default)]
pub(super) struct Failures {
    watched: BTreeMap<String, Watched>,
    pulses: u32,
    /// The pulse at which the services are read again, for their numbers of tasks.
    recount_at: Option<u32>,
}

#[derive(Debug, Default)]
struct Watched {
    version: u64,
    questions: u32,
    /// The tasks that ran at the last answer.
    running: BTreeSet<String>,
    /// The pulse of the answer that first had them.
    running_since: u32,
    reason: Option<String>,
    is_looping: bool,
}

impl Failures {
    /// Returns the reason why no task of a service keeps running.
    pub(super) fn of(&self, service: &str) -> Option<String> {
        self.watched.get(service)?.reason.clone()
    }

    /// Returns true if the last two tasks of a service have failed, and no other has kept running since.
    pub(super) fn is_looping(&self, service: &str) -> bool {
        self.watched.get(service).is_some_and(|it| it.is_looping)
    }

    /// Notes an event after which the Swarm starts or stops tasks.
    pub(super) fn expect_change(&mut self) {
        self.recount_at = Some(self.pulses.wrapping_add(OFTEN));
    }

    /// Handles a new list of all services.
    pub(super) fn follow(&mut self, services: &[SwarmService]) {
        let mut before = std::mem::take(&mut self.watched);
        for service in services.iter().filter(|service| service.wanted != Some(0)) {
            let same = before.remove(&service.id).filter(|it| it.version == service.version);
            let new = || Watched { version: service.version, ..Watched::default() };
            let watched = same.or_else(|| (service.running == Some(0)).then(new));
            self.watched.extend(watched.map(|watched| (service.id.clone(), watched)));
        }
    }

    /// Counts a pulse, and returns the question that is due.
    pub(super) fn pulse(&mut self) -> Option<Question> {
        self.pulses = self.pulses.wrapping_add(1);
        if self.recount_at.take_if(|at| *at == self.pulses).is_some() {
            return Some(Question::Services);
        }
        let fewest = self.watched.values().map(|watched| watched.questions).min()?;
        let interval = match self.watched.values().any(|it| it.is_looping) {
            _ if fewest < EARLY_QUESTIONS => OFTEN,
            true => 2 * OFTEN,
            false => RARELY,
        };
        self.pulses.is_multiple_of(interval).then_some(Question::Failures)
    }

    /// Returns the services to ask about next.
    pub(super) fn next(&self) -> Vec<String> {
        let mut all: Vec<_> = self.watched.iter().collect();
        all.sort_by_key(|(_, watched)| watched.questions);
        all.into_iter().take(AT_ONCE).map(|(id, _)| id.clone()).collect()
    }

    /// Handles the tasks of some services. Without an answer, their last reasons stay.
    pub(super) fn take(&mut self, services: &[String], tasks: Option<&[SwarmTask]>) {
        for id in services {
            let Some(watched) = self.watched.get_mut(id) else { continue };
            watched.questions = watched.questions.saturating_add(1);
            let Some(tasks) = tasks else { continue };
            let tasks = tasks.iter().filter(|task| task.service == *id);
            let running = tasks.clone().filter(|task| task.state == Progress::Running);
            let running: BTreeSet<String> = running.map(|task| task.id.clone()).collect();
            // A task that fails soon after its start also runs for a moment.
            if running.is_disjoint(&watched.running) {
                watched.is_looping = has_crashed_twice(tasks.clone());
                watched.running_since = self.pulses;
                (watched.running, watched.reason) = (running, SwarmTask::last_error(tasks));
            } else if watched.reason.is_none()
                || self.pulses.wrapping_sub(watched.running_since) >= STEADY
            {
                self.watched.remove(id);
                self.expect_change();
            }
        }
    }
}

/// Returns true if the programs of the last two tasks of one slot have exited with errors, shortly after the tasks were created.
fn has_crashed_twice<'a>(tasks: impl Iterator<Item = &'a SwarmTask>) -> bool {
    let mut all: Vec<&SwarmTask> = tasks.collect();
    all.sort_by_key(|task| std::cmp::Reverse(task.created_ms));
    let mut ended = all.iter().filter(|task| task.state == Progress::After);
    let (Some(newest), Some(last)) = (all.first(), ended.next()) else { return false };
    let before =
        ended.find(|it| it.slot == last.slot && (it.slot.is_some() || it.node == last.node));
    newest.id != last.id
        && before.is_some_and(|it| {
            it.has_crashed && last.has_crashed && newest.created_ms - it.created_ms < LOOP_MS
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observed::read;

    fn service(replicas: u32, running: u32) -> SwarmService {
        let spec = json!({"Mode": {"Replicated": {"Replicas": replicas}}});
        read(json!({"ID": "web", "Spec": spec, "ServiceStatus": {"RunningTasks": running}}))
            .unwrap()
    }

    fn task(second: u32, state: &str, error: &str) -> SwarmTask {
        read(json!({
            "ID": second.to_string(), "ServiceID": "web", "DesiredState": "running",
            "CreatedAt": format!("2026-01-01T00:00:{second:02}Z"), 
            "Status": {"State": state, "Err": error, "ContainerStatus": {"ExitCode": u8::from(state == "failed")}},
        }))
        .unwrap()
    }

    fn answer(failures: &mut Failures, tasks: &[SwarmTask]) -> Option<String> {
        failures.take(&failures.next(), Some(tasks));
        failures.of("web")
    }

    #[test]
    fn a_service_fails_until_a_task_keeps_running() {
        let mut failures = Failures::default();
        failures.follow(&[service(1, 0)]);
        assert_eq!(answer(&mut failures, &[task(1, "preparing", "")]), None);
        let stuck = answer(&mut failures, &[task(1, "pending", "no suitable\nnode")]);
        assert_eq!(stuck.unwrap(), "no suitable node");
        let again = [task(1, "failed", "non-zero exit (1)"), task(2, "running", "")];
        assert_eq!(answer(&mut failures, &again).unwrap(), "non-zero exit (1)");
        failures.take(&failures.next(), None);
        assert_eq!(failures.of("web").unwrap(), "non-zero exit (1)");
        assert!(!failures.is_looping("web"));
        let again = [
            task(1, "failed", "non-zero exit (1)"),
            task(2, "failed", "non-zero exit (1)"),
            task(3, "running", ""),
        ];
        for _ in 0..STEADY {
            assert_eq!(answer(&mut failures, &again).unwrap(), "non-zero exit (1)");
            assert!(failures.is_looping("web"));
            failures.pulse();
        }
        assert_eq!(answer(&mut failures, &again), None);
        assert!(failures.next().is_empty());
    }

    #[test]
    fn an_old_failure_does_not_count() {
        let mut failures = Failures::default();
        failures.follow(&[service(1, 0)]);
        let moved = [task(1, "failed", "exit (1)"), task(2, "shutdown", ""), task(3, "ready", "")];
        assert_eq!(answer(&mut failures, &moved), None);
    }

    #[test]
    fn only_services_that_lack_tasks_cost_questions_and_soon_few() {
        for (service, expected) in [(service(0, 0), 0), (service(2, 1), 0), (service(1, 0), 13)] {
            let mut failures = Failures::default();
            failures.follow(&[service]);
            let mut questions = 0;
            for _ in 0..120 {
                if failures.pulse().is_some() {
                    questions += 1;
                    answer(&mut failures, &[]);
                }
            }
            assert_eq!(questions, expected);
        }
    }
}
