//! The promises of `docs/limits.md` under the faults of the chaos test.

use std::time::Duration;

use crate::{
    check::{NOTICE, Promises, START, during, seconds},
    schedule::{Event, Fault},
    topology::{FAST_NODES, NODES, SERVICES},
    traffic::{Attempt, Kind, Record},
};

pub(crate) const PROMISES: Promises = Promises { may_end, may_fail, is_right, missed_effects };

/// The service whose only task decides whether a node is ready.
const LONE: usize = 2;
/// The time from a start or a reload until the new agent knows the cluster, on a busy machine.
const CATCH_UP: Duration = seconds(3);

/// Returns the nodes that may have no route to or from a node: one of the two has left and returned while the `nft` of the
/// other hung, and route changes wait for that.
fn unrouted<'a>(
    node: usize,
    faults: impl Iterator<Item = &'a Event>,
    events: &'a [Event],
) -> impl Iterator<Item = usize> {
    let hangs = faults.filter(|event| event.fault == Fault::HangingNft);
    let pairs = hangs.flat_map(|hang| {
        let near = during(events, hang.from, hang.until, NOTICE);
        near.filter(|event| event.fault == Fault::Leave).map(|leave| (hang.node, leave.node))
    });
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).filter_map(move |(a, b)| (a == node).then_some(b))
}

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

/// Returns true if a client's node may not know yet that a task of the fast path is gone, because it had no agent during
/// the drain (docs/limits.md#a-node-without-an-agent).
fn has_missed_drain(attempt: &Attempt, absence: &Event, events: &[Event]) -> bool {
    let entry = attempt.way.entry;
    let back = match absence.fault {
        Fault::Reload if absence.node == entry => absence.begun + CATCH_UP,
        Fault::Pause | Fault::Starve if absence.node == entry => absence.until + seconds(1),
        _ if absence.ends_agent(entry) => absence.until + CATCH_UP,
        _ => return false,
    };
    let is_missed = |task: &Event| {
        task.fault == Fault::ExtraTask && task.node < FAST_NODES && task.until <= attempt.began
    };
    // A starved agent also learns of later tasks.
    let last_news = if absence.fault == Fault::Starve { absence.until } else { absence.begun };
    attempt.way.service != LONE
        && attempt.began <= back
        && during(events, absence.begun, last_news, seconds(1)).any(is_missed)
}

/// Returns true if a client's node may not know yet that a task is gone, because gossip was blocked on one of their nodes
/// during the drain (docs/limits.md#an-unreachable-node).
fn has_not_heard_of_drain(attempt: &Attempt, block: &Event, events: &[Event]) -> bool {
    let is_missed = |task: &Event| {
        task.fault == Fault::ExtraTask
            && task.until <= attempt.began
            && task.node != attempt.way.entry
            && [attempt.way.entry, task.node].contains(&block.node)
    };
    block.fault == Fault::NoGossip
        && attempt.way.service != LONE
        && during(events, block.begun, block.until, seconds(1)).any(is_missed)
}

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
    // A new agent can only notice a silent node once it knows the cluster.
    let is_stale = faults.clone().any(|event| event.stops_agent(way.entry))
        || during(events, attempt.began, at, CATCH_UP + NOTICE).any(|it| it.ends_agent(way.entry));
    // A new agent that hears no gossip waits for it some seconds, and is not ready meanwhile.
    let is_new = during(events, attempt.began, at, 2 * NOTICE).any(|it| it.ends_agent(way.entry));
    let allows = |event: &Event| {
        let separates = (0..NODES).any(|task| event.separates(way.entry, task));
        let late = if cannot_retry { NOTICE } else { Duration::from_millis(100) };
        !way.is_local && event.hides(way.entry)
            || attempt.kind != Kind::Datagram && event.sabotages(way)
            || event.stops_agent(way.entry) && (!is_fast || event.fault == Fault::Leave)
            || way.is_local && is_fast && has_missed_drain(attempt, event, events)
            || cannot_retry && has_not_heard_of_drain(attempt, event, events)
            || is_new && !is_fast && event.fault == Fault::NoGossip && event.node == way.entry
            || separates && (attempt.began <= event.begun + late || cannot_retry && is_stale)
            || attempt.kind == Kind::Datagram
                && matches!(event.fault, Fault::ExtraTask | Fault::Leave)
                && attempt.began + seconds(1)
                    >= if event.fault == Fault::Leave { event.from } else { event.until }
    };
    tasks.iter().all(is_separated) || faults.clone().any(allows)
}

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
