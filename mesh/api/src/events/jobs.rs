//! Folds the runs of a recurring job into one line, for readers. Scripts get all events.

use std::collections::BTreeMap;

use super::{Event, Events, Loss, TaskExit, time_span};

/// The runs of one job that have exited with code 0.
struct Runs {
    count: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Events {
    /// Replaces the routine events of each service that has completed several runs by one line, at the time of the last run.
    /// Failed runs stay, and so do all events of a service with an outage.
    pub fn fold_job_runs(&mut self) {
        let mut jobs = self.completed_runs();
        jobs.retain(|subject, runs| {
            // A server whose tasks rarely exit with code 0 is no job.
            let own = self.events.iter().filter(|event| event.subject == *subject);
            let starts: u64 =
                own.filter(|event| event.code == "task_started").map(Event::count).sum();
            runs.count > 1
                && 2 * runs.count > starts
                && self.outages.iter().all(|outage| outage.subject != *subject)
        });

        // A scheduler changes the service in the same way before each run.
        let mut changes = BTreeMap::<[String; 2], u64>::new();
        for event in self.events.iter().filter(|event| event.code == "service_changed") {
            *changes.entry([event.subject.clone(), event.text.clone()]).or_default() +=
                event.count();
        }

        self.events.retain_mut(|event| {
            let Some(runs) = jobs.get(&event.subject) else { return true };
            if event.exit == Some(TaskExit::Completed) && event.time_ms == runs.last_ms {
                let span = time_span(runs.last_ms - runs.first_ms);
                event.text = format!("{} runs succeeded in {span}", runs.count);
                event.repeats = None;
                return true;
            }
            let key = [event.subject.clone(), event.text.clone()];
            !is_routine(event)
                && changes.get(&key).is_none_or(|count| *count < runs.count.div_ceil(2).max(2))
        });
    }

    fn completed_runs(&self) -> BTreeMap<String, Runs> {
        let mut jobs = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.exit == Some(TaskExit::Completed)) {
            let first = Runs { count: 0, first_ms: event.first_ms(), last_ms: 0 };
            let runs = jobs.entry(event.subject.clone()).or_insert(first);
            runs.count += event.count();
            runs.first_ms = runs.first_ms.min(event.first_ms());
            runs.last_ms = runs.last_ms.max(event.time_ms);
        }
        jobs
    }
}

/// Returns true for an event that each successful run causes.
fn is_routine(event: &Event) -> bool {
    event.exit == Some(TaskExit::Completed)
        || event.loss == Some(Loss::Wanted)
        || ["task_started", "task_healthy", "outage_ended"].contains(&event.code.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_successful_runs_of_a_job_are_folded() {
        let event = |second: u64, service: &str, code: &str, text: &str, exit| Event {
            time_ms: second * 1000,
            subject: format!("service {service}"),
            code: code.into(),
            text: text.into(),
            exit,
            ..Event::default()
        };
        let mut events = vec![event(0, "web", "task_started", "web starts", None)];
        for (second, exit) in
            [(1, TaskExit::Completed), (61, TaskExit::Failed), (121, TaskExit::Completed)]
        {
            events.push(event(second, "backup", "service_changed", "was updated", None));
            events.push(event(second, "backup", "task_started", "starts", None));
            events.push(event(second + 5, "backup", "task_ended", "ends", Some(exit)));
        }
        events.push(event(200, "backup", "service_changed", "has a new image", None));

        let mut all = Events { events, ..Events::default() };
        all.fold_job_runs();
        let lines: Vec<String> = all.events.iter().map(Event::line).collect();
        assert_eq!(
            lines,
            ["web starts", "ends", "2 runs succeeded in 2 min 0 s", "has a new image"]
        );
    }
}
