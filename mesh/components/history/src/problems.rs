//! The beginnings and ends of problems. One that passes within seconds is a false alarm, and no event.

use std::collections::BTreeMap;

use portolan_api::{Event, Problem};
use portolan_model::Snapshot;
use serde::{Deserialize, Serialize};

use crate::event::{self, Kind};

/// The time for which a problem has to be there, or to be gone.
const STEADY_MS: u64 = 5000;
/// The time that a new agent needs to find the problems of the last one again.
const WARM_UP_MS: u64 = 45_000;
/// The most problems that are followed. Errors come first.
const MAX_PROBLEMS: usize = 500;

/// The problems by code and subject.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct OpenProblems(BTreeMap<String, Open>);

#[derive(Debug, Serialize, Deserialize)]
struct Open {
    began: Event,
    is_recorded: bool,
    gone_since_ms: Option<u64>,
    /// The time before which its absence means nothing.
    #[serde(skip)]
    unknown_until_ms: u64,
    /// True if the node has had no agent for a while, and has not found the problem since.
    #[serde(default)]
    is_unwatched: bool,
    /// True if the node was a manager of a Swarm when it last found the problem. Workers do not see all problems.
    #[serde(default)]
    is_of_manager: bool,
}

impl Open {
    /// Returns the event of its end. It has a duration only if the node has watched the end.
    fn ended(&self, time_ms: u64, is_manager: bool) -> Event {
        let code = self.began.problem.as_deref().unwrap_or_default();
        let (text, lasted_ms) = if self.is_of_manager && !is_manager {
            (
                format!(
                    "this node is no longer a manager, and cannot tell whether {code} has cleared"
                ),
                None,
            )
        } else if self.is_unwatched {
            (format!("{code} is gone, {}", event::UNWATCHED), None)
        } else {
            (format!("{code} cleared"), Some(time_ms.saturating_sub(self.began.time_ms)))
        };
        Event { time_ms, code: Kind::ProblemEnded.code(), text, lasted_ms, ..self.began.clone() }
    }
}

impl OpenProblems {
    /// Prepares for a new agent. `has_gap` is true if the node has had none for a while.
    pub(crate) fn restart(&mut self, now: u64, has_gap: bool) {
        for open in self.0.values_mut() {
            open.unknown_until_ms = now + WARM_UP_MS;
            open.is_unwatched |= has_gap && open.gone_since_ms.is_none();
        }
    }

    pub(crate) fn follow(
        &mut self,
        problems: &[Problem],
        snapshot: &Snapshot,
        node: &str,
        is_manager: bool,
        now: u64,
    ) -> Vec<Event> {
        let present: BTreeMap<String, &Problem> =
            problems.iter().map(|it| (format!("{} {}", it.code, it.subject), it)).collect();
        let mut events = Vec::new();
        self.0.retain(|key, open| {
            if present.contains_key(key) {
                (open.gone_since_ms, open.unknown_until_ms) = (None, 0);
                open.is_unwatched = false;
                open.is_of_manager = is_manager;
                return true;
            }
            let since = *open.gone_since_ms.get_or_insert(now);
            let has_ended = open.is_recorded
                && now.abs_diff(since) >= STEADY_MS
                && now >= open.unknown_until_ms;
            events.extend(has_ended.then(|| open.ended(since, is_manager)));
            open.is_recorded && !has_ended
        });
        let mut present = Vec::from_iter(present);
        present.sort_by_cached_key(|(_, problem)| problem.rank());
        for (key, problem) in present {
            if self.0.len() >= MAX_PROBLEMS && !self.0.contains_key(&key) {
                continue;
            }
            let new = || Open {
                began: began(problem, snapshot, node, now),
                is_recorded: false,
                gone_since_ms: None,
                unknown_until_ms: 0,
                is_unwatched: false,
                is_of_manager: is_manager,
            };
            let open = self.0.entry(key).or_insert_with(new);
            if !open.is_recorded && now.abs_diff(open.began.time_ms) >= STEADY_MS {
                open.is_recorded = true;
                events.push(open.began.clone());
            }
        }
        events
    }
}

fn began(problem: &Problem, snapshot: &Snapshot, node: &str, now: u64) -> Event {
    let subject = if problem.subject == Problem::THIS_NODE {
        format!("node {node}")
    } else {
        problem.subject.clone()
    };

    let about = problem.about();
    let view = about.service.as_ref().and_then(|name| snapshot.find_service(name));
    let mut names = view.map_or_else(|| Vec::from_iter(about.service), event::names);
    names.extend(about.node.into_iter().chain(about.name));
    names.extend(about.is_local.then(|| node.to_owned()));

    let text = format!("{} {}: {}", problem.severity.word(), problem.code, problem.observed);
    Event {
        problem: Some(problem.code.clone()),
        ..Kind::ProblemBegan.event(subject, names, text, now)
    }
}

#[cfg(test)]
mod tests {
    use portolan_api::{Code, Subject};

    use super::*;

    #[test]
    fn a_false_alarm_is_no_event_and_a_flapping_problem_is_one() {
        let (mut open, snapshot) = (OpenProblems::default(), portolan_fixtures::context().snapshot);
        let mut events = Vec::new();
        for (second, is_there) in
            (0..).step_by(2).zip("xx....xxxx.xx.x.....".chars().map(|it| it == 'x'))
        {
            let problem = is_there.then(|| {
                Problem::new(Code::ServiceOutOfRotation, Subject::service("web"), "it is ill")
            });
            events.extend(open.follow(problem.as_slice(), &snapshot, "n1", false, second * 1000));
        }
        let lines: Vec<_> = events.iter().map(|it| (it.time_ms / 1000, it.line())).collect();
        assert_eq!(
            lines,
            [
                (12, "error service_out_of_rotation: it is ill".to_owned()),
                (30, "service_out_of_rotation cleared after 18 s".to_owned())
            ]
        );
        assert_eq!(events[1].names, ["web", "8080/tcp", "9090/udp"]);
    }

    #[test]
    fn an_end_that_the_node_has_not_watched_has_no_duration() {
        let snapshot = portolan_fixtures::context().snapshot;
        let problem = [Problem::new(Code::ServiceTasksFail, Subject::service("web"), "they exit")];
        for (has_gap, stays_manager, end) in [
            (false, true, "cleared after 20 s"),
            (true, true, event::UNWATCHED),
            (false, false, "cannot tell whether service_tasks_fail has cleared"),
        ] {
            let mut open = OpenProblems::default();
            for now in [0, 10_000] {
                open.follow(&problem, &snapshot, "n1", true, now);
            }
            open.restart(20_000, has_gap);
            assert_eq!(open.follow(&[], &snapshot, "n1", stays_manager, 20_000), []);
            let line = open.follow(&[], &snapshot, "n1", stays_manager, 90_000)[0].line();
            assert!(line.ends_with(end), "{line}");
        }
    }
}
