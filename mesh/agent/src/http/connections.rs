//! An HTTP/1 server with limits against hostile clients.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{Router, extract::ConnectInfo, serve::Listener};
use hyper::{
    Request,
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// The timeout for a request's head, and for silence between two requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of header lines in a request.
const MAX_HEADERS: usize = 64;
/// The maximum size of a request's head, in bytes.
const MAX_HEAD: usize = 16 * 1024;
/// The time that running requests have to finish once the agent ends.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The time that a client which has just connected has for its request then.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);

/// The limits of a server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// The maximum number of simultaneous connections. Further clients wait.
    pub connections: usize,
    /// The maximum duration of a connection. `None` means no limit.
    pub lifetime: Option<Duration>,
}

/// Serves until cancelled, and then until the running requests are answered.
pub(crate) async fn serve<L: Listener<Addr: Clone + Sync>>(
    mut listener: L,
    router: Router,
    limits: Limits,
    cancel: &CancellationToken,
) {
    let permits = Arc::new(Semaphore::new(limits.connections));
    let mut connections = JoinSet::new();
    loop {
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            (permit, listener.accept().await)
        };
        tokio::select! {
            () = cancel.cancelled() => break,
            Some(_) = connections.join_next() => {}
            (permit, (io, peer)) = accepted => {
                let connection = connection(io, peer, router.clone(), limits, cancel.clone());
                connections.spawn(async move {
                    connection.await;
                    drop(permit);
                });
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

/// Serves one connection. Ignores its errors, because the client notices them itself.
async fn connection(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: impl Clone + Send + Sync + 'static,
    router: Router,
    limits: Limits,
    cancel: CancellationToken,
) {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEAD);
    let (router, asked) = (TowerToHyperService::new(router), CancellationToken::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer.clone()));
        asked.cancel();
        router.call(request)
    });
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    let expired = async {
        match limits.lifetime {
            Some(lifetime) => tokio::time::sleep(lifetime).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = connection.as_mut() => return,
        () = expired => {}
        () = async {
            cancel.cancelled().await;
            drop(timeout(FIRST_REQUEST_TIMEOUT, asked.cancelled()).await);
        } => {}
    }
    connection.as_mut().graceful_shutdown();
    drop(timeout(GRACE_PERIOD, connection).await);
}
