//! The routes that ask all members. They need no password, so all readers share each answer.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{ConnectInfo, Query, State},
    http::{HeaderMap, header, uri::Authority},
    routing::get,
};
use clients::TopRequest;
use portolan_api::{ClusterMap, ClusterProblems, EventFilter, Events, Top};
use serde::Serialize;
use service_map::{LayoutCache, MapView, Selection};
use tokio::{
    sync::Mutex,
    task::block_in_place,
    time::{Instant, sleep_until},
};

use crate::{requests, shared::Shared};

/// The time for which an answer is served again.
const MAX_AGE: Duration = Duration::from_secs(4);
/// The time that the timeline shows.
const TIMELINE_MS: u64 = 86_400_000;
/// The headers by which a reverse proxy shows itself.
const PROXY_HEADERS: [&str; 5] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

pub(super) fn routes<S>(shared: Shared) -> Router<S> {
    Router::new()
        .route(
            "/api/map.json",
            get(async |State(cluster): State<Arc<Cluster>>| Json(cluster.map().await)),
        )
        .route("/page/map.json", get(map_view))
        .route("/page/problems.json", get(problems))
        .route("/page/top.json", get(top))
        .route("/page/events.json", get(events))
        .with_state(Arc::new(Cluster {
            shared,
            map: Cached::default(),
            problems: Cached::default(),
            top: Cached::default(),
            events: Cached::default(),
            layouts: Mutex::new((LayoutCache::default(), Instant::now())),
        }))
}

struct Cluster {
    shared: Shared,
    map: Cached<ClusterMap>,
    problems: Cached<ClusterProblems>,
    top: Cached<Top>,
    events: Cached<Events>,
    /// The drawings, and the earliest time for the next one. Readers thus get at most a quarter of a CPU for layouts.
    layouts: Mutex<(LayoutCache, Instant)>,
}

impl Cluster {
    async fn map(&self) -> ClusterMap {
        self.map.get(self.shared.components.service_map.of_cluster()).await
    }
}

async fn map_view(
    State(cluster): State<Arc<Cluster>>,
    Query(selection): Query<Selection>,
) -> Json<MapView> {
    let (layouts, next) = &mut *cluster.layouts.lock().await;
    sleep_until(*next).await;
    let map = cluster.map().await;
    let snapshot = Arc::clone(&cluster.shared.inputs.snapshots.borrow());
    let begin = Instant::now();
    let view = block_in_place(|| MapView::new(map, &snapshot, &selection, layouts));
    *next = begin + begin.elapsed() * 4;
    Json(view)
}

async fn problems(State(cluster): State<Arc<Cluster>>) -> Json<ClusterProblems> {
    Json(cluster.problems.get(Box::pin(requests::cluster_problems(&cluster.shared))).await)
}

/// Answers with finished lines. Bans stay out, because they name clients.
async fn events(State(cluster): State<Arc<Cluster>>) -> Json<Events> {
    let filter = EventFilter {
        since_ms: base::now_ms().saturating_sub(TIMELINE_MS),
        ..EventFilter::default()
    };
    let (mut all, of_bans) = (
        cluster.events.get(Box::pin(requests::cluster_events(&cluster.shared, filter))).await,
        history::Kind::BansChanged.code(),
    );
    all.events.retain(|it| it.code != of_bans);
    all.fold_job_runs();
    for event in &mut all.events {
        event.text = event.line();
    }
    Json(all)
}

#[derive(Serialize)]
struct TopView {
    #[serde(flatten)]
    top: Top,
    /// True if the clients' addresses have been removed.
    redacted: bool,
}

async fn top(
    State(cluster): State<Arc<Cluster>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Json<TopView> {
    let mut top =
        cluster.top.get(cluster.shared.components.clients.top(&TopRequest::default())).await;
    let redacted =
        !cluster.shared.inputs.config.http_show_clients && !is_local(peer.ip(), &headers);
    if redacted {
        for row in &mut top.clients {
            row.client.clear();
        }
    }
    Json(TopView { top, redacted })
}

/// Returns true for a browser on loopback. A reverse proxy connects from there too, and so does a foreign site in a local browser
/// after DNS rebinding. The headers give them away.
fn is_local(peer: IpAddr, headers: &HeaderMap) -> bool {
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    let authority =
        headers.get(header::HOST).and_then(|it| Authority::try_from(it.as_bytes()).ok());
    let host = authority.as_ref().map_or("", |it| it.host().trim_matches(['[', ']']));
    is_loopback(peer)
        && (host == "localhost" || host.parse().is_ok_and(is_loopback))
        && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// The earliest time for the next request to the members, and the answer to the last one if it was completed.
#[derive(Default)]
struct Cached<T>(Mutex<Option<(Instant, Option<T>)>>);

impl<T: Clone> Cached<T> {
    async fn get(&self, ask: impl Future<Output = T>) -> T {
        let mut last = self.0.lock().await;
        match &*last {
            Some((next, Some(answer))) if Instant::now() < *next => return answer.clone(),
            // A reader that hangs up cancels the request, and must not be able to repeat it at once.
            Some((next, _)) => sleep_until(*next).await,
            None => {}
        }
        *last = Some((Instant::now() + Duration::from_secs(1), None));
        let answer = ask.await;
        *last = Some((Instant::now() + MAX_AGE, Some(answer.clone())));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::{advance, timeout};

    use super::*;

    #[test]
    fn only_a_direct_browser_on_loopback_is_local() {
        for (peer, host, other, expected) in [
            ("127.0.0.1", "127.0.0.1:7947", "accept", true),
            ("::ffff:127.0.0.1", "localhost:8000", "accept", true),
            ("::1", "[::1]:7947", "accept", true),
            ("10.0.0.5", "localhost", "accept", false),
            ("127.0.0.1", "localhost.example.com", "accept", false),
            ("127.0.0.1", "", "accept", false),
            ("127.0.0.1", "localhost", "x-forwarded-for", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("host", host.parse().unwrap());
            headers.insert(other, "x".parse().unwrap());
            assert_eq!(
                is_local(peer.parse().unwrap(), &headers),
                expected,
                "{peer} {host} {other}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_an_answer_and_cannot_hurry_the_next() {
        let cached = Cached::default();
        assert_eq!([cached.get(ready(1)).await, cached.get(ready(2)).await], [1, 1]);
        advance(MAX_AGE).await;
        let begin = Instant::now();
        timeout(Duration::from_millis(10), cached.get(pending())).await.unwrap_err();
        assert_eq!(cached.get(ready(3)).await, 3);
        assert!(begin.elapsed() >= Duration::from_secs(1));
    }
}
