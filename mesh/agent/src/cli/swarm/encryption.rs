//! Turns encryption on in a new installation, through the agent of one manager.

use std::time::Duration;

use anyhow::Result;
use portolan_api::{EncryptionReport, SwitchEncryption};

use super::{
    job,
    lines::say,
    manager::{Manager, Node},
    spec::Spec,
};
use crate::{
    cli::encryption::{PATH, SWITCH_TIMEOUT},
    client::{Client, ClientError},
};

/// Returns true if the overlay is encrypted now. Otherwise prints the reasons: the Swarm works without encryption too.
pub(super) async fn turn_on(
    manager: &Manager,
    spec: &Spec,
    node: &Node,
    timeout: Duration,
) -> Result<bool> {
    let mut spec = spec.clone();
    spec.place_on(&node.id);
    let outcomes =
        job::run::<Vec<String>>(manager, &spec, ("encrypt", &[]), &[node], timeout).await?;
    let obstacles = outcomes.into_iter().flat_map(|(node, outcome)| {
        outcome.unwrap_or_else(|reason| vec![format!("node {}: {reason}", node.name)])
    });
    let obstacles: Vec<String> = obstacles.collect();
    say("");
    if obstacles.is_empty() {
        say("The overlay is encrypted with WireGuard");
    } else {
        say("The overlay is not encrypted. Remove these causes, and run `portolan encryption on`:");
    }
    for obstacle in obstacles.iter().filter(|line| *line != "nothing has changed") {
        say(&format!("  {obstacle}"));
    }
    Ok(obstacles.is_empty())
}

/// Does the job on its node. Returns the obstacles.
pub(super) async fn step(client: Client) -> Result<Vec<String>> {
    let on = SwitchEncryption { on: true, force: false };
    match client.with_timeout(SWITCH_TIMEOUT).post::<EncryptionReport>(PATH, &on).await {
        Ok(_) => Ok(Vec::new()),
        Err(ClientError::Refused(body)) => Ok(body.errors),
        Err(error) => Err(error.into()),
    }
}
