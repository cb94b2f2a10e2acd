//! The machine to which a state directory belongs.

use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Files that exist only in containers of Docker and Podman, where the machine-id comes from the image.
const CONTAINER_MARKS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];
/// The file of machine-id(5). Clones share the ID if nobody resets it.
const MACHINE_ID: &str = "/etc/machine-id";
/// The files with the firmware's identity of a machine or virtual machine. Containers on one
/// machine share it.
const FIRMWARE: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/proc/device-tree/serial-number"];

/// The hashed IDs that distinguish machines. `None` means unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    machine_id: Option<String>,
    firmware: Option<String>,
}

impl Origin {
    /// Returns the machine on which this process runs.
    pub(crate) fn here() -> Self {
        let in_container = CONTAINER_MARKS.iter().any(|mark| Path::new(mark).exists());
        Self {
            machine_id: read(MACHINE_ID).filter(|_| !in_container),
            firmware: FIRMWARE.iter().find_map(|file| read(file)),
        }
    }

    /// Returns true if the machines differ in an ID that is known for both.
    pub(crate) fn is_another(&self, other: &Self) -> bool {
        let differ = |a: &Option<String>, b: &Option<String>| a.is_some() && b.is_some() && a != b;
        differ(&self.machine_id, &other.machine_id) || differ(&self.firmware, &other.firmware)
    }
}

/// Returns the hash of an ID of the machine. machine-id(5) asks programs not to store the ID
/// itself.
fn read(file: &str) -> Option<String> {
    let text = std::fs::read_to_string(file).ok()?;
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\0');
    // Images have an empty file or this word (machine-id(5)).
    (!text.is_empty() && text != "uninitialized").then(|| hash_of(&format!("portolan {text}")))
}

/// Returns the SHA-256 of a text in hexadecimal digits.
pub(crate) fn hash_of(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(machine_id: Option<&str>, firmware: Option<&str>) -> Origin {
        Origin { machine_id: machine_id.map(str::to_owned), firmware: firmware.map(str::to_owned) }
    }

    #[test]
    fn a_clone_is_told_by_any_difference_and_not_by_what_is_unknown() {
        let here = origin(Some("a"), Some("x"));
        assert!(!here.is_another(&Origin::default()), "of an earlier version");
        assert!(!here.is_another(&here));
        assert!(!here.is_another(&origin(None, Some("x"))), "in a container");
        assert!(here.is_another(&origin(Some("a"), Some("y"))), "cloned with its machine-id");
        assert!(here.is_another(&origin(Some("b"), Some("x"))), "a container of a system");
    }
}
