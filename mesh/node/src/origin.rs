//! The machine to which a state directory belongs.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The hashed IDs that distinguish machines. `None` means unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The hash of the ID that the operating system has.
    pub machine_id: Option<String>,
    /// The hash of the ID that the firmware has.
    pub firmware: Option<String>,
}

impl Origin {
    /// Returns true if the machines differ in an ID that is known for both.
    pub fn is_another(&self, other: &Self) -> bool {
        let differ = |a: &Option<String>, b: &Option<String>| a.is_some() && b.is_some() && a != b;
        differ(&self.machine_id, &other.machine_id) || differ(&self.firmware, &other.firmware)
    }
}

/// Returns the SHA-256 of a text in hexadecimal digits.
pub fn hash_of(text: &str) -> String {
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
