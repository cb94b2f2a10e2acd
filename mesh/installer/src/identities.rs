//! Gives the agents of a new installation their identities.
//!
//! The agents start with the key in the secret, so that none of several managers has to found the cluster alone. One
//! manager then moves them to identities. From then on the secret admits only nodes that the Swarm lists.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use portolan_api::{IdentityList, RestrictWorkers, Signed, SwitchToIdentities};
use portolan_command::client::Client;
use tokio::time::{Instant, sleep};

use crate::{
    job::{self, POLL_INTERVAL},
    lines::say,
    manager::{Manager, Node},
    spec::Spec,
};

/// The time that the agents have to tell a manager their ids in the Swarm.
const NODE_ID_TIMEOUT: Duration = Duration::from_secs(20);

/// Moves the agents to identities, through the agent of one manager.
pub(super) async fn switch(
    manager: &Manager,
    spec: &Spec,
    nodes: &[&Node],
    timeout: Duration,
) -> Result<()> {
    let Some(founder) = nodes.iter().find(|node| node.is_manager) else {
        say("The agents keep the shared key, because no manager runs one");
        return Ok(());
    };
    let mut spec = spec.clone();
    spec.place_on(&founder.id);
    for (_, outcome) in
        job::run::<Vec<String>>(manager, &spec, ("identities", &[]), &[founder], timeout).await?
    {
        match outcome {
            Ok(unplaced) if unplaced.is_empty() => {
                say(
                    "Each node has its own key, and `docker node rm` also removes a node from Portolan",
                );
            }
            Ok(unplaced) => say(&format!(
                "Each node has its own key, but `docker node rm` does not remove {} yet; run `portolan status` there to see why",
                unplaced.join(", ")
            )),
            Err(reason) => bail!(
                "the agents are running, but still use the shared key: {reason}; run the command again, or `portolan identity on` on a manager"
            ),
        }
    }
    Ok(())
}

/// Does the job on its node. Returns the members whose ids in the Swarm are not known.
pub(super) async fn step(client: Client) -> Result<Vec<String>> {
    let switched = client.post::<Signed>("/v1/identity/on", &SwitchToIdentities::default()).await;
    // Only the last line of a job reaches the operator.
    switched.map_err(|error| anyhow!(error.to_string().replace('\n', "; ")))?;
    let begin = Instant::now();
    loop {
        let list: IdentityList = client.get("/v1/identity").await?;
        ensure!(!list.accepts_shared_key, "an agent stopped during the switch to identities");
        let unplaced = list.nodes.into_iter().filter(|row| row.swarm_node.is_none());
        let unplaced: Vec<String> = unplaced.map(|row| row.name).collect();
        if unplaced.is_empty() || begin.elapsed() > NODE_ID_TIMEOUT {
            return Ok(unplaced);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Restricts the workers, through the agent of one manager.
pub(super) async fn restrict(
    manager: &Manager,
    spec: &Spec,
    nodes: &[&Node],
    timeout: Duration,
) -> Result<()> {
    let failure = "the agents are running, but the workers are not restricted";
    let Some(signer) = nodes.iter().find(|node| node.is_manager) else {
        bail!(
            "{failure}, because no manager runs one; make a manager active, and run the command again"
        );
    };
    let mut spec = spec.clone();
    spec.place_on(&signer.id);
    for (_, outcome) in
        job::run::<Signed>(manager, &spec, ("restrict", &[]), &[signer], timeout).await?
    {
        let Signed { unconfirmed, .. } =
            outcome.map_err(|reason| anyhow!("{failure}: {reason}"))?;
        say("Only managers can change services and settings");
        if !unconfirmed.is_empty() {
            say(&format!(
                "These nodes will be updated when they next reach a manager: {}",
                unconfirmed.join(", ")
            ));
        }
    }
    Ok(())
}

/// Does that job on its node.
pub(super) async fn restrict_step(client: Client) -> Result<Signed> {
    let signed = client.post("/v1/identity/restrict", &RestrictWorkers { on: true }).await;
    signed.map_err(|error| anyhow!(error.to_string().replace('\n', "; ")))
}
