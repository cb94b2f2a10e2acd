//! Holds the record against the promises. Everything that went wrong needs a fault that allows it.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Result, ensure};

use crate::{
    schedule::Event,
    traffic::{Attempt, Kind, Record},
};

pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The time within which new flows avoid a silent node, or find one that is back. The promise is 3 s. The rest is for a
/// machine that runs five agents and all clients.
pub(crate) const NOTICE: Duration = seconds(5);
/// The time that a new agent needs until it is ready, with its fast path.
pub(crate) const START: Duration = seconds(30);
/// The time within which some node reports clients that keep failing.
const REPORTED: Duration = seconds(45);
/// The time without a fault after which no node has a problem.
pub(crate) const QUIET: Duration = seconds(60);
/// The number of broken promises that a failure shows.
const SHOWN: usize = 12;

/// The rules of one test. Each function gets all faults.
pub(crate) struct Promises {
    /// Returns true if a connection that a task had answered may end at this time.
    pub may_end: fn(&Attempt, Duration, &[Event]) -> bool,
    /// Returns true if a new connection or a datagram may have got no answer.
    pub may_fail: fn(&Attempt, Duration, &[Event]) -> bool,
    /// Returns true if a node may give this response to `/readyz`.
    pub is_right: fn(usize, Duration, &str, &[Event]) -> bool,
    /// Returns the effects that a fault must have, and did not.
    pub missed_effects: fn(&Event, &Record, &[Event]) -> Vec<String>,
}

/// Returns one line for each broken promise up to `now`.
pub(crate) fn broken_promises(
    promises: &Promises,
    record: &Record,
    events: &[Event],
    now: Duration,
) -> Vec<String> {
    let Promises { may_end, may_fail, is_right, missed_effects } = promises;
    let mut broken: Vec<(Duration, String)> = Vec::new();
    for attempt in &record.attempts {
        let Some((at, _)) = &attempt.failure else { continue };
        let is_allowed = if attempt.answer.is_some() {
            may_end(attempt, *at, events)
        } else {
            may_fail(attempt, *at, events)
        };
        broken.extend((!is_allowed).then(|| (*at, attempt.to_string())));
    }
    for (node, at, response) in &record.readiness {
        let is_right = is_right(*node, *at, response, events);
        broken.extend(
            (!is_right).then(|| (*at, format!("/readyz of n{} at {at:.1?}: {response}", node + 1))),
        );
    }
    for event in events {
        let missed = missed_effects(event, record, events).into_iter();
        broken.extend(missed.map(|line| (event.until, format!("{event}: {line}"))));
    }
    broken.extend(unreported(record, events));
    broken.extend(false_alarms(record, events));
    broken.retain(|(at, _)| *at <= now);
    broken.sort();
    let with_faults = |(at, line): (Duration, String)| {
        let near: Vec<String> =
            during(events, at, at, NOTICE + NOTICE).map(ToString::to_string).collect();
        format!("{line} [{}]", near.join("; "))
    };
    broken.into_iter().map(with_faults).collect()
}

/// Returns the faults that touch a span of time, if their effect lasts for `after`.
pub(crate) fn during(
    events: &[Event],
    from: Duration,
    to: Duration,
    after: Duration,
) -> impl Iterator<Item = &Event> + Clone {
    events.iter().filter(move |event| event.from <= to && from <= event.until + after)
}

/// Returns the ways on which all new connections have failed for too long without a problem about their port.
fn unreported(record: &Record, events: &[Event]) -> Vec<(Duration, String)> {
    let mut failing_since = BTreeMap::new();
    let mut missed = Vec::new();
    for attempt in record.attempts.iter().filter(|it| it.kind == Kind::Short && !it.way.is_local) {
        let (key, now) = ((attempt.way.entry, attempt.way.service), attempt.began);
        // The other nodes report a node that is away as a whole.
        let is_away =
            during(events, now, now, START).any(|it| it.stops_agent(key.0) || it.hides(key.0));
        if attempt.answer.is_some() || attempt.failure.is_none() || is_away {
            failing_since.remove(&key);
            continue;
        }
        let since = *failing_since.entry(key).or_insert(now);
        if now >= since + REPORTED {
            failing_since.remove(&key);
            let port = attempt.way.to.port().to_string();
            let is_about_it = |(_, at, line): &(usize, Duration, String)| {
                (since..=now).contains(at) && line.contains(&port)
            };
            let is_reported = record.problems.iter().any(is_about_it);
            missed.extend(
                (!is_reported)
                    .then(|| (now, format!("no problem since {since:.1?} about {attempt}"))),
            );
        }
    }
    missed
}

/// Returns the problems that nodes have shown although the last fault was long ago.
fn false_alarms(record: &Record, events: &[Event]) -> impl Iterator<Item = (Duration, String)> {
    // A refused reload stays a problem until the next one.
    let all = record.problems.iter().filter(|(.., line)| !line.contains("reload_refused"));
    let causeless = all.filter(|(_, at, _)| during(events, *at, *at, QUIET).next().is_none());
    causeless.map(|(node, at, line)| (*at, format!("n{} at {at:.1?}: {line}", node + 1)))
}

/// Counts what was made and lost.
pub(crate) fn summary(promises: &Promises, record: &Record, events: &[Event]) -> String {
    let Promises { may_end, may_fail, .. } = promises;
    let kinds = [
        (Kind::Short, "new connections"),
        (Kind::Open, "open connections"),
        (Kind::Datagram, "datagrams"),
        (Kind::Query, "new flows of datagrams"),
    ];
    let lines = kinds.map(|(kind, name)| {
        let all = record.attempts.iter().filter(|attempt| attempt.kind == kind);
        let failed = all.clone().filter_map(|attempt| Some((attempt, attempt.failure.as_ref()?.0)));
        let (ended, unanswered): (Vec<_>, Vec<_>) = failed.partition(|(attempt, _)| attempt.answer.is_some());
        let wrong = ended.iter().filter(|(attempt, at)| !may_end(attempt, *at, events)).count()
            + unanswered.iter().filter(|(attempt, at)| !may_fail(attempt, *at, events)).count();
        let (all, unanswered, ended) = (all.count(), unanswered.len(), ended.len());
        format!("{name}: {all} made, {unanswered} unanswered, {ended} ended early; {wrong} of these against a promise")
    });
    format!("{} faults and changes\n{}", events.len(), lines.join("\n"))
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (service, entry) = (self.way.to, self.way.entry + 1);
        let by = if self.way.is_local { "from" } else { "through" };
        write!(f, "{:?} to {service} {by} n{entry} at {:.1?}", self.kind, self.began)?;
        if let Some(answer) = self.answer {
            write!(
                f,
                ", {} n{}",
                if answer.is_relayed { "relayed to" } else { "answered by" },
                answer.node + 1
            )?;
        }
        self.failure.iter().try_for_each(|(at, error)| write!(f, ": {error} at {at:.1?}"))
    }
}

/// Prints the broken promises that are new, so that a long run shows what it finds at once.
pub(crate) fn show_new(broken: &[String], shown: &mut usize) {
    broken.iter().skip(*shown).take(SHOWN).for_each(|line| println!("  {line}"));
    *shown = broken.len();
}

/// Fails if a promise is broken.
pub(crate) fn verdict(broken: &[String]) -> Result<()> {
    let first = broken[..broken.len().min(SHOWN)].join("\n");
    ensure!(broken.is_empty(), "{} broken promises, among them:\n{first}", broken.len());
    Ok(())
}
