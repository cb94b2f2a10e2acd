//! The parts that all handlers share: the parsing of bodies, the way to the runner, and error answers.

use axum::{
    Json,
    body::Bytes,
    extract::{FromRequest, Request},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use portolan_api::{ErrorBody, Obstacles};
use portolan_gossip::KeyError;
use portolan_model::with_causes;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use crate::{
    runner::{Command, Reply},
    shared::Shared,
};

/// The maximum size of a request body, in bytes. It fits the largest stack file, which has 4 MiB,
/// with its characters escaped.
pub(super) const MAX_BODY: usize = 8 << 20;

/// An error for the client: a status, and lines that say what is wrong and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub status: StatusCode,
    pub errors: Vec<String>,
    pub obstacles: Option<Obstacles>,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, error: impl Into<String>) -> Self {
        Self::all(status, vec![error.into()])
    }

    /// Creates an answer with several errors.
    pub(super) const fn all(status: StatusCode, errors: Vec<String>) -> Self {
        Self { status, errors, obstacles: None }
    }

    /// Creates the answer to an invalid request.
    pub(super) fn bad_input(error: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error)
    }

    /// Creates the answer of an agent that is about to end and takes no more commands.
    pub(super) fn ending() -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is shutting down; start it again first",
        )
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Self { status, errors, obstacles } = self;
        (status, Json(ErrorBody { errors, obstacles })).into_response()
    }
}

impl From<KeyError> for Refusal {
    fn from(error: KeyError) -> Self {
        let status = match &error {
            KeyError::Format | KeyError::Zero | KeyError::Id => StatusCode::BAD_REQUEST,
            KeyError::Missing(_) => StatusCode::NOT_FOUND,
            KeyError::TooMany
            | KeyError::Duplicate(_)
            | KeyError::Primary(_)
            | KeyError::Identities
            | KeyError::Insecure => StatusCode::CONFLICT,
            KeyError::Ended => return Self::ending(),
            KeyError::Line { .. }
            | KeyError::Empty
            | KeyError::File { .. }
            | KeyError::ReadOnly { .. }
            | KeyError::Random(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, with_causes(&error))
    }
}

/// A JSON body with any content type.
pub(super) struct Body<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, state: &S) -> Result<Self, Refusal> {
        let bytes = Bytes::from_request(request, state).await.map_err(|rejection| {
            let error = match rejection.status() {
                StatusCode::PAYLOAD_TOO_LARGE => {
                    format!("the request is longer than {MAX_BODY} bytes")
                }
                _ => rejection.body_text(),
            };
            Refusal::new(rejection.status(), error)
        })?;
        match Json::from_bytes(&bytes) {
            Ok(Json(body)) => Ok(Self(body)),
            Err(rejection) => Err(Refusal::bad_input(rejection.body_text())),
        }
    }
}

pub(super) type Answer<T> = Result<Json<T>, Refusal>;

/// Sends a command to the runner and waits for its answer, and until the disk has taken or refused the change.
pub(super) async fn ask<T>(
    shared: &Shared,
    command: impl FnOnce(Reply<T>) -> Command,
) -> Result<Result<T, Vec<String>>, Refusal> {
    let (reply, answer) = oneshot::channel();
    shared.commands.send(command(reply)).await.map_err(|_| Refusal::ending())?;
    let answer = answer.await.map_err(|_| Refusal::ending())?;
    if answer.is_ok() {
        shared.disk.settled().await;
    }
    Ok(answer)
}

/// Refuses an action on a restricted worker.
pub(super) fn needs_signer(shared: &Shared, action: &str) -> Result<(), Refusal> {
    shared
        .snapshot()
        .needs_signer(action)
        .map_err(|error| Refusal::new(StatusCode::FORBIDDEN, error))
}
