//! The reason why a node has not done a step. It follows from the task's state and exit code, because the words of Docker's
//! errors change between versions.

use std::fmt;

use crate::{lines::last_line, manager::TaskStatus};

/// The exit code of every version of Portolan for a command or a flag that it does not know.
const USAGE_ERROR: i64 = 2;

/// Words of Docker's errors, each with its remedy.
const REMEDIES: [(&str, &str); 2] = [
    ("is not a shared", "run `mount --make-rshared /` on that node, now and after every boot"),
    (
        "when user namespaces are enabled",
        "with `userns-remap` the agent cannot be a service, so install the package on all nodes instead (docs/install.md)",
    ),
];

/// The reason why a node has not done a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// The service's constraints exclude the node.
    Unscheduled,
    /// Docker could not create the container, and has given this error.
    Rejected(String),
    /// The node does not have the image, and cannot pull it. Has Docker's error.
    NoImage(String),
    /// The image does not know the step.
    OldImage,
    /// The container did not start, or the step failed.
    Failed(String),
    /// The time is up, and Docker has not created the container. It pulls the image first, even if the node has it.
    Pulling,
    /// The time is up. The task was in this state.
    Late(String),
}

impl NoAnswer {
    /// Explains a task that has failed, or whose container Docker could not create. `log` is what its program has printed.
    pub(super) fn of_failed(status: &TaskStatus, log: &str) -> Self {
        if status.state == "rejected" || status.is_stuck() {
            return Self::Rejected(status.err.clone());
        }
        Self::Failed(last_line(log).map_or_else(|| with_remedy(&status.err), str::to_owned))
    }

    /// Like [`Self::of_failed`], for a task that runs a step. A step takes no input from the operator, so only another
    /// version calls its arguments wrong.
    pub(super) fn of_failed_step(status: &TaskStatus, log: &str) -> Self {
        if status.exit_code() == Some(USAGE_ERROR) {
            return Self::OldImage;
        }
        Self::of_failed(status, log)
    }

    /// Explains a node whose time is up, by the last status of its task.
    pub(super) fn of_late(status: Option<&TaskStatus>) -> Self {
        match status {
            None => Self::Late("no task".to_owned()),
            Some(status) if status.state == "preparing" => Self::Pulling,
            Some(status) => {
                let state = format!("its task is {} {}", status.state, status.err);
                Self::Late(state.trim_end().to_owned())
            }
        }
    }

    /// Corrects the reason of a node that is known to have the image.
    pub(super) fn with_image(self) -> Self {
        match self {
            // Docker rejects every container, for example on a full disk.
            Self::NoImage(error) => Self::Rejected(error),
            Self::Pulling => Self::Late("Docker is still waiting for a registry".to_owned()),
            other => other,
        }
    }

    /// Returns true if more time might have brought an answer.
    pub(super) const fn is_late(&self) -> bool {
        matches!(self, Self::Late(_) | Self::Pulling)
    }
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unscheduled => f.write_str("the service's constraints exclude the node"),
            Self::Rejected(error) => f.write_str(&with_remedy(error)),
            Self::NoImage(error) => {
                write!(f, "the node does not have the image and cannot pull it: {error}")
            }
            Self::OldImage => f.write_str("the image is too old for `portolan swarm`"),
            Self::Failed(reason) => f.write_str(reason),
            Self::Pulling => f.write_str(
                "timed out (Docker is still trying to pull the image); use `docker load` if the node lacks the image, or else increase --timeout",
            ),
            Self::Late(state) => {
                write!(f, "timed out ({state}); increase --timeout to wait longer")
            }
        }
    }
}

fn with_remedy(error: &str) -> String {
    let text = format!("Docker cannot run the container: {error}");
    match REMEDIES.iter().find(|(words, _)| error.contains(words)) {
        Some((_, remedy)) => format!("{text}; {remedy}"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::manager::Task;

    /// Returns the status of a task that Docker 29.7.2 has reported.
    fn recorded(name: &str) -> TaskStatus {
        let tasks = include_str!("../../docker/tests/data/tasks-29.json");
        let tasks: Value = serde_json::from_str(tasks).unwrap();
        serde_json::from_value::<Task>(tasks[name].clone()).unwrap().status
    }

    #[test]
    fn docker_29_rejects_a_task_without_its_image_or_keeps_preparing_it() {
        for name in ["registry refuses", "no name server", "silent registry", "missing mount"] {
            let status = recorded(name);
            assert!(status.state == "rejected" || status.is_stuck(), "{name}");
            assert_eq!(NoAnswer::of_failed_step(&status, ""), NoAnswer::Rejected(status.err));
        }
        let mut pulling = recorded("silent registry");
        pulling.err.clear();
        assert!(!pulling.is_stuck());
        assert_eq!(NoAnswer::of_late(Some(&pulling)), NoAnswer::Pulling);
    }

    #[test]
    fn the_exit_code_decides_whatever_the_words_are() {
        let reworded = |name| {
            let mut status = recorded(name);
            status.err = "other words".into();
            status
        };
        let failed = |line: &str| NoAnswer::Failed(line.to_owned());
        assert_eq!(NoAnswer::of_failed_step(&reworded("exit 2"), "usage"), NoAnswer::OldImage);
        // An agent exits with 2 for a wrong variable.
        assert_eq!(NoAnswer::of_failed(&reworded("exit 2"), "wrong key"), failed("wrong key"));
        assert_eq!(NoAnswer::of_failed_step(&reworded("exit 1"), "a\nno nft"), failed("no nft"));
        assert_eq!(
            NoAnswer::of_failed_step(&reworded("missing program"), ""),
            failed("Docker cannot run the container: other words")
        );
    }
}
