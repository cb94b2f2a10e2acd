//! Decides when a trial of encryption ends. It goes on while the nodes make progress. It does no I/O.

use std::time::Duration;

use portolan_api::Obstacles;

use crate::trial::Outcome;

/// The longest wait without progress for a node that prepares. A busy machine takes long to load a kernel module and
/// programs.
pub(super) const PREPARATION_TIMEOUT: Duration = Duration::from_mins(3);
/// The same for packets, once all nodes are prepared. A first handshake may fail, the kernel repeats it after 5 s, and a
/// node may try two endpoints.
const PACKET_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait for the nodes that still prepare, once one has found that it cannot encrypt. They may have the same cause.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(20);
/// The rounds without progress after which packets count as lost. Each sends them once, and slow nodes take long for one.
const ROUNDS: u32 = 15;
/// The longest trial. The commands wait longer.
const TRIAL_TIMEOUT: Duration = Duration::from_mins(10);

/// The course of a trial.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The best round: its number of preparing nodes, and of problems.
    best: Option<(usize, usize)>,
    /// The end of that round, since the trial's beginning.
    best_at: Duration,
    rounds_since: u32,
}

impl Progress {
    /// Takes the outcomes of a round by the names of their nodes, and the time since the trial's beginning. Returns
    /// the obstacles if the trial is over: none if it has passed. `is_hurried` gives slow nodes no more time.
    pub(super) fn judge(
        &mut self,
        outcomes: &[(String, Outcome)],
        now: Duration,
        is_hurried: bool,
    ) -> Option<Obstacles> {
        let all = || outcomes.iter().map(|(_, outcome)| outcome);
        let is_final = all().any(|outcome| outcome.is_final);
        let preparing = all().filter(|outcome| outcome.is_preparing).count();
        let state = (preparing, all().map(|outcome| outcome.problems.len()).sum());
        self.rounds_since += 1;
        if self.best.is_none_or(|best| state < best) {
            *self = Self { best: Some(state), best_at: now, rounds_since: 0 };
        }
        let stalled = now.saturating_sub(self.best_at);
        let are_lost = preparing == 0 && stalled >= PACKET_TIMEOUT && self.rounds_since >= ROUNDS;
        let limit = if is_hurried { PACKET_TIMEOUT } else { TRIAL_TIMEOUT };
        let is_hopeless = is_final && (preparing == 0 || stalled >= VERDICT_TIMEOUT);
        if !(state.1 == 0
            || is_hopeless
            || are_lost
            || stalled >= PREPARATION_TIMEOUT
            || now >= limit)
        {
            return None;
        }
        // The other nodes only miss the ones that do not take part.
        let are_all_taking_part = !is_final && preparing == 0;
        let causes = outcomes
            .iter()
            .filter(|(_, outcome)| outcome.is_final || outcome.is_preparing || are_all_taking_part);
        let lines = causes.clone().flat_map(|(name, outcome)| {
            outcome.problems.iter().map(move |problem| format!("node {name}: {problem}"))
        });
        let are_lasting = is_final || causes.clone().any(|(_, outcome)| outcome.is_closed);
        Some(Obstacles { lines: lines.collect(), are_lasting })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(nodes: usize) -> Outcome {
        Outcome { problems: vec!["no packet".to_owned(); nodes], ..Outcome::default() }
    }

    fn slow() -> Outcome {
        Outcome::preparing("not ready".to_owned())
    }

    fn unable() -> Outcome {
        Outcome { problems: vec!["no WireGuard".to_owned()], is_final: true, ..Outcome::default() }
    }

    /// Runs a trial of n1 and n2 whose rounds take `step` seconds. Returns its length in seconds, and its obstacles.
    fn run(step: usize, is_hurried: bool, at: impl Fn(u64) -> [Outcome; 2]) -> (u64, Obstacles) {
        let mut progress = Progress::default();
        let end = (0..3600).step_by(step).find_map(|second| {
            let outcomes: Vec<_> =
                ["n1", "n2"].map(str::to_owned).into_iter().zip(at(second)).collect();
            Some((second, progress.judge(&outcomes, Duration::from_secs(second), is_hurried)?))
        });
        end.unwrap()
    }

    #[test]
    fn a_slow_node_is_awaited_and_its_packets_then_get_their_full_time() {
        let end = run(1, false, |second| match second {
            ..170 => [missing(1), slow()],
            170..185 => [missing(1), missing(1)],
            _ => [missing(0), missing(0)],
        });
        assert_eq!(end, (185, Obstacles::default()));
    }

    #[test]
    fn a_node_that_never_gets_ready_is_the_only_one_named() {
        let only = Obstacles { lines: vec!["node n2: not ready".to_owned()], are_lasting: false };
        assert_eq!(run(1, false, |_| [missing(1), slow()]), (180, only.clone()));
        assert_eq!(run(1, true, |_| [missing(1), slow()]), (20, only));
    }

    #[test]
    fn a_trial_goes_on_while_more_packets_arrive_but_not_for_ever() {
        let fewer = |nodes: u64| {
            move |second| [missing(nodes.saturating_sub(second / 15) as usize), missing(0)]
        };
        assert_eq!(run(1, false, fewer(6)), (90, Obstacles::default()));
        assert_eq!(run(1, false, fewer(100)).0, 600);
        assert_eq!(run(1, false, |second| [missing(1 + second as usize % 2), missing(0)]).0, 20);
    }

    #[test]
    fn slow_rounds_get_more_time() {
        assert_eq!(run(8, false, |_| [missing(1), missing(1)]).0, 120);
    }

    #[test]
    fn only_a_known_cause_is_lasting() {
        let (after, unknown) = run(1, false, |_| [missing(1), missing(1)]);
        assert_eq!((after, unknown.lines.len(), unknown.are_lasting), (20, 2, false));
        let (after, closed) =
            run(1, false, |_| [missing(1), Outcome { is_closed: true, ..missing(1) }]);
        assert_eq!((after, closed.are_lasting), (20, true));
    }

    #[test]
    fn all_nodes_that_cannot_encrypt_are_named_although_one_finds_out_later() {
        let end = run(1, false, |second| [if second < 3 { slow() } else { unable() }, unable()]);
        let lines = ["node n1: no WireGuard", "node n2: no WireGuard"].map(str::to_owned).into();
        assert_eq!(end, (3, Obstacles { lines, are_lasting: true }));
    }

    #[test]
    fn a_node_that_only_misses_an_unable_one_is_neither_awaited_nor_named() {
        let lines = vec!["node n2: no WireGuard".to_owned()];
        let end = run(1, false, |_| [missing(1), unable()]);
        assert_eq!(end, (0, Obstacles { lines, are_lasting: true }));
    }

    #[test]
    fn a_node_that_does_not_find_out_is_named_beside_an_unable_one() {
        let lines = ["node n1: not ready", "node n2: no WireGuard"].map(str::to_owned).into();
        let end = run(1, false, |_| [slow(), unable()]);
        assert_eq!(end, (20, Obstacles { lines, are_lasting: true }));
    }
}
