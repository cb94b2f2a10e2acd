//! Weighted round robin, as a list that a program walks through.

use portolan_plane::balancing::gcd;

/// Returns one round. Every item has as many turns as its weight says, and its turns are far apart. Weights that add up to
/// more than `size` shrink, but each item keeps a turn.
pub(crate) fn round<T: Copy + Ord>(weighted: &[(u16, T)], size: u32) -> Vec<T> {
    let divisor = weighted.iter().map(|(weight, _)| *weight).fold(0, gcd).max(1);
    let total: u32 = weighted.iter().map(|(weight, _)| u32::from(weight / divisor)).sum();
    let shrink = total.div_ceil(size).max(1);
    let mut turns: Vec<(u32, T)> = Vec::new();
    for (weight, item) in weighted {
        let weight = (u32::from(weight / divisor) / shrink).max(1);
        // Each turn is in the middle of its share of the round, in units that no weight divides.
        turns.extend(
            (0..weight).map(|turn| ((2 * turn + 1) * (u32::MAX / (2 * weight + 1)) / 2, *item)),
        );
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, item)| item).collect()
}
