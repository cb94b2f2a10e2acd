//! The state of a flow, derived from its entry at the client's node.

use crate::layout::{
    BRIEF_MS, CLIENT_RST, CLOSED, CONVERSATION_FACTOR, ESTABLISHED, Flow, REFUSED, SHORT_IF_BRIEF,
    TASK_CLOSED, TESTING, UNCHARGED,
};

/// A millisecond, in ns.
pub(super) const MS: u64 = 1_000_000;

/// The state of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    /// The flow goes on.
    Live,
    /// No data has passed for the frontend's idle timeout.
    Idle,
    /// The flow's backend is gone.
    Gone,
    /// Both ends know that the flow is over.
    Over,
}

impl Life {
    /// Returns the state of a flow. `current` is true if its backend still exists. `now` is the programs' clock in ns.
    pub(super) fn of(flow: &Flow, current: bool, now: u64) -> Self {
        if flow.state & (CLOSED | REFUSED | TESTING) != 0 || has_lost_its_client(flow, now) {
            Self::Over
        } else if !current {
            Self::Gone
        } else if is_idle(flow, now) {
            Self::Idle
        } else {
            Self::Live
        }
    }
}

/// The time in ms for which a task waits for an answer of its client. TCP gives up earlier (`tcp_retries2`, ip-sysctl).
const UNANSWERED_MS: u32 = 16 * 60_000;

/// The silence in ms after which a client counts as gone for its limit. A server may give up by itself without sending a packet.
const ABANDONED_MS: u32 = 30_000;

/// Returns true if the client has not answered the task's packets for so long that the task has given up.
pub(super) fn has_lost_its_client(flow: &Flow, now: u64) -> bool {
    is_unanswered_for(flow, UNANSWERED_MS, now)
}

fn is_unanswered_for(flow: &Flow, limit_ms: u32, now: u64) -> bool {
    let since = ((now / MS) as u32).wrapping_sub(flow.waits_ms);
    flow.waits_ms != 0 && since > limit_ms && since < u32::MAX / 2
}

/// Returns true if no data has passed for the flow's idle timeout.
pub(super) fn is_idle(flow: &Flow, now: u64) -> bool {
    let mut idle = u64::from(flow.idle_ms) * MS;
    if flow.state & SHORT_IF_BRIEF != 0 && flow.seen < flow.created + u64::from(BRIEF_MS) * MS {
        idle /= u64::from(CONVERSATION_FACTOR);
    }
    idle > 0 && now.saturating_sub(flow.seen) > idle
}

pub(super) const TCP: u8 = 6;
const SECOND: u64 = 1000 * MS;
/// A client that wants a connection repeats its SYN after 64 s at the latest (`tcp_syn_retries`, ip-sysctl).
const UNANSWERED: u64 = 120 * SECOND;
/// Most DNS clients use a new port for each query. In a nearly full table, such flows would leave no room for others.
const ASKED_ONCE: u64 = 3 * SECOND;
/// Users expect that an idle connection survives a weekend. Linux's connection tracking waits as long.
const SILENT: u64 = 5 * 24 * 3600 * SECOND;
/// The limit if the table is nearly full. Ends that send keepalives have done so by then (`tcp_keepalive_time`, 2
/// hours). Cilium never waits longer.
const UNCHECKED: u64 = 8000 * SECOND;

/// Returns true if a flow has been silent for so long that the plane forgets it. An end that vanished cannot say so.
/// Flows with an idle timeout end by that, unless they are connections that were never established.
pub(super) fn is_forgotten(flow: &Flow, protocol: u8, is_crowded: bool, now: u64) -> bool {
    let limit = if protocol == TCP && flow.state & ESTABLISHED == 0 {
        UNANSWERED
    } else if protocol != TCP && is_crowded && flow.packets_in <= 1 {
        ASKED_ONCE
    } else if flow.idle_ms > 0 {
        return false;
    } else if is_crowded {
        UNCHECKED
    } else {
        SILENT
    };
    now.saturating_sub(flow.seen) > limit
}

/// Returns true if a live connection counts against its client. One that an end has left may keep its entry for days.
pub(super) fn is_held_open(flow: &Flow, now: u64) -> bool {
    let is_left =
        flow.state & (CLIENT_RST | TASK_CLOSED) != 0 && now.saturating_sub(flow.seen) > 10 * SECOND;
    flow.state & (ESTABLISHED | UNCHARGED) == ESTABLISHED
        && !is_left
        && !is_unanswered_for(flow, ABANDONED_MS, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_and_forged_connections_do_not_count_against_a_client() {
        let counts = |state, now| {
            is_held_open(&Flow { state: ESTABLISHED | state, ..Flow::default() }, now * SECOND)
        };
        assert!(counts(0, 3600) && counts(CLIENT_RST, 1));
        assert!(!counts(CLIENT_RST, 11) && !counts(TASK_CLOSED, 11) && !counts(UNCHARGED, 0));
        // The task repeats its data, so the flow is never silent.
        let repeating =
            |now| Flow { state: ESTABLISHED, waits_ms: 1000, seen: now, ..Flow::default() };
        let counts = [20, 40].map(|now| is_held_open(&repeating(now * SECOND), now * SECOND));
        assert_eq!(counts, [true, false]);
    }

    #[test]
    fn silent_flows_are_forgotten_in_time() {
        let hour = 3600 * SECOND;
        let is_forgotten = |state, protocol, is_crowded, silent| {
            let flow = Flow { state, seen: hour, ..Flow::default() };
            is_forgotten(&flow, protocol, is_crowded, hour + silent)
        };
        let weekend = 66 * hour;
        assert!(!is_forgotten(ESTABLISHED, TCP, false, weekend));
        assert!(is_forgotten(ESTABLISHED, TCP, false, 2 * weekend));
        assert!(!is_forgotten(ESTABLISHED, TCP, true, 2 * hour));
        assert!(is_forgotten(ESTABLISHED, TCP, true, 3 * hour));
        assert!(!is_forgotten(0, TCP, false, 64 * SECOND));
        assert!(is_forgotten(0, TCP, false, hour));
        assert!(!is_forgotten(0, 17, false, hour), "no datagram has to be answered");
        assert!(is_forgotten(ESTABLISHED, 17, true, 4 * SECOND), "a query that was answered");
        let with_timeout = Flow { state: ESTABLISHED, idle_ms: u32::MAX, ..Flow::default() };
        assert!(!super::is_forgotten(&with_timeout, TCP, true, 3 * hour));
    }

    #[test]
    fn a_flow_lives_until_its_ends_or_time_or_its_backend_end_it() {
        let now = 1000 * MS;
        let flow =
            |state, seen_ms| Flow { state, seen: seen_ms * MS, idle_ms: 100, ..Flow::default() };
        assert_eq!(Life::of(&flow(0, 990), true, now), Life::Live);
        assert_eq!(Life::of(&flow(0, 990), false, now), Life::Gone);
        assert_eq!(Life::of(&flow(0, 800), true, now), Life::Idle);
        for state in [CLOSED, REFUSED] {
            assert_eq!(Life::of(&flow(state, 990), true, now), Life::Over);
            assert_eq!(Life::of(&flow(state, 990), false, now), Life::Over);
        }
        let hour = 3_600_000 * MS;
        let asked = Flow { waits_ms: 1000, ..flow(0, 3_590_000) };
        assert_eq!(Life::of(&asked, true, now + MS), Life::Live);
        assert_eq!(Life::of(&Flow { idle_ms: 0, ..asked }, true, hour), Life::Over);
        let for_ever = Flow { idle_ms: 0, ..flow(0, 0) };
        assert_eq!(Life::of(&for_ever, true, now), Life::Live);
    }
}
