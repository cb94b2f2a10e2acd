//! Shows `portolan verify --ports` at the end of an installation.

use std::time::Duration;

use anyhow::Result;
use portolan_api::NodePorts;
use portolan_command::{client::Client, ports};

use crate::{
    job::{self, NoAnswer},
    lines::{printable, say},
    manager::{Manager, Node},
    spec::Spec,
};

/// Prints the table. Its result does not decide on the installation, because a service may have been broken before.
pub(super) async fn show(manager: &Manager, spec: &Spec, node: &Node, timeout: Duration) {
    let mut spec = spec.clone();
    spec.place_on(&node.id);
    let outcomes = job::run::<String>(manager, &spec, ("ports", &[]), &[node], timeout).await;
    let outcome = match outcomes {
        Ok(outcomes) => outcomes.into_iter().next().map(|(_, outcome)| outcome),
        Err(error) => Some(Err(NoAnswer::Failed(format!("{error:#}")))),
    };
    match outcome {
        Some(Ok(table)) => table.lines().for_each(|line| say(&printable(line))),
        None => return,
        Some(Err(reason)) => {
            say(&format!("The ports were not tested: {reason}; run `portolan verify --ports`"));
        }
    }
    say("");
}

/// Does the job on its node. Returns the table, because all rows would not fit into a line of the job's log.
pub(super) async fn step(client: Client) -> Result<String> {
    let mut nodes: Vec<NodePorts> = client.get("/v1/verify/ports").await?;
    for node in &mut nodes {
        node.untested_ports.retain(|it| it.fails);
        node.untested_ports.truncate(15);
    }
    Ok(ports::table(&nodes))
}
