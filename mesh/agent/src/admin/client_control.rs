//! The requests of `top`, `ban`, `unban` and `bans`.

use axum::{
    Json, Router,
    extract::{Query, State, rejection::QueryRejection},
    routing::{get, post},
};
use clients::TopRequest;
use portolan_api::{AddBans, BanRow, BansChanged, LiftBans, Top};
use serde::Deserialize;

use super::refusal::{Answer, Body, Refusal};
use crate::{
    shared::Shared,
    views::{Facts, Subject},
};

pub(super) fn routes() -> Router<Shared> {
    Router::new()
        .route("/v1/top", get(top))
        .route("/v1/bans", get(list).post(ban))
        .route("/v1/bans/lift", post(unban))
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
