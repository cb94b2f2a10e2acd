//! The requests that show and switch encryption.

use axum::{Json, extract::State, http::StatusCode};
use base::Inputs;
use encryption::{Cluster, Outcome, SwitchError};
use portolan_api::{EncryptionReport, SwitchEncryption};
use portolan_model::{DockerSetting, Setting};

use super::refusal::{Answer, Body, Refusal, ask, needs_signer};
use crate::{runner::Command, shared::Shared, views::Facts};

/// A line of the refusal of a switch whose causes are known and do not pass, such as a kernel without WireGuard.
const LASTING_CAUSES: &str = "fix these problems before you try again";

pub(super) async fn report(State(shared): State<Shared>) -> Json<EncryptionReport> {
    Json(Facts::gather(&shared).await.encryption().summary())
}

pub(super) async fn switch(
    State(shared): State<Shared>,
    Body(request): Body<SwitchEncryption>,
) -> Answer<EncryptionReport> {
    needs_signer(&shared, "switching encryption")?;
    if !shared.snapshot().synced {
        let error = "this node has not received the cluster's state yet; see `portolan status`";
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error));
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "a trial has to end, also if the user stops waiting"
    )]
    let switched = tokio::spawn(async move {
        encryption::switch(&shared, request).await?;
        Ok(report(State(shared)).await)
    });
    switched.await.map_err(|_| Refusal::ending())?
}

impl Cluster for Shared {
    fn inputs(&self) -> &Inputs {
        &self.inputs
    }

    async fn advance(&self, setting: Setting) -> Result<(), SwitchError> {
        let done = ask(self, |reply| Command::Encryption(setting, reply)).await;
        done.map_err(|_| SwitchError::Ending)?.map_err(SwitchError::Incomplete)
    }

    async fn advance_docker(&self, setting: DockerSetting) -> Result<(), SwitchError> {
        let done = ask(self, |reply| Command::DockerEncryption(setting, reply)).await;
        done.map_err(|_| SwitchError::Ending)?.map_err(SwitchError::Incomplete)
    }

    async fn trial_round(&self, setting: Setting) -> Vec<(String, Outcome)> {
        self.components.encryption.trial_round(setting).await
    }
}

impl From<SwitchError> for Refusal {
    fn from(error: SwitchError) -> Self {
        match error {
            SwitchError::Blocked(obstacles) => {
                let mut errors = obstacles.lines.clone();
                errors.extend(obstacles.are_lasting.then(|| LASTING_CAUSES.to_owned()));
                errors.push("nothing has changed".to_owned());
                Self { status: StatusCode::CONFLICT, errors, obstacles: Some(obstacles) }
            }
            SwitchError::Incomplete(errors) => Self::all(StatusCode::CONFLICT, errors),
            SwitchError::Ending => Self::ending(),
        }
    }
}
