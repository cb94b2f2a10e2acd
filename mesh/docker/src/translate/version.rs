//! Versions of declarations. Between two versions there is room for what agents add (VIPs,
//! removals). All versions are greater than a clock in milliseconds. An agent takes the maximum of
//! the clock and the next number, so it always gets the next number. A removal therefore never has
//! a greater version than later changes in Docker.

/// The number of low bits that agents may use.
const ROOM: u32 = 20;
/// The base of the versions of Swarm objects. It is greater than any time. Otherwise Swarm objects
/// would always be older than objects whose version is a time.
const SWARM: u64 = portolan_model::Service::FIRST_OF_SWARM;

/// Returns the version of a Swarm object. `index` counts the changes of all objects in the Swarm.
pub(super) fn of_swarm(index: u64) -> u64 {
    SWARM + (index.min((1 << (62 - ROOM)) - 1) << ROOM)
}

/// Returns true if a version belongs to a Swarm object, including versions that an agent derived
/// from it. Only the Swarm assigns the addresses of such an object.
pub fn is_of_swarm(version: u64) -> bool {
    version >= SWARM
}

/// Returns true if two versions describe the same state of an object, and only differ in what
/// agents added.
pub fn is_same_state(one: u64, other: u64) -> bool {
    one >> ROOM == other >> ROOM
}

/// Returns the version of the next state.
pub const fn next_state(version: u64) -> u64 {
    ((version >> ROOM) + 1) << ROOM
}

/// Returns the version of an object of a single engine, from its start time in Unix milliseconds.
pub(super) fn of_time(ms: u64) -> u64 {
    ms.min((1 << (62 - ROOM)) - 1) << ROOM
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_keep_their_order_and_stay_above_every_clock() {
        let now_ms = 1_800_000_000_000_u64;
        for of in [of_swarm, of_time] {
            assert!(of(59) + 1000 < of(60));
            assert!(of(u64::MAX) >= of(u64::MAX - 1));
            assert!(i64::try_from(of(u64::MAX)).is_ok(), "no one takes it for negative");
        }
        assert!(of_swarm(1) > now_ms && of_time(now_ms) > now_ms * 1000);
        // This is true until the year 2109.
        assert!(of_time(4_398_000_000_000) < of_swarm(1));
    }
}
