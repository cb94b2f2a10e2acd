//! Holds the record against the promises. Everything that went wrong needs a fault that allows it.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::{
    schedule::{Event, Fault},
    traffic::{Attempt, Kind, Record},
    world::{FAST_NODES, NODES, SERVICES},
};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The time within which new flows avoid a silent node, or find one that is back. The promise is 3 s. The rest is for a
/// machine that runs five agents and all clients.
const NOTICE: Duration = seconds(5);
/// The time that a new agent needs until it is ready, with its fast path.
const START: Duration = seconds(30);
/// The time within which some node reports clients that keep failing.
const REPORTED: Duration = seconds(45);
/// The time without a fault after which no node has a problem.
pub(crate) const QUIET: Duration = seconds(60);
/// The service whose only task decides whether a node is ready.
const LONE: usize = 2;

/// Returns one line for each broken promise up to `now`.
pub(crate) fn broken_promises(record: &Record, events: &[Event], now: Duration) -> Vec<String> {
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
fn during(
    events: &[Event],
    from: Duration,
    to: Duration,
    after: Duration,
) -> impl Iterator<Item = &Event> + Clone {
    events.iter().filter(move |event| event.from <= to && from <= event.until + after)
}

/// Returns the nodes that have left and returned while the `nft` of another one hung. Their routes wait there.
fn unrouted<'a>(
    node: usize,
    faults: impl Iterator<Item = &'a Event>,
    events: &'a [Event],
) -> impl Iterator<Item = usize> {
    let hangs = faults.filter(move |event| event.fault == Fault::HangingNft && event.node == node);
    let near = hangs.flat_map(|hang| during(events, hang.from, hang.until, NOTICE));
    near.filter(|event| event.fault == Fault::Leave).map(|event| event.node)
}

/// Returns true if a connection that a task had answered may end at this time.
fn may_end(attempt: &Attempt, at: Duration, events: &[Event]) -> bool {
    let (entry, Some(answer)) = (attempt.way.entry, attempt.answer) else { return false };
    during(events, attempt.began, at, NOTICE).any(|event| {
        let is_on_way = [entry, answer.node].contains(&event.node);
        // A reset may be lost in another fault. An idle client then learns of the end only with its last exchange.
        match event.fault {
            _ if answer.is_relayed && event.ends_agent(entry) => {
                attempt.began <= event.from + NOTICE
            }
            Fault::Death => is_on_way && entry != answer.node && at >= event.from + seconds(25),
            Fault::Leave => is_on_way && attempt.began <= event.until,
            Fault::ExtraTask => answer.is_extra && at + seconds(1) >= event.until,
            _ => false,
        }
    })
}

/// Returns true if a new connection or a datagram may have got no answer.
fn may_fail(attempt: &Attempt, at: Duration, events: &[Event]) -> bool {
    let (way, (_, _, tasks)) = (attempt.way, SERVICES[attempt.way.service]);
    let faults = during(events, attempt.began, at, NOTICE);
    let is_separated = |task: &usize| {
        faults.clone().any(|event| {
            event.separates(way.entry, *task) || event.fault == Fault::Leave && event.node == *task
        }) || unrouted(way.entry, faults.clone(), events).any(|node| node == *task)
    };
    let is_fast = way.entry < FAST_NODES && tasks.iter().all(|node| *node < FAST_NODES);
    // Only a relay, or a fast path that sees the client's SYN again, can try another task.
    let cannot_retry = attempt.kind == Kind::Datagram || way.is_local && is_fast;
    let is_stale = faults.clone().any(|event| event.stops_agent(way.entry));
    // A new agent that hears no gossip waits for it some seconds, and is not ready meanwhile.
    let is_new = during(events, attempt.began, at, 2 * NOTICE).any(|it| it.ends_agent(way.entry));
    let allows = |event: &Event| {
        let separates = (0..NODES).any(|task| event.separates(way.entry, task));
        let late = if cannot_retry { NOTICE } else { Duration::from_millis(100) };
        !way.is_local && event.hides(way.entry)
            || attempt.kind != Kind::Datagram && event.sabotages(way)
            || event.stops_agent(way.entry) && (!is_fast || event.fault == Fault::Leave)
            || is_new && !is_fast && event.fault == Fault::NoGossip && event.node == way.entry
            || separates && (attempt.began <= event.begun + late || cannot_retry && is_stale)
            || attempt.kind == Kind::Datagram
                && matches!(event.fault, Fault::ExtraTask | Fault::Leave)
                && attempt.began + seconds(1)
                    >= if event.fault == Fault::Leave { event.from } else { event.until }
    };
    tasks.iter().all(is_separated) || faults.clone().any(allows)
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
            let port = SERVICES[key.1].1.to_string();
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

/// Returns true if a node may give this response to `/readyz`.
fn is_right(node: usize, at: Duration, response: &str, events: &[Event]) -> bool {
    let task = SERVICES[LONE].2[0];
    let own = during(events, at, at + NOTICE, START).filter(|event| event.node == node);
    if own.clone().any(|event| event.stops_agent(node)) {
        return true;
    }
    if response.starts_with("200") {
        let mut faults = during(events, at, at, Duration::ZERO);
        let is_alone = during(events, at, at, START).all(|event| {
            event.node != task
                || !event.stops_agent(task)
                    && event.fault != Fault::NoGossip
                    && !event.hides(task)
                    && event.fault != Fault::Reload
        });
        let is_cut_off = |event: &Event| {
            event.node == node
                && node != task
                && (event.hides(node) || event.fault == Fault::NoTunnel)
        };
        let reloads = own.clone().any(|event| event.fault == Fault::Reload);
        return reloads
            || !is_alone
            || !faults.any(|event| {
                is_cut_off(event) && event.begun + 2 * NOTICE < at && at + seconds(1) < event.until
            });
    }
    // A dead node makes no other one unready, even if it had the only task.
    let faults = during(events, at, at + NOTICE, NOTICE);
    let is_cut_off = faults
        .clone()
        .any(|event| (0..NODES).any(|other| event.separates(node, other) && !event.hides(other)));
    response.starts_with("503") && (is_cut_off || unrouted(node, faults, events).next().is_some())
}

/// Returns the effects that a fault must have, and did not.
fn missed_effects(event: &Event, record: &Record, events: &[Event]) -> Vec<String> {
    let others = || during(events, event.from, event.until, NOTICE);
    let is_sound =
        |node: usize| others().all(|other| !other.stops_agent(node) && other.node != node);
    let first = record.attempts.partition_point(|attempt| attempt.began < event.begun + NOTICE);
    let (earlier, later) = record.attempts.split_at(first);
    let new = later.iter().take_while(|attempt| attempt.began < event.until);
    let new = new.filter(|attempt| {
        attempt.kind == Kind::Short && attempt.way.service != LONE && is_sound(attempt.way.entry)
    });
    let mut missed = Vec::new();
    if event.fault == Fault::Death {
        let outlived = earlier.iter().filter(|attempt| {
            let is_there = attempt
                .answer
                .is_some_and(|answer| answer.node == event.node && answer.at < event.from);
            let has_ended = attempt
                .failure
                .as_ref()
                .is_some_and(|(at, _)| *at < event.begun + seconds(30) + 2 * NOTICE);
            // An idle client may not know yet that an earlier fault has ended its connection.
            attempt.kind == Kind::Open
                && is_there
                && is_sound(attempt.way.entry)
                && !has_ended
                && !may_end(attempt, event.from, events)
        });
        missed.extend(outlived.map(|attempt| format!("not reset in time: {attempt}")));
        let is_slow = |attempt: &&Attempt| {
            attempt
                .answer
                .is_some_and(|answer| answer.at > attempt.began + Duration::from_millis(900))
        };
        let (slow, all) = (new.clone().filter(is_slow).count(), new.count());
        missed.extend(
            (slow * 20 > all).then(|| format!("{slow} of {all} new connections were slow")),
        );
    } else if (event.stops_agent(event.node) && event.fault != Fault::Leave
        || event.fault == Fault::NoGossip)
        && event.until > event.begun + 2 * NOTICE
        && others().all(|other| (0..NODES).all(|node| !other.separates(event.node, node)))
    {
        let mut new = new.filter_map(|attempt| attempt.answer).peekable();
        let is_out = new.peek().is_some() && new.all(|answer| answer.node != event.node);
        missed.extend(is_out.then(|| "its tasks got no new connections".to_owned()));
    }
    missed
}

/// Counts what was made and lost.
pub(crate) fn summary(record: &Record, events: &[Event]) -> String {
    let kinds = [
        (Kind::Short, "new connections"),
        (Kind::Open, "open connections"),
        (Kind::Datagram, "datagrams"),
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
        let (service, entry) = (SERVICES[self.way.service].0, self.way.entry + 1);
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
