//! What became of a call during a change, and when that is worse than with the engine alone.

use std::{collections::BTreeSet, fmt};

/// One second of requests. Two starts of a container differ by that much on a busy machine.
const SPREAD: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The servers that answered.
    reached: BTreeSet<String>,
    lost: usize,
    sent: usize,
}

/// How many requests a change may lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tolerance {
    NoLoss,
    /// None if the engine loses none. Otherwise twice as many, plus [`SPREAD`].
    AsEngine,
}

/// How an outcome is worse than the engine's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    WrongServer(String),
    /// A request was lost, and none may be.
    Loss,
    /// The engine loses requests too, but far fewer. A busy machine can cause this once.
    LongerOutage,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongServer(name) => write!(f, "reaches {name}"),
            Self::Loss => f.write_str("loses requests"),
            Self::LongerOutage => f.write_str("has a longer outage"),
        }
    }
}

impl Outcome {
    pub(super) fn new(replies: &[Option<String>]) -> Self {
        Self {
            reached: replies.iter().flatten().cloned().collect(),
            lost: replies.iter().filter(|reply| reply.is_none()).count(),
            sent: replies.len(),
        }
    }

    /// Describes how this outcome is worse than the engine's. Where the engine has no port, the label's `owner` may answer.
    pub(super) fn worse_than(
        &self,
        engine: &Self,
        owner: &str,
        tolerance: Tolerance,
    ) -> Option<Finding> {
        let is_stranger = |name: &&String| *name != owner && !engine.reached.contains(*name);
        if let Some(stranger) = self.reached.iter().find(is_stranger) {
            return Some(Finding::WrongServer(stranger.clone()));
        }

        match tolerance {
            Tolerance::AsEngine if engine.reached.is_empty() => None,
            Tolerance::AsEngine if engine.lost > 0 => {
                (self.lost > 2 * engine.lost + SPREAD).then_some(Finding::LongerOutage)
            }
            Tolerance::AsEngine | Tolerance::NoLoss => (self.lost > 0).then_some(Finding::Loss),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reached: Vec<&str> = self.reached.iter().map(String::as_str).collect();
        write!(f, "lost {} of {}, reached [{}]", self.lost, self.sent, reached.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(reached: &[&str], lost: usize) -> Outcome {
        Outcome { reached: reached.iter().map(ToString::to_string).collect(), lost, sent: 100 }
    }

    #[test]
    fn only_the_owner_may_answer() {
        let worse = |reached, engine| {
            outcome(reached, 0).worse_than(&outcome(engine, 0), "prod", Tolerance::AsEngine)
        };
        let wrong = Some(Finding::WrongServer("staging".to_owned()));
        assert_eq!(worse(&["prod", "staging"], &["prod"]), wrong);
        assert_eq!(worse(&["staging"], &[]), wrong);
        assert_eq!(worse(&["prod"], &[]), None);
    }

    #[test]
    fn losses_are_measured_against_the_engines() {
        let is_worse = |lost, engine, tolerance| {
            let engine = outcome(&["prod"], engine);
            outcome(&["prod"], lost).worse_than(&engine, "prod", tolerance).is_some()
        };
        assert!(is_worse(1, 0, Tolerance::AsEngine));
        assert!(!is_worse(36, 13, Tolerance::AsEngine));
        assert!(is_worse(60, 14, Tolerance::AsEngine));
        assert!(is_worse(1, 14, Tolerance::NoLoss));
    }
}
