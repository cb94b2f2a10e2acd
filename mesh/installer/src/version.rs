//! The versions from which a Swarm can be upgraded.

use portolan_api::NodeRow;

/// The oldest version with which this one works in one cluster.
const OLDEST_SUPPORTED: [u64; 2] = [0, 3];

/// Returns the numbers with which a version begins.
pub(super) fn numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-']).map_while(|number| number.parse().ok()).collect()
}

/// Returns true if a version is known, and older than the oldest supported one.
pub(super) fn is_unsupported(version: &str) -> bool {
    let numbers = numbers(version);
    !numbers.is_empty() && numbers.as_slice() < OLDEST_SUPPORTED.as_slice()
}

/// Returns the refusal of an upgrade if an agent lists running members of an unsupported version.
pub(super) fn obstacle(members: &[NodeRow]) -> Option<String> {
    let mut running = members.iter().filter(|row| ["alive", "suspect"].contains(&&*row.membership));
    let old = running.find(|row| is_unsupported(&row.version))?;
    Some(format!(
        "the agent on {} runs version {}, and this image works only with 0.3 and later; go by way of 0.3: run `portolan swarm install --image IMAGE` with the image of 0.3 first",
        old.name, old.version
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_members_before_0_3_stop_an_upgrade() {
        for (version, membership, is_refused) in [
            ("0.2.0", "alive", true),
            ("0.1.0", "suspect", true),
            ("0.2.0", "down", false),
            ("0.3.0", "alive", false),
            ("0.10.1-rc1", "alive", false),
            ("", "alive", false),
        ] {
            let row = serde_json::json!({
                "id": "", "name": "n2", "address": "", "state": "up", "tasks": 0, "me": false,
                "version": version, "membership": membership,
            });
            let refusal = obstacle(&[serde_json::from_value(row).unwrap()]);
            assert_eq!(refusal.is_some(), is_refused, "{version} {membership}");
        }
    }
}
