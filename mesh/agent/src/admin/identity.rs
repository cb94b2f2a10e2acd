//! The requests about identities.

use std::net::SocketAddr;

use admission::IdentityError;
use axum::{
    Json, Router,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use portolan_api::{
    DemoteNode, IdentityList, IssuedToken, NamedNode, NewToken, RemoveNode, RestrictWorkers,
    Revoked, Signed, SwitchToIdentities,
};
use portolan_identity::{
    Role, RosterError,
    repair::{Repair, Survey},
};

use super::refusal::{Answer, Body, Refusal, ask};
use crate::{runner::Command, shared::Shared, views::Facts};

/// The number of obstacles that a refusal lists.
const LISTED: usize = 30;

pub(super) fn routes() -> Router<Shared> {
    Router::new()
        .route("/v1/identity", get(list))
        .route("/v1/identity/on", post(switch))
        .route("/v1/identity/restrict", post(restrict))
        .route("/v1/identity/recover", post(recover))
        .route("/v1/identity/repair", get(survey).post(repair))
        .route("/v1/identity/tokens", post(issue).delete(revoke))
        .route("/v1/node/remove", post(remove))
        .route("/v1/node/promote", post(promote))
        .route("/v1/node/demote", post(demote))
}

async fn list(State(shared): State<Shared>) -> Json<IdentityList> {
    Json(shared.components.identities.list(&shared.view()).await)
}

async fn switch(
    State(shared): State<Shared>,
    Body(SwitchToIdentities { without }): Body<SwitchToIdentities>,
) -> Answer<Signed> {
    // The founder is the first signer, and only a manager can admit the Swarm's nodes.
    let engine = shared.inputs.context().docker.and_then(|docker| docker.known);
    let is_worker =
        engine.is_some_and(|it| it.observed.engine.swarm.as_ref().is_some_and(|it| !it.manager));
    if is_worker && shared.components.identities.summary(&shared.view()).stage.is_none() {
        return Err(IdentityError::Worker.into());
    }
    let snapshot = shared.snapshot();
    let nodes = snapshot.nodes.iter().map(|(id, node)| (*id, node.name.clone())).collect();
    Ok(Json(shared.components.identities.switch(&shared.gossip, nodes, &without).await?))
}

async fn restrict(
    State(shared): State<Shared>,
    Body(RestrictWorkers { on }): Body<RestrictWorkers>,
) -> Answer<Signed> {
    let identities = &shared.components.identities;
    if !identities.check_restricting()? && on {
        check_workers(&shared).await?;
    }
    Ok(Json(identities.restrict(&shared.gossip, on).await?))
}

/// Fails if a restriction of the workers would take something away, or would not hold everywhere.
async fn check_workers(shared: &Shared) -> Result<(), Refusal> {
    let snapshot = shared.snapshot();
    if !snapshot.synced {
        let error = "this node has not received the cluster's state yet; see `portolan status`";
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error));
    }
    // Such an agent would go on believing all workers.
    let unsupported = snapshot.all_nodes().filter(|(_, node)| !node.is_supported());
    let mut lines: Vec<String> = unsupported
        .map(|(_, node)| format!("node {}: its version is older than 0.8; upgrade it", node.name))
        .collect();
    let mut voided = ask(shared, Command::ListVoided).await?.unwrap_or_default();
    voided.extend(shared.components.clients.beyond_workers());
    voided.extend(shared.components.allow_lists.beyond_workers());
    if let Some(more) = voided.len().checked_sub(LISTED).filter(|more| *more > 0) {
        voided.splice(LISTED.., [format!("and {more} more")]);
    }
    let remedy = "restricted workers cannot keep these; recreate them on this node or as Swarm services, or remove them";
    let remedy = (!voided.is_empty()).then(|| remedy.to_owned());
    lines.extend(voided.into_iter().chain(remedy));
    if lines.is_empty() {
        return Ok(());
    }
    lines.push("the setting has not changed".to_owned());
    Err(Refusal::all(StatusCode::CONFLICT, lines))
}

async fn recover(State(shared): State<Shared>, Body(node): Body<NamedNode>) -> Answer<Signed> {
    Ok(Json(shared.components.identities.recover(&shared.gossip, &node.name).await?))
}

async fn survey(State(shared): State<Shared>) -> Answer<Survey> {
    Ok(Json(shared.components.identities.survey().await?))
}

async fn repair(State(shared): State<Shared>, Body(repair): Body<Repair>) -> Answer<Signed> {
    shared.components.identities.repair(&shared.gossip, &repair).await?;
    Ok(Json(Signed::default()))
}

async fn issue(State(shared): State<Shared>, Body(terms): Body<NewToken>) -> Answer<IssuedToken> {
    // Behind NAT, a node on the same network may reach only the second address.
    let own = SocketAddr::new(shared.inputs.config.advertise, shared.inputs.config.gossip_port);
    let mut addresses = vec![Facts::gather(&shared).await.joining().join, own];
    addresses.dedup();
    let token = shared.components.identities.issue(terms, addresses).await?.reveal();
    Ok(Json(IssuedToken { token, expires_in_ms: terms.expires_in_ms }))
}

async fn revoke(State(shared): State<Shared>) -> Answer<Revoked> {
    Ok(Json(Revoked { revoked: shared.components.identities.revoke().await? }))
}

async fn remove(State(shared): State<Shared>, Body(node): Body<RemoveNode>) -> Answer<Signed> {
    Ok(Json(shared.components.identities.remove(&shared.gossip, node).await?))
}

async fn promote(State(shared): State<Shared>, Body(node): Body<NamedNode>) -> Answer<Signed> {
    Ok(Json(shared.components.identities.set_role(&shared.gossip, &node.name, Role::Signer).await?))
}

async fn demote(State(shared): State<Shared>, Body(node): Body<DemoteNode>) -> Answer<Signed> {
    Ok(Json(shared.components.identities.demote(&shared.gossip, node).await?))
}

impl From<IdentityError> for Refusal {
    fn from(error: IdentityError) -> Self {
        let status = match &error {
            IdentityError::Roster(RosterError::Unknown(_)) => StatusCode::NOT_FOUND,
            IdentityError::Disk { .. } | IdentityError::Random(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            _ => StatusCode::CONFLICT,
        };
        Self::all(status, error.describe().lines().map(str::to_owned).collect())
    }
}
