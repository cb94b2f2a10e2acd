//! Carries out `portolan node cordon` and `uncordon`. The named node stores its own state, so the command goes there.

use std::time::Duration;

use peers::Request;
use portolan_api::SetCordon;
use portolan_model::{Deployment, HostServices, NodeId, Snapshot};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::{readiness, runner::Command, shared::Shared};

/// The wait for the snapshot from which `/readyz` answers.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that the Swarm has to report a node as active, and then to start its agent.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
const AGENT_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The action that restricted workers are refused.
const OTHER_NODE: &str = "cordoning or uncordoning another node";

/// Asks a node to cordon itself, or to end that.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CordonRequest {
    is_cordoned: bool,
}

impl Request for CordonRequest {
    const NAME: &'static str = "cordon";
    /// The reason why the node has not stored the change.
    type Response = Option<String>;
}

/// Asks a node whether `/readyz` answers 200 there.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadyRequest;

impl Request for ReadyRequest {
    const NAME: &'static str = "ready";
    type Response = bool;
}

/// Cordons a node, or ends that. Returns the node.
pub(crate) async fn set(
    shared: &Shared,
    asked: &SetCordon,
    is_cordoned: bool,
) -> Result<NodeId, String> {
    if let Some(name) = asked.node.as_deref()
        && !is_cordoned
        && Deployment::current() == Deployment::Service
    {
        wait_for_agent(shared, name).await;
    }
    let snapshot = shared.snapshot();
    let id = asked.node.as_deref().map_or(snapshot.me, NodeId::of_name);
    let Some(node) = snapshot.node(&id) else {
        let name = asked.node.as_deref().unwrap_or_default().escape_debug();
        return Err(format!("there is no node '{name}'; `portolan nodes` lists their names"));
    };
    if id != snapshot.me {
        snapshot.needs_signer(OTHER_NODE)?;
    }
    if snapshot.is_drained(&id)
        && !shared.view().members.get(&id).is_some_and(|it| it.state.is_active())
    {
        return Err(format!(
            "{0} is drained and has no agent; run `docker node update --availability active {0}` first",
            node.name
        ));
    }
    let is_guarded = is_cordoned && !node.is_cordoned && !asked.force;
    let refusal = format!(
        "only {} is ready, so a load balancer would have none left; run `portolan node uncordon` for another node, or add --force",
        node.name
    );
    let change = async |is_cordoned| {
        let request = CordonRequest { is_cordoned };
        let failure = match shared.view().members.get(&id) {
            _ if id == snapshot.me => answer(shared, Some(id), &request).await,
            Some(member) => shared.peers.ask(member, &request).await?,
            None => Some(format!("member {} is down; start its agent", node.name)),
        };
        failure.map_or(Ok(id), Err)
    };
    if is_guarded && !has_other_ready(shared, &snapshot, id).await {
        return Err(refusal);
    }
    if is_guarded && let Some(refusal) = port_left_behind(&snapshot, id) {
        return Err(refusal);
    }
    change(is_cordoned).await?;
    // Other nodes may have been cordoned at the same time.
    if is_guarded && !has_other_ready(shared, &snapshot, id).await {
        return change(false).await.and(Err(refusal));
    }
    Ok(id)
}

/// Waits while the Swarm starts the agent of a node that was drained.
async fn wait_for_agent(shared: &Shared, name: &str) {
    let id = NodeId::of_name(name);
    let begun = Instant::now();
    while begun.elapsed() < AGENT_TIMEOUT {
        let cx = shared.inputs.context();
        let mut listed = cx.known().into_iter().flat_map(|known| &known.observed.nodes);
        let is_known = cx.snapshot.node(&id).is_some() || listed.any(|node| node.name == name);
        let stays_drained = cx.snapshot.is_drained(&id) && begun.elapsed() > ACTIVATION_TIMEOUT;
        if id == cx.snapshot.me || !is_known || stays_drained {
            return;
        }
        if let Some(member) = cx.view.members.get(&id)
            && cx.snapshot.nodes.contains_key(&id)
            && shared.peers.ask(member, &ReadyRequest).await.is_ok()
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Changes this node, and waits for the disk.
pub(crate) async fn answer(
    shared: &Shared,
    sender: Option<NodeId>,
    request: &CordonRequest,
) -> Option<String> {
    let view = shared.view();
    let roles = &view.admitted.roles;
    if roles.is_restricted() && !sender.is_some_and(|it| it == view.me || roles.is_signer(it)) {
        return Some(roles.refusal(OTHER_NODE));
    }
    let (reply, done) = oneshot::channel();
    let sent = shared.commands.send(Command::SetCordoned(request.is_cordoned, reply)).await;
    if sent.is_err() || done.await.is_err() {
        return Some(format!("the agent on {} is shutting down", shared.inputs.config.name));
    }
    shared.disk.settled().await;
    let mut snapshots = shared.inputs.snapshots.clone();
    let shown = snapshots
        .wait_for(|it| it.node(&it.me).is_none_or(|me| me.is_cordoned == request.is_cordoned));
    drop(tokio::time::timeout(SNAPSHOT_TIMEOUT, async { shown.await.is_ok() }).await);
    let name = &shared.inputs.config.name;
    shared
        .disk
        .problem()
        .map(|problem| format!("{name} will lose the change when its agent stops: {problem}"))
}

/// Returns the refusal if a floating address would leave a node without a port in host mode that its clients use there.
fn port_left_behind(snapshot: &Snapshot, node: NodeId) -> Option<String> {
    let services = HostServices::of(snapshot);
    let mut held = snapshot
        .floating()
        .filter(|(.., view)| snapshot.holders(view).iter().any(|(holder, _)| *holder == node));
    held.find_map(|address| {
        let lost = services.left_behind(address, node, |it| snapshot.nodes.contains_key(it));
        Some(format!(
            "service {} would stop answering at {}, because its port is in host mode, and the address would move from {} to a node that runs none of its tasks; run the service on another node too, or add --force",
            lost.first()?,
            address.0,
            snapshot.node_name(&node),
        ))
    })
}

/// Returns true if a node other than `except` says that it is ready.
async fn has_other_ready(shared: &Shared, snapshot: &Snapshot, except: NodeId) -> bool {
    let view = shared.view();
    let others = snapshot.nodes.keys().filter(|id| **id != except && !snapshot.is_drained(id));
    let asked = others.map(async |id| match view.members.get(id) {
        _ if *id == snapshot.me => readiness::obstacles(shared).is_empty(),
        Some(member) => shared.peers.ask(member, &ReadyRequest).await == Ok(true),
        None => false,
    });
    peers::fan_out(asked).await.contains(&true)
}
