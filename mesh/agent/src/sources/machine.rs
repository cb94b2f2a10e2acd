//! Reads the identity of the machine.

use std::path::Path;

use portolan_node::origin::{Origin, hash_of};

/// Files that exist only in containers of Docker and Podman, where the machine-id comes from the image.
const CONTAINER_MARKS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];
/// The file of machine-id(5). Clones share the ID if nobody resets it.
const MACHINE_ID: &str = "/etc/machine-id";
/// The files with the firmware's identity of a machine or virtual machine. Containers on one
/// machine share it.
const FIRMWARE: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/proc/device-tree/serial-number"];

/// Returns the machine on which this process runs.
pub(crate) fn origin() -> Origin {
    let in_container = CONTAINER_MARKS.iter().any(|mark| Path::new(mark).exists());
    Origin {
        machine_id: read(MACHINE_ID).filter(|_| !in_container),
        firmware: FIRMWARE.iter().find_map(|file| read(file)),
    }
}

/// Returns a number that the kernel draws at each boot.
pub(crate) fn boot() -> Option<u32> {
    u32::from_str_radix(read("/proc/sys/kernel/random/boot_id")?.get(..8)?, 16).ok()
}

/// Returns the hash of an ID of the machine. machine-id(5) asks programs not to store the ID
/// itself.
fn read(file: &str) -> Option<String> {
    let text = std::fs::read_to_string(file).ok()?;
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\0');
    // Images have an empty file or this word (machine-id(5)).
    (!text.is_empty() && text != "uninitialized").then(|| hash_of(&format!("portolan {text}")))
}
