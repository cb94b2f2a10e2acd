//! Compares two paths in turns, so that changes of the machine's speed cancel out.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::load::{Load, Measure, Target};

/// The length of one turn. Most turns are free of other work, and the median ignores the rest.
const TURN: Duration = Duration::from_millis(10);
/// The number of rounds. Each has new connections.
const ROUNDS: usize = 3;
/// The number of rounds if the first ones scatter.
const MORE_ROUNDS: usize = 11;
/// A spread above this gets more rounds, and is shown if it stays.
pub(crate) const NOTABLE_SPREAD: f64 = 0.1;
/// The number of steps before the first turn, which open the congestion window.
const WARM_UP: usize = 8;

/// The effort of a comparison.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pairs {
    /// The number of turns of each path in a round. Connections get three times as many.
    pub turns: u32,
    /// The number of loads on each path. A transfer has one connection, so round robin needs one load for each task.
    pub loads: usize,
}

/// The rate of a path, divided by that of another one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Ratio {
    /// The median of the rounds.
    pub value: f64,
    /// The largest distance of a round from it, as a share of it. The lowest and the highest quarter of the rounds do not count.
    pub spread: f64,
}

impl Pairs {
    /// Returns the ratio for each measure.
    pub(crate) fn compare(
        self,
        measures: &[Measure],
        path: Target<'_>,
        reference: Target<'_>,
    ) -> Result<Vec<Ratio>> {
        measures.iter().map(|it| self.compare_unlike((*it, path), (*it, reference))).collect()
    }

    /// Returns the ratio of two paths that have their own measures.
    pub(crate) fn compare_unlike(
        self,
        path: (Measure, Target<'_>),
        reference: (Measure, Target<'_>),
    ) -> Result<Ratio> {
        Ratio::measure(|| self.round(path, reference)).context(path.0.name())
    }

    fn round(
        self,
        (measure, path): (Measure, Target<'_>),
        (of_reference, reference): (Measure, Target<'_>),
    ) -> Result<f64> {
        let open = |measure, target: Target<'_>| {
            target.client.enter(|| {
                let loads = (0..self.loads).map(|_| Load::open(measure, target.address));
                let mut loads = loads.collect::<Result<Vec<_>>>()?;
                (0..WARM_UP).try_for_each(|_| step(&mut loads))?;
                Ok(loads)
            })
        };
        let (mut own, mut other) = (open(measure, path)?, open(of_reference, reference)?);
        // The rate of connections scatters most.
        let turns =
            if matches!(measure, Measure::Connections) { 3 * self.turns } else { self.turns };
        let ratios = (0..turns).map(|_| {
            Ok(path.client.enter(|| rate(&mut own))?
                / reference.client.enter(|| rate(&mut other))?)
        });
        Ok(median(&mut ratios.collect::<Result<Vec<_>>>()?))
    }
}

/// Returns the steps per second in one turn.
fn rate(loads: &mut [Load]) -> Result<f64> {
    // The first step fills the caches, which the other path has used.
    step(loads)?;
    let (begin, mut steps) = (Instant::now(), 0);
    while begin.elapsed() < TURN {
        step(loads)?;
        steps += 1;
    }
    Ok(f64::from(steps) / begin.elapsed().as_secs_f64())
}

fn step(loads: &mut [Load]) -> Result<()> {
    loads.iter_mut().try_for_each(Load::step)
}

impl Ratio {
    /// Runs a few rounds, and more if their results scatter.
    fn measure(mut round: impl FnMut() -> Result<f64>) -> Result<Self> {
        let mut rounds = (0..ROUNDS).map(|_| round()).collect::<Result<Vec<f64>>>()?;
        if Self::of(rounds.clone()).spread > NOTABLE_SPREAD {
            for _ in ROUNDS..MORE_ROUNDS {
                rounds.push(round()?);
            }
        }
        Ok(Self::of(rounds))
    }

    pub(crate) fn of(mut rounds: Vec<f64>) -> Self {
        // This also sorts the rounds.
        let value = median(&mut rounds);
        let quarter = rounds.len() / 4;
        let middle = rounds.iter().take(rounds.len() - quarter).skip(quarter);
        let spread = middle.map(|round| (round / value - 1.0).abs()).fold(0.0, f64::max);
        Self { value, spread }
    }

    /// Returns the ratio to another path that was compared with the same reference.
    pub(crate) fn over(self, other: Self) -> Self {
        Self { value: self.value / other.value, spread: self.spread + other.spread }
    }
}

pub(crate) fn median(numbers: &mut [f64]) -> f64 {
    numbers.sort_unstable_by(f64::total_cmp);
    let at = |index: usize| numbers.get(index).copied().unwrap_or(f64::NAN);
    at(numbers.len().saturating_sub(1) / 2).midpoint(at(numbers.len() / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_the_median_and_shows_the_farthest_round() {
        assert_eq!(Ratio::of(vec![2.25, 1.0, 2.0]), Ratio { value: 2.0, spread: 0.5 });
        assert_eq!(Ratio::of(vec![5.0, 3.0]), Ratio { value: 4.0, spread: 0.25 });
    }

    #[test]
    fn one_stray_round_costs_more_rounds_and_then_does_not_count() {
        let mut steady = [2.0, 2.0, 2.0].into_iter();
        let ratio = Ratio::measure(|| steady.next().context("a fourth round")).unwrap();
        assert_eq!(ratio, Ratio { value: 2.0, spread: 0.0 });

        let mut stray = [1.0].into_iter().chain([2.0; MORE_ROUNDS - 1]);
        let ratio = Ratio::measure(|| stray.next().context("too many rounds")).unwrap();
        assert_eq!((ratio, stray.next()), (Ratio { value: 2.0, spread: 0.0 }, None));
    }
}
