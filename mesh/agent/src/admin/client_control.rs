//! The requests of `top`, `ban`, `unban` and `bans`.

use std::net::IpAddr;

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Query, State, rejection::QueryRejection},
    routing::{get, post},
};
use clients::TopRequest;
use portolan_api::{
    AddBans, AddExemptions, BanRow, BansChanged, BlockListRow, EndExemptions, LiftBans,
    RemoveBlockList, ReplaceBlockList, Top,
};
use serde::Deserialize;

use super::refusal::{Answer, Body, Refusal};
use crate::{
    shared::Shared,
    views::{Facts, Subject},
};

/// The longest request with a block list, in bytes. A full list of IPv6 addresses has 9 MB.
const MAX_LIST_BODY: usize = 16 << 20;

pub(super) fn routes() -> Router<Shared> {
    Router::new()
        .route("/v1/top", get(top))
        .route("/v1/bans", get(list).post(ban))
        .route("/v1/bans/lift", post(unban))
        .route("/v1/bans/of", get(of_client))
        .route("/v1/bans/exempt", get(exemptions).post(exempt))
        .route("/v1/bans/exempt/lift", post(end_exemptions))
        .route(
            "/v1/bans/lists",
            get(lists).post(replace_list).layer(DefaultBodyLimit::max(MAX_LIST_BODY)),
        )
        .route("/v1/bans/lists/lift", post(remove_list))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TopQuery {
    what: Option<String>,
}

async fn top(
    State(shared): State<Shared>,
    query: Result<Query<TopQuery>, QueryRejection>,
) -> Answer<Top> {
    let mut request = TopRequest::default();
    if let Some(what) = query.map_err(|error| Refusal::bad_input(error.body_text()))?.0.what {
        let Subject::Services(services, port) = Facts::gather(&shared).await.subject(&what) else {
            return Err(Refusal::bad_input(format!(
                "no service publishes {what} or has that name; `portolan services` lists them"
            )));
        };
        request = TopRequest { services, port };
    }
    Ok(Json(shared.components.clients.top(&request).await))
}

async fn list(State(shared): State<Shared>) -> Json<Vec<BanRow>> {
    Json(shared.components.clients.bans())
}

async fn ban(State(shared): State<Shared>, Body(request): Body<AddBans>) -> Answer<BansChanged> {
    shared.components.clients.ban(&request).await.map(Json).map_err(Refusal::bad_input)
}

async fn unban(State(shared): State<Shared>, Body(request): Body<LiftBans>) -> Json<BansChanged> {
    Json(shared.components.clients.unban(&request).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientQuery {
    client: IpAddr,
}

async fn of_client(
    State(shared): State<Shared>,
    query: Result<Query<ClientQuery>, QueryRejection>,
) -> Answer<Vec<BanRow>> {
    let Query(query) = query.map_err(|error| Refusal::bad_input(error.body_text()))?;
    Ok(Json(shared.components.clients.bans_of(query.client)))
}

async fn exemptions(State(shared): State<Shared>) -> Json<Vec<BanRow>> {
    Json(shared.components.clients.exemptions())
}

async fn exempt(
    State(shared): State<Shared>,
    Body(request): Body<AddExemptions>,
) -> Answer<BansChanged> {
    shared.components.clients.exempt(&request).await.map(Json).map_err(Refusal::bad_input)
}

async fn end_exemptions(
    State(shared): State<Shared>,
    Body(request): Body<EndExemptions>,
) -> Json<BansChanged> {
    Json(shared.components.clients.end_exemptions(&request).await)
}

async fn lists(State(shared): State<Shared>) -> Json<Vec<BlockListRow>> {
    Json(shared.components.clients.lists())
}

async fn replace_list(
    State(shared): State<Shared>,
    Body(request): Body<ReplaceBlockList>,
) -> Answer<BansChanged> {
    shared.components.clients.replace_list(&request).await.map(Json).map_err(Refusal::bad_input)
}

async fn remove_list(
    State(shared): State<Shared>,
    Body(request): Body<RemoveBlockList>,
) -> Json<BansChanged> {
    Json(shared.components.clients.remove_list(&request.name).await)
}
