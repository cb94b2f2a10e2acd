//! The server for Docker's calls.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{ACCEPT, CONTENT_TYPE},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{net::UnixListener, task::JoinSet};

use crate::{
    Agent, Call, Scope,
    call::{MEDIA_TYPE, allocated_before},
};

/// The longest call, in bytes.
const MAX_CALL: usize = 1 << 20;

/// The plugin's settings.
#[derive(Debug, Clone)]
pub struct Plugin {
    /// The client of the node's agent.
    pub agent: Agent,
    /// The scope of networks.
    pub scope: Scope,
}

/// Serves all connections and never returns. If the future is dropped, Docker sees open calls fail.
pub async fn serve(listener: UnixListener, plugin: Plugin) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                // Ignore a client that disconnected before it was accepted.
                let Ok((stream, _)) = accepted else { continue };
                let plugin = plugin.clone();
                connections.spawn(async move {
                    let service = service_fn(|request| plugin.answer(request));
                    let io = TokioIo::new(stream);
                    // Ignore errors: Docker sees them too.
                    let _ended = http1::Builder::new().serve_connection(io, service).await;
                });
            }
        }
    }
}

impl Plugin {
    async fn answer(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let accepts = request.headers().get(ACCEPT).and_then(|kind| kind.to_str().ok());
        let call = Call::of(request.uri().path(), accepts, self.scope);
        let (status, body) = match call {
            Call::Answer(answer) => (StatusCode::OK, answer.to_string().into()),
            Call::Agent { name, patience } => {
                match Limited::new(request.into_body(), MAX_CALL).collect().await {
                    Ok(body) => self.pass_on(name, body.to_bytes(), patience).await,
                    Err(error) => failure(StatusCode::BAD_REQUEST, &error.to_string()),
                }
            }
            Call::Unknown(what) => failure(
                StatusCode::NOT_FOUND,
                &format!(
                    "the plugin portolan {} does not support {what}; it needs Docker 20.10 or later, \
                     and a newer engine may need a newer plugin",
                    env!("CARGO_PKG_VERSION")
                ),
            ),
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        let kind = hyper::header::HeaderValue::from_static(MEDIA_TYPE);
        response.headers_mut().insert(CONTENT_TYPE, kind);
        Ok(response)
    }

    async fn pass_on(&self, name: &str, body: Bytes, patience: Duration) -> (StatusCode, Bytes) {
        if let Some(answer) = allocated_before(name, &body) {
            return (StatusCode::OK, answer.to_string().into());
        }
        match self.agent.ask(name, body, patience).await {
            Ok(answer) => (StatusCode::OK, answer),
            Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }
}

/// Returns an error in the form that Docker shows to the user.
fn failure(status: StatusCode, error: &str) -> (StatusCode, Bytes) {
    (status, json!({ "Err": error }).to_string().into())
}
