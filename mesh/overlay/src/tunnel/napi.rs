//! The way in which the kernel polls the WireGuard link for received packets (NAPI).

use std::{fs, io};

use crate::names::TUNNEL;

/// The first version of Linux in which a WireGuard link is safe with threaded NAPI.
const FIRST_SAFE_KERNEL: [u32; 2] = [6, 16];

/// Returns true if the link has threaded NAPI on a kernel that may then stop receiving from a peer for good. Some stable
/// kernels turn it on by default.
///
/// # Errors
/// Fails if `/sys` or `/proc` cannot be read.
pub fn tunnel_may_stall() -> io::Result<bool> {
    let threaded = match fs::read_to_string(format!("/sys/class/net/{TUNNEL}/threaded")) {
        // There is no tunnel, or the kernel is older than threaded NAPI.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        threaded => threaded?,
    };
    Ok(threaded.trim() != "0" && is_affected(&fs::read_to_string("/proc/sys/kernel/osrelease")?))
}

fn is_affected(release: &str) -> bool {
    let numbers = release.split(|it: char| !it.is_ascii_digit());
    numbers.map_while(|it| it.parse::<u32>().ok()).lt(FIRST_SAFE_KERNEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_before_6_16_and_unknown_ones_are_affected() {
        for release in ["5.15.0-170-generic", "6.8.0-117-generic", "6.12.57+deb13-amd64", ""] {
            assert!(is_affected(release), "{release}");
        }
        for release in ["6.16-rc1", "6.16.0\n", "7.0.3+deb13-amd64"] {
            assert!(!is_affected(release), "{release}");
        }
    }
}
