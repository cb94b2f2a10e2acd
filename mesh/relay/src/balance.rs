//! Weighted round robin.

use portolan_plane::balancing::gcd;

/// The length of a schedule from which on weights are rounded. Each backend then still has at least one turn.
const LONGEST: u64 = 4096;

/// Returns the order of turns for a smooth weighted round robin, as nginx defines it. Each backend has its share
/// of the turns, so choosing a backend only needs a counter.
pub(crate) fn schedule(weights: &[u16]) -> Vec<usize> {
    let weights = reduced(weights);
    let total: u64 = weights.iter().sum();
    let mut credit: Vec<i64> = vec![0; weights.len()];
    (0..total)
        .filter_map(|_| {
            for (credit, weight) in credit.iter_mut().zip(&weights) {
                *credit += weight.cast_signed();
            }
            let (at, best) =
                credit.iter_mut().enumerate().rev().max_by_key(|(_, credit)| **credit)?;
            *best -= total.cast_signed();
            Some(at)
        })
        .collect()
}

fn reduced(weights: &[u16]) -> Vec<u64> {
    let divisor = u64::from(weights.iter().copied().fold(0, gcd)).max(1);
    let total: u64 = weights.iter().map(|w| u64::from(*w)).sum::<u64>() / divisor;
    let longest = LONGEST.max(weights.len() as u64);
    weights
        .iter()
        .map(|weight| u64::from(*weight) / divisor)
        .map(|weight| match weight {
            0 => 0,
            _ if total > longest => (weight * longest / total).max(1),
            _ => weight,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(weights: &[u16]) -> Vec<usize> {
        let schedule = schedule(weights);
        (0..weights.len())
            .map(|member| schedule.iter().filter(|turn| **turn == member).count())
            .collect()
    }

    #[test]
    fn equal_weights_take_plain_turns() {
        assert_eq!(schedule(&[1, 1, 1]), [0, 1, 2]);
        assert_eq!(schedule(&[700, 700, 700]), [0, 1, 2]);
        assert_eq!(schedule(&[]), [0; 0]);
    }

    #[test]
    fn shares_are_exact_and_spread_out() {
        assert_eq!(schedule(&[5, 1, 1]), [0, 0, 1, 0, 2, 0, 0]);
        assert_eq!(shares(&[300, 200, 100]), [3, 2, 1]);
    }

    #[test]
    fn a_weight_of_zero_gets_no_turns() {
        assert_eq!(schedule(&[1, 0, 1]), [0, 2]);
        assert_eq!(schedule(&[0, 0]), [0; 0]);
    }

    #[test]
    fn odd_weights_are_rounded_to_a_schedule_that_fits() {
        let shares = shares(&[65_535, 65_534, 1]);
        assert!(shares.iter().sum::<usize>() <= 4096 + 3);
        assert_eq!(shares[2], 1, "the smallest keeps a turn");
        assert!(shares[0].abs_diff(shares[1]) <= 1);
    }
}
