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
    DemoteNode, IdentityList, IssuedToken, NamedNode, NewToken, RemoveNode, Revoked, Signed,
    SwitchToIdentities,
};
use portolan_identity::{
    Role, RosterError,
    repair::{Repair, Survey},
};

use super::refusal::{Answer, Body, Refusal};
use crate::{shared::Shared, views::Facts};

pub(super) fn routes() -> Router<Shared> {
    Router::new()
        .route("/v1/identity", get(list))
        .route("/v1/identity/on", post(switch))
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
