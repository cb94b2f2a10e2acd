//! The versions from which a Swarm can be upgraded.

use std::time::Duration;

use anyhow::{Result, bail};
use portolan_api::NodeRow;
use portolan_command::client::Client;
use portolan_config::swarm_service::SERVICE;
use portolan_docker::Control;
use serde_json::Value;

use crate::{clean::agents, spec::Spec};

/// The oldest version with which this one works in one cluster.
const OLDEST_SUPPORTED: [u64; 2] = [0, 8];
/// The wait for the node's agent.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the numbers with which a version begins.
pub(super) fn numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-']).map_while(|number| number.parse().ok()).collect()
}

/// Returns true if a version is known, and older than the oldest supported one.
pub(super) fn is_unsupported(version: &str) -> bool {
    let numbers = numbers(version);
    !numbers.is_empty() && numbers.as_slice() < OLDEST_SUPPORTED.as_slice()
}

/// Fails if an agent of an unsupported version runs. The check on each node calls this, because the installer of an upgrade is
/// usually the old program, which knows only that a step has failed.
pub(super) async fn refuse_unsupported(engine: &Control, client: &Client) -> Result<()> {
    let members = client.clone().with_timeout(AGENT_TIMEOUT).get::<Vec<NodeRow>>("/v1/nodes").await;
    let found = match members {
        Ok(members) => unsupported_member(&members).map(|it| (it.name.clone(), it.version.clone())),
        Err(_) if agents(engine).await?.is_empty() => None,
        // The agent hangs or starts. The engine of a manager knows the version of the service.
        Err(_) => {
            let service =
                engine.get::<Value>(&format!("/services/{SERVICE}")).await.unwrap_or_default();
            let spec = Spec(service.get("Spec").cloned().unwrap_or_default());
            is_unsupported(spec.version()).then(|| ("this node".into(), spec.version().into()))
        }
    };
    if let Some((node, version)) = found {
        bail!(
            "the agent on {node} runs version {version}, which is too old for this image; upgrade one release at a time: first run `portolan swarm install --image IMAGE` using the installed binary and the image of the release after {version}"
        );
    }
    Ok(())
}

fn unsupported_member(members: &[NodeRow]) -> Option<&NodeRow> {
    let mut running = members.iter().filter(|row| ["alive", "suspect"].contains(&&*row.membership));
    running.find(|row| is_unsupported(&row.version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_members_before_0_8_stop_an_upgrade() {
        for (version, membership, is_refused) in [
            ("0.7.0", "alive", true),
            ("0.1.0", "suspect", true),
            ("0.7.0", "down", false),
            ("0.8.0", "alive", false),
            ("0.10.1-rc1", "alive", false),
            ("", "alive", false),
        ] {
            let row = serde_json::json!({
                "id": "", "name": "n2", "address": "", "state": "up", "tasks": 0, "me": false,
                "version": version, "membership": membership,
            });
            let members = [serde_json::from_value(row).unwrap()];
            assert_eq!(
                unsupported_member(&members).is_some(),
                is_refused,
                "{version} {membership}"
            );
        }
    }
}
