//! The sizes of maps that allocate memory at the start. They are small on small machines.

/// Returns the size of a map on this machine, where `size` is its size with 16 GiB of memory or more. With 1 GiB or
/// less it is a sixteenth.
pub(crate) fn scaled(size: u32) -> u32 {
    scaled_to(size, rustix::system::sysinfo().totalram)
}

fn scaled_to(size: u32, memory: u64) -> u32 {
    let sixteenths = u32::try_from(memory.div_ceil(1 << 30)).unwrap_or(u32::MAX);
    size / 16 * sixteenths.clamp(1, 16)
}

/// Returns the size of a map that remembers what processes dialled. One entry for each socket in use is enough. The
/// table of clients has the same size.
pub(crate) fn of_sockets() -> u32 {
    scaled(65_536).min(16_384)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_machines_have_small_maps() {
        let gib = 1 << 30;
        assert_eq!(scaled_to(65_536, gib / 2), 4096);
        assert_eq!(scaled_to(65_536, 4 * gib - 5), 16_384);
        assert_eq!(scaled_to(65_536, 64 * gib), 65_536);
    }
}
