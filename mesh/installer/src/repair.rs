//! Carries out the [repair](portolan_identity::repair) of the agents' identities through jobs.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, anyhow};
use portolan_api::{Leave, Signed};
use portolan_command::client::Client;
use portolan_docker::Control;
use portolan_identity::repair::{self, Plan, Repair, Survey, Surveyed};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    job::{self, POLL_INTERVAL},
    json::text,
    lines::say,
    manager::{Manager, Node, names},
    spec::Spec,
};

/// The time that a node has for its part. It waits for the jobs on other nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns the next step of the repair. There is none unless every agent that has answered has given its survey.
/// `answered` has these agents' nodes, each with its port of gossip and its survey.
pub(super) fn plan<'a>(answered: impl Iterator<Item = (&'a Node, u16, Option<Survey>)>) -> Plan {
    let surveyed = answered.map(|(node, port, survey)| {
        Some(Surveyed {
            node: node.id.clone(),
            host: node.name.clone(),
            address: SocketAddr::new(node.address?, port),
            is_manager: node.is_manager,
            survey: survey?,
        })
    });
    surveyed.collect::<Option<Vec<_>>>().map(|all| repair::plan(&all)).unwrap_or_default()
}

/// Takes a step, and prints the nodes that fail at it. Returns false if the plan has none.
pub(super) async fn run(
    manager: &Manager,
    spec: &Spec,
    (plan, nodes): (&Plan, &[&Node]),
    timeout: Duration,
) -> Result<bool> {
    let among = |is_wanted: &dyn Fn(&String) -> bool| -> Vec<&Node> {
        nodes.iter().copied().filter(|node| is_wanted(&node.id)).collect()
    };
    let (step, options, concerned) = if let Some(repair) = &plan.repair {
        let concerned = among(&|id| is_concerned(repair, id));
        say(&format!("Repairing the admissions of {}", names(concerned.iter().copied())));
        ("repair", vec![serde_json::to_string(repair)?], concerned)
    } else if plan.resets.is_empty() {
        return Ok(false);
    } else {
        let concerned = among(&|id| plan.resets.contains(id));
        let listed = names(concerned.iter().copied());
        say(&format!("Removing state left by another cluster or node name from {listed}"));
        ("reset", plan.resets.iter().cloned().collect(), concerned)
    };
    for (node, done) in
        job::run::<bool>(manager, spec, (step, &options), &concerned, timeout).await?
    {
        if let Err(reason) = done {
            node.say(&format!("not repaired: {reason}"));
        }
    }
    Ok(true)
}

fn is_concerned(repair: &Repair, node: &str) -> bool {
    repair.leader.node == node || repair.nodes.iter().any(|it| it.node == node)
}

/// Passes the orders to this node's agent until it has carried them out.
pub(super) async fn step(engine: &Control, client: &Client, orders: &str) -> Result<()> {
    let (repair, begin): (Repair, _) = (serde_json::from_str(orders)?, Instant::now());
    if !is_concerned(&repair, &own_id(engine).await?) {
        return Ok(());
    }
    loop {
        match client.post::<Signed>("/v1/identity/repair", &repair).await {
            Err(_) if begin.elapsed() < STEP_TIMEOUT => sleep(POLL_INTERVAL).await,
            done => {
                return done
                    .map(drop)
                    .map_err(|error| anyhow!(error.to_string().replace('\n', "; ")));
            }
        }
    }
}

/// Ends this node's agent and removes its state, if the node is among these. Swarm starts the next agent.
pub(super) async fn reset(engine: &Control, client: &Client, nodes: &[String]) -> Result<()> {
    if nodes.contains(&own_id(engine).await?) {
        let client = client.clone().with_timeout(STEP_TIMEOUT);
        client.post::<Value>("/v1/leave", &Leave { clean: true }).await?;
    }
    Ok(())
}

async fn own_id(engine: &Control) -> Result<String> {
    Ok(text(&engine.get("/info").await?, "/Swarm/NodeID").to_owned())
}
