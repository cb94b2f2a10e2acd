//! The admin API on a unix socket, as [`portolan_api`] describes it.
//!
//! Read requests are answered from [`Facts`]. Changes go to the runner, and are answered when later
//! reads show them.

mod addresses;
mod client_control;
mod commands;
mod diagnosis;
mod encryption;
mod identity;
mod plugin_calls;
mod plugin_protocol;
mod refusal;
mod socket;
mod trace;

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Query, Request, State, rejection::QueryRejection},
    http::{HeaderName, HeaderValue, Method, StatusCode, Uri},
    middleware::{self, Next},
    response::Response,
    routing::{delete, get, post},
};
use forwarding::planes::{FlowFilter, ServiceFlow};
use portolan_api::{Joining, NetworkRow, NodeRow, ServiceRow, Status, TaskRow, WARNING};
use portolan_command::VERSION;
use serde::Deserialize;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use crate::{
    http::connections::{self, Limits},
    requests,
    shared::Shared,
    views::Facts,
};
use refusal::{MAX_BODY, Refusal};

pub(crate) use socket::{bind, remove};

/// The default and the maximum number of flows in an answer of `/v1/flows`.
const FLOWS: (usize, usize) = (100, 100_000);
/// Requests have no time limit, because some wait for a drain.
const LIMITS: Limits = Limits { connections: 128, lifetime: None };

/// Serves until cancelled.
///
/// # Errors
/// Returns no errors at present.
pub(crate) async fn serve(
    shared: Shared,
    listener: UnixListener,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    connections::serve(listener, router(shared), LIMITS, &cancel).await;
    Ok(())
}

fn router(shared: Shared) -> Router {
    Router::new()
        .route("/v1/networks/{name}/move", post(commands::move_network))
        .route("/v1/tasks", get(tasks).post(commands::add_task))
        .route("/v1/tasks/{id}", delete(commands::remove_task))
        .route("/v1/tasks/{id}/drain", post(commands::drain_task))
        .route("/v1/addresses", get(addresses::list).post(addresses::add))
        .route("/v1/addresses/{address}", delete(addresses::remove))
        .route("/v1/rm", post(commands::remove))
        .route("/v1/attach", post(commands::attach))
        .route("/v1/node/drain", post(commands::drain_node))
        .route("/v1/node/activate", post(commands::activate_node))
        .route("/v1/node/cordon", post(commands::cordon_node))
        .route("/v1/node/uncordon", post(commands::uncordon_node))
        .route_layer(middleware::from_fn_with_state(shared.clone(), warn_if_unsaved))
        .route("/v1/apply", post(commands::apply))
        .route("/v1/status", get(status))
        .route("/v1/encryption", get(encryption::report).post(encryption::switch))
        .route("/v1/nodes", get(nodes))
        .route("/v1/networks", get(networks))
        .route("/v1/services", get(services))
        .route("/v1/leave", post(commands::leave))
        .route("/v1/keys", get(commands::keys))
        .route("/v1/keys/install", post(commands::install_key))
        .route("/v1/keys/use", post(commands::use_key))
        .route("/v1/keys/remove", post(commands::remove_key))
        .route("/v1/driver/{call}", post(plugin_calls::handle))
        .route("/v1/flows", get(flows))
        .route("/v1/trace", get(trace::trace))
        .route("/v1/explain", get(diagnosis::explain))
        .route("/v1/explain/call", get(diagnosis::explain_call))
        .route(
            "/v1/map",
            get(async |State(it): State<Shared>| {
                Json(it.components.service_map.of_cluster().await)
            }),
        )
        .route(
            "/v1/problems",
            get(async |State(shared): State<Shared>| {
                Json(requests::cluster_problems(&shared).await)
            }),
        )
        .route(
            "/v1/entrances",
            get(async |State(it): State<Shared>| Json(Facts::gather(&it).await.entrances().rows())),
        )
        .route("/v1/events", get(diagnosis::events))
        .route("/v1/verify", get(diagnosis::verify))
        .route("/v1/verify/ports", get(diagnosis::verify_ports))
        .route("/v1/netcheck", get(diagnosis::netcheck))
        .route("/v1/join", get(join))
        .route("/v1/config", get(config))
        .route("/v1/version", get(version))
        .merge(client_control::routes())
        .merge(identity::routes())
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown)
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(shared)
}

/// Adds [`WARNING`] to the confirmation of a change that is in memory only.
async fn warn_if_unsaved(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let changes = request.method() != Method::GET;
    let mut response = next.run(request).await;
    let problem = shared.disk.problem().filter(|_| changes && response.status().is_success());
    let text =
        problem.and_then(|text| HeaderValue::try_from(text.replace(char::is_control, " ")).ok());
    response.headers_mut().extend(text.map(|text| (HeaderName::from_static(WARNING), text)));
    response
}

async fn status(State(shared): State<Shared>) -> Json<Status> {
    Json(requests::facts_with_swarm(&shared).await.status())
}

async fn nodes(State(shared): State<Shared>) -> Json<Vec<NodeRow>> {
    Json(Facts::gather(&shared).await.nodes())
}

async fn networks(State(shared): State<Shared>) -> Json<Vec<NetworkRow>> {
    Json(Facts::gather(&shared).await.networks())
}

async fn services(State(shared): State<Shared>) -> Json<Vec<ServiceRow>> {
    Json(requests::facts_with_swarm(&shared).await.services())
}

async fn tasks(State(shared): State<Shared>) -> Json<Vec<TaskRow>> {
    Json(Facts::gather(&shared).await.tasks())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FlowsQuery {
    limit: Option<usize>,
    service: Option<String>,
}

async fn flows(
    State(shared): State<Shared>,
    query: Result<Query<FlowsQuery>, QueryRejection>,
) -> Result<Json<Vec<ServiceFlow>>, Refusal> {
    let Query(FlowsQuery { limit, service }) =
        query.map_err(|e| Refusal::bad_input(e.body_text()))?;
    if let Some(name) = &service {
        let snapshot = shared.snapshot();
        let mut services = snapshot.services.values();
        if !services.any(|view| view.service.name == *name) {
            let error = format!("there is no service '{name}'; `portolan services` lists them");
            return Err(Refusal::bad_input(error));
        }
    }
    let (usual, most) = FLOWS;
    let limit = limit.unwrap_or(usual).min(most);
    let filter = FlowFilter { limit, is_newest_first: true, service };
    Ok(Json(shared.components.forwarding.plane.flows(filter).await))
}

async fn join(State(shared): State<Shared>) -> Json<Joining> {
    Json(Facts::gather(&shared).await.joining())
}

async fn config(State(shared): State<Shared>) -> Json<serde_json::Value> {
    // The configuration names the key file, and shows neither a key nor the secret of a token.
    let lines = format!("{:#?}", shared.inputs.config);
    Json(lines.lines().collect())
}

async fn version() -> Json<serde_json::Value> {
    Json(serde_json::json!({ "version": VERSION }))
}

async fn unknown(uri: Uri) -> Refusal {
    Refusal::new(
        StatusCode::NOT_FOUND,
        format!("there is no {} in the admin API of version {}", uri.path(), VERSION),
    )
}

async fn wrong_method(method: Method, uri: Uri) -> Refusal {
    Refusal::new(StatusCode::METHOD_NOT_ALLOWED, format!("{} does not accept {method}", uri.path()))
}
