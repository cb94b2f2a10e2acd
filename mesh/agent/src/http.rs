//! The agent's HTTP server on TCP: metrics, probes and a status page. It is read-only.
//!
//! | path | answer |
//! |---|---|
//! | `/` | the status page |
//! | `/metrics` | Prometheus' text format, as docs/metrics.md lists it |
//! | `/healthz` | 200 while the runner sends heartbeats |
//! | `/readyz` | 200 when the node is ready, otherwise 503 and the reasons |
//! | `/api/all.json` | [`All`] |
//! | `/api/history.json` | [`probes::history::History`] |
//! | `/api/map.json` | [`portolan_api::ClusterMap`], at most five seconds old |
//! | `/page/...` | the files and the data of the status page, which may change with each version |
//! | `/api/status.json`, `/api/nodes.json`, ... | the same as GET of that name in the admin API |

mod cluster;
pub(crate) mod connections;
mod page;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{Request, State},
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use portolan_api::{AddressRow, NetworkRow, NodeRow, ServiceRow, Status, TaskRow};
use serde::Serialize;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{metrics, readiness, shared::Shared, views::Facts};
use connections::Limits;

/// The time after which the runner counts as stuck. It sends a heartbeat at least every five seconds.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);
const LIMITS: Limits = Limits { connections: 256, lifetime: Some(Duration::from_mins(5)) };
/// The page loads everything from this agent.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; \
                      connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// All data of the status page, from one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct All {
    status: Status,
    nodes: Vec<NodeRow>,
    networks: Vec<NetworkRow>,
    services: Vec<ServiceRow>,
    tasks: Vec<TaskRow>,
    addresses: Vec<AddressRow>,
}

/// Serves until cancelled.
///
/// # Errors
/// Returns no errors at present.
pub(crate) async fn serve(
    shared: Shared,
    listener: TcpListener,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let pages = Pages { shared: shared.clone(), last_beat_ms: Arc::default() };
    let beats = pages.clone().follow_beats(shared.beat);
    tokio::select! {
        () = connections::serve(listener, router(pages), LIMITS, &cancel) => Ok(()),
        () = beats => Ok(()),
    }
}

#[derive(Clone)]
struct Pages {
    shared: Shared,
    /// The time of the runner's last heartbeat, in milliseconds since the agent's start.
    last_beat_ms: Arc<AtomicU64>,
}

impl Pages {
    /// Stores the time of each heartbeat. Never ends, so that `/healthz` can report a runner that
    /// has stopped.
    async fn follow_beats(self, mut beat: watch::Receiver<()>) {
        loop {
            self.last_beat_ms.store(self.age_ms(), Ordering::Relaxed);
            if beat.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.shared.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn since_beat(&self) -> Duration {
        Duration::from_millis(
            self.age_ms().saturating_sub(self.last_beat_ms.load(Ordering::Relaxed)),
        )
    }
}

fn router(pages: Pages) -> Router {
    Router::new()
        .merge(page::routes())
        .merge(cluster::routes(pages.shared.clone()))
        .route("/metrics", get(metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/api/all.json", get(all))
        .route("/api/history.json", get(history))
        .route("/api/status.json", get(async |s: State<Pages>| Json(facts(&s).await.status())))
        .route("/api/nodes.json", get(async |s: State<Pages>| Json(facts(&s).await.nodes())))
        .route("/api/networks.json", get(async |s: State<Pages>| Json(facts(&s).await.networks())))
        .route("/api/services.json", get(async |s: State<Pages>| Json(facts(&s).await.services())))
        .route("/api/tasks.json", get(async |s: State<Pages>| Json(facts(&s).await.tasks())))
        .route(
            "/api/addresses.json",
            get(async |s: State<Pages>| Json(facts(&s).await.addresses())),
        )
        .fallback(async || (StatusCode::NOT_FOUND, "not found\n"))
        .layer(middleware::from_fn(guard))
        .with_state(pages)
}

/// Refuses all methods except GET and HEAD, and adds security headers to the answers.
async fn guard(request: Request, next: Next) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let allow = [(header::ALLOW, "GET, HEAD")];
        return (StatusCode::METHOD_NOT_ALLOWED, allow, "only GET and HEAD\n").into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn facts(State(pages): &State<Pages>) -> Facts {
    Facts::gather(&pages.shared).await
}

async fn all(state: State<Pages>) -> Json<All> {
    let facts = facts(&state).await;
    Json(All {
        status: facts.status(),
        nodes: facts.nodes(),
        networks: facts.networks(),
        services: facts.services(),
        tasks: facts.tasks(),
        addresses: facts.addresses(),
    })
}

async fn history(State(pages): State<Pages>) -> Response {
    Json(&*pages.shared.components.probes.history.borrow()).into_response()
}

async fn healthz(State(pages): State<Pages>) -> (StatusCode, String) {
    health(pages.since_beat())
}

fn health(since_beat: Duration) -> (StatusCode, String) {
    if since_beat < HEARTBEAT_TIMEOUT {
        return (StatusCode::OK, "ok\n".to_owned());
    }
    let seconds = since_beat.as_secs();
    let text = format!("the agent's main loop has been stuck for {seconds} s\n");
    (StatusCode::SERVICE_UNAVAILABLE, text)
}

async fn readyz(State(pages): State<Pages>) -> (StatusCode, String) {
    let obstacles = readiness::obstacles(&pages.shared);
    let lines: String = obstacles.iter().map(|obstacle| obstacle.line() + "\n").collect();
    if lines.is_empty() {
        return (StatusCode::OK, "ready\n".to_owned());
    }
    (StatusCode::SERVICE_UNAVAILABLE, lines)
}

async fn metrics(State(pages): State<Pages>) -> Response {
    match metrics::text(&pages.shared).await {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heart_that_stops_is_seen() {
        assert_eq!(health(Duration::from_secs(1)).0, StatusCode::OK);
        let (status, text) = health(Duration::from_secs(61));
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(text.contains("61 s"), "{text}");
    }
}
