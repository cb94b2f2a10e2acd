//! The variables of the environment that select what a run does.

use std::{env, fmt, time::Duration};

use anyhow::{Context, Result};

/// A group of observations with its own containers and its own order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Matrix,
    Inside,
    Ports,
    Names,
    Sockets,
    Servers,
    Changes,
}

impl Subject {
    const ALL: [Self; 7] = [
        Self::Matrix,
        Self::Inside,
        Self::Ports,
        Self::Names,
        Self::Sockets,
        Self::Servers,
        Self::Changes,
    ];

    /// Returns the subjects in `PARITY_SUBJECTS`, or all.
    pub(crate) fn selected() -> Result<Vec<Self>> {
        let names = list("PARITY_SUBJECTS");
        if names.is_empty() {
            return Ok(Self::ALL.to_vec());
        }

        let parse = |name: &String| {
            let subject = Self::ALL.into_iter().find(|subject| subject.to_string() == *name);
            subject.with_context(|| {
                format!("unknown subject {name}: use matrix, inside, ports, names, sockets, servers or changes")
            })
        };
        names.iter().map(parse).collect()
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Matrix => "matrix",
            Self::Inside => "inside",
            Self::Ports => "ports",
            Self::Names => "names",
            Self::Sockets => "sockets",
            Self::Servers => "servers",
            Self::Changes => "changes",
        })
    }
}

/// Returns the comma-separated words of a variable, or none if it is not set.
pub(crate) fn list(variable: &str) -> Vec<String> {
    let value = env::var(variable).unwrap_or_default();
    value.split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Returns true if the run stops after Docker's half.
pub(crate) fn is_docker_only() -> bool {
    !list("PARITY_DOCKER_ONLY").is_empty()
}

/// Stretches a timeout by `PORTOLAN_TEST_SLOWNESS`, as `wait_until` does with its deadline.
pub(crate) fn stretched(timeout: Duration) -> Duration {
    let factor = env::var("PORTOLAN_TEST_SLOWNESS").ok().and_then(|text| text.parse().ok());
    timeout * factor.unwrap_or(1)
}
