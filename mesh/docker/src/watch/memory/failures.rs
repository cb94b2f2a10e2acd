//! Finds out why services of the Swarm have no running task.
//!
//! The engine has no events for tasks on other nodes, and the list of all tasks is long. So only the tasks of services
//! without a running one are read: often after a change of the service, and rarely later.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    observed::{Progress, SwarmNode, SwarmService, SwarmTask},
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
    /// True if the service has published ports. Without any, it may be a job that is meant to exit again and again.
    is_server: bool,
    /// The tasks that have ended lately, by id. With a low `--task-history-limit` the Swarm forgets them.
    ended: BTreeMap<String, SwarmTask>,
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
            let new = || Watched {
                version: service.version,
                is_server: !service.ports.is_empty(),
                ..Watched::default()
            };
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
    pub(super) fn take(
        &mut self,
        services: &[String],
        tasks: Option<&[SwarmTask]>,
        nodes: &[SwarmNode],
    ) {
        for id in services {
            let Some(watched) = self.watched.get_mut(id) else { continue };
            watched.questions = watched.questions.saturating_add(1);
            let Some(tasks) = tasks else { continue };
            let tasks = tasks.iter().filter(|task| task.service == *id);
            let running = tasks.clone().filter(|task| task.state == Progress::Running);
            let running: BTreeSet<String> = running.map(|task| task.id.clone()).collect();
            let newest_ms = tasks.clone().map(|task| task.created_ms).max().unwrap_or_default();
            let ended = tasks.clone().filter(|task| task.state == Progress::After);
            watched.ended.extend(ended.map(|task| (task.id.clone(), task.clone())));
            watched.ended.retain(|_, task| {
                newest_ms.abs_diff(task.created_ms) < LOOP_MS
                    && !may_have_ended_with_node(task, nodes)
            });
            // A task that fails soon after its start also runs for a moment.
            if running.is_disjoint(&watched.running) {
                watched.is_looping = watched.has_exited_twice(newest_ms);
                watched.running_since = self.pulses;
                watched.running = running;
                watched.reason = SwarmTask::last_error(tasks.clone()).or_else(|| {
                    let ended = tasks.filter(|task| task.state == Progress::After);
                    let last = ended.max_by_key(|task| task.created_ms)?;
                    (watched.is_server && last.is_complete).then(|| "exit code 0".to_owned())
                });
            } else if watched.reason.is_none()
                || self.pulses.wrapping_sub(watched.running_since) >= STEADY
            {
                self.watched.remove(id);
                self.expect_change();
            }
        }
    }
}

impl Watched {
    /// Returns true if the programs of the last two tasks of one slot have exited by themselves, and have a successor.
    fn has_exited_twice(&self, newest_ms: u64) -> bool {
        let has_exited = |task: &SwarmTask| task.has_crashed || self.is_server && task.is_complete;
        let mut ended: Vec<&SwarmTask> = self.ended.values().collect();
        ended.sort_by_key(|task| task.created_ms);
        let Some(last) = ended.pop() else { return false };
        let before = ended.into_iter().rfind(|task| {
            task.slot == last.slot && (task.slot.is_some() || task.node == last.node)
        });
        newest_ms > last.created_ms && has_exited(last) && before.is_some_and(has_exited)
    }
}

/// Returns true if the task's engine has reconnected since the task was created. After a reboot, Docker reports an exit code
/// for each task of the node, as it does after a crash.
fn may_have_ended_with_node(task: &SwarmTask, nodes: &[SwarmNode]) -> bool {
    nodes.iter().any(|node| node.id == task.node && node.updated_ms > task.created_ms)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observed::{SwarmPort, read};

    fn service(replicas: u32, running: u32) -> SwarmService {
        let spec = json!({"Mode": {"Replicated": {"Replicas": replicas}}});
        read(json!({"ID": "web", "Spec": spec, "ServiceStatus": {"RunningTasks": running}}))
            .unwrap()
    }

    fn task(second: u32, state: &str, error: &str) -> SwarmTask {
        read(json!({
            "ID": second.to_string(), "ServiceID": "web", "NodeID": "n1", "DesiredState": "running",
            "CreatedAt": format!("2026-01-01T00:00:{second:02}Z"), 
            "Status": {"State": state, "Err": error, "ContainerStatus": {"ExitCode": u8::from(state == "failed")}},
        }))
        .unwrap()
    }

    fn answer(failures: &mut Failures, tasks: &[SwarmTask]) -> Option<String> {
        failures.take(&failures.next(), Some(tasks), &[]);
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
        failures.take(&failures.next(), None, &[]);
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
    fn a_server_that_keeps_exiting_with_0_loops_even_if_the_swarm_keeps_two_tasks() {
        for has_port in [true, false] {
            let mut service = service(1, 0);
            let port = SwarmPort { published: 80, target: 80, protocol: "tcp".into(), host: false };
            service.ports.extend(has_port.then_some(port));
            let mut failures = Failures::default();
            failures.follow(&[service]);
            answer(&mut failures, &[task(1, "complete", ""), task(2, "ready", "")]);
            assert!(!failures.is_looping("web"));
            let reason = answer(&mut failures, &[task(2, "complete", ""), task(3, "ready", "")]);
            assert_eq!(reason.as_deref(), has_port.then_some("exit code 0"));
            assert_eq!(failures.is_looping("web"), has_port);
        }
    }

    #[test]
    fn reboots_in_a_row_are_no_crash_loop() {
        let tasks = [
            task(1, "failed", "exit (255)"),
            task(20, "failed", "exit (255)"),
            task(40, "running", ""),
        ];
        for (connected_s, is_looping) in [(0, true), (39, false)] {
            let updated = format!("2026-01-01T00:00:{connected_s:02}Z");
            let node = read(json!({"ID": "n1", "UpdatedAt": updated})).unwrap();
            let mut failures = Failures::default();
            failures.follow(&[service(1, 0)]);
            failures.take(&failures.next(), Some(&tasks), &[node]);
            assert_eq!(failures.is_looping("web"), is_looping);
        }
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
