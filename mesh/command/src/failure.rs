//! Errors of commands, and their exit codes.

use std::process::ExitCode;

use portolan_config::ConfigProblem;
use portolan_model::with_causes;

use crate::client::ClientError;

/// The reason why a command failed, with the lines to print.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The command was tried and failed, or the agent refused it.
    Failed(Vec<String>),
    /// An argument or a file is wrong. Nothing was tried.
    Input(Vec<String>),
    /// No agent answers at the socket.
    Unreachable(String),
}

impl Failure {
    /// Creates [`Self::Failed`] with one line.
    pub fn failed(line: impl Into<String>) -> Self {
        Self::Failed(vec![line.into()])
    }

    /// Creates [`Self::Input`] with one line.
    pub fn input(line: impl Into<String>) -> Self {
        Self::Input(vec![line.into()])
    }

    /// Returns the exit code, which scripts use.
    pub fn code(&self) -> ExitCode {
        ExitCode::from(match self {
            Self::Failed(_) => 1,
            Self::Input(_) => 2,
            Self::Unreachable(_) => 3,
        })
    }

    /// Returns the lines to print. Lines about wrong input already begin with the place of the
    /// error. The others get the prefix `portolan: `.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Input(lines) => lines.clone(),
            Self::Failed(lines) => lines.iter().map(|line| format!("portolan: {line}")).collect(),
            Self::Unreachable(line) => vec![format!("portolan: {line}")],
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused(body) => Self::Failed(body.errors),
            ClientError::Unreachable { .. } => Self::Unreachable(error.to_string()),
            ClientError::Broken { .. } | ClientError::Timeout { .. } => {
                Self::Failed(vec![with_causes(&error)])
            }
        }
    }
}

impl From<Vec<ConfigProblem>> for Failure {
    fn from(problems: Vec<ConfigProblem>) -> Self {
        Self::Input(problems.iter().map(ToString::to_string).collect())
    }
}
