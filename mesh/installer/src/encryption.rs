//! Turns encryption on in a new installation, through the agent of one manager. Later runs try again until it is on.

use std::time::Duration;

use anyhow::Result;
use portolan_api::{EncryptionReport, ErrorBody, Obstacles, SwitchEncryption};
use portolan_command::client::{Client, ClientError, SWITCH_TIMEOUT};
use serde::{Deserialize, Serialize};

use crate::{
    job::{self, Job, Outcome},
    lines::say,
    manager::{Manager, Node},
    spec::Spec,
};

const PATH: &str = "/v1/encryption";
/// A marker in the step's answer if its obstacles may pass. The answer is a list of lines, because the installer of 0.8
/// reads it too.
const MAY_PASS: &str = "the cause may pass";

/// The encryption of the overlay, as a node reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    /// The overlay is encrypted.
    On,
    /// An operator has run `portolan encryption off`.
    TurnedOff,
    /// No attempt was made, or the last one has failed.
    Pending,
}

/// The end of an attempt to encrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    Encrypted,
    /// A node cannot encrypt, for a known reason. The Swarm works without encryption too.
    Impossible,
    /// The attempt has ended without a known reason, so the installation is not finished.
    Unfinished,
}

/// Returns true if the nodes are in clear text, and nobody has chosen that. If no agent has told its state,
/// only an unfinished installation gets an attempt.
pub(super) fn is_due(
    wanted: Option<bool>,
    is_unfinished: bool,
    states: impl IntoIterator<Item = Option<State>>,
) -> bool {
    let known: Vec<State> = states.into_iter().flatten().collect();
    // An installation of 0.2, or one by hand, does not say what it wants.
    wanted.unwrap_or(is_unfinished)
        && (is_unfinished || !known.is_empty())
        && known.iter().all(|state| *state == State::Pending)
}

/// Tries to encrypt the overlay, and prints the result with its reasons.
pub(super) async fn turn_on(
    manager: &Manager,
    spec: &Spec,
    node: &Node,
    timeout: Duration,
) -> Result<Attempt> {
    let mut spec = spec.clone();
    spec.place_on(&node.id);
    let mut job = Job::start(manager, &spec.job("encrypt", &[]), &[node], timeout).await?;
    job.allow(SWITCH_TIMEOUT);
    let outcome = loop {
        if let Some((_, outcome)) = job.poll().await?.pop() {
            break outcome;
        }
    };
    job.remove().await?;
    let (attempt, obstacles) = judge(&node.name, outcome);
    say("");
    say(match attempt {
        Attempt::Encrypted => "The overlay is encrypted with WireGuard",
        Attempt::Impossible => {
            "The overlay is not encrypted. Fix the following, then run `portolan encryption on`:"
        }
        Attempt::Unfinished => "The overlay is not encrypted on all nodes yet:",
    });
    for obstacle in obstacles {
        say(&format!("  {obstacle}"));
    }
    if attempt == Attempt::Encrypted {
        say(
            "Traffic between services is not encrypted: `portolan encryption on --docker` encrypts Docker's networks too.",
        );
        say(
            "That traffic is then limited to WireGuard's speed, and a rebooted node cannot reach other nodes until its agent starts.",
        );
    }
    Ok(attempt)
}

/// Returns Docker's networks to clear text through the agent of one node, before the agents are removed one by one.
pub(super) async fn open_docker(
    manager: &Manager,
    spec: &Spec,
    node: &Node,
    timeout: Duration,
) -> Result<()> {
    say("Turning off encryption on Docker's networks");
    let mut spec = spec.clone();
    spec.place_on(&node.id);
    for (node, done) in job::run::<bool>(manager, &spec, ("decrypt", &[]), &[node], timeout).await?
    {
        if let Err(reason) = done {
            node.say(&format!("traffic on Docker's networks may be interrupted until all nodes are cleaned up: {reason}"));
        }
    }
    Ok(())
}

/// Does that job on its node.
pub(super) async fn open_docker_step(client: Client) -> Result<bool> {
    let off = SwitchEncryption { on: false, force: true, docker: true };
    client.with_timeout(SWITCH_TIMEOUT).post::<EncryptionReport>(PATH, &off).await?;
    Ok(true)
}

/// Returns true if the node has an agent, and that encrypts Docker's networks.
pub(super) async fn covers_docker(client: &Client) -> bool {
    client.get(PATH).await.is_ok_and(|report: EncryptionReport| report.docker)
}

/// Does the job on its node. Returns the obstacles.
pub(super) async fn step(client: Client) -> Result<Vec<String>> {
    let on = SwitchEncryption { on: true, force: false, docker: false };
    match client.with_timeout(SWITCH_TIMEOUT).post::<EncryptionReport>(PATH, &on).await {
        Ok(_) => Ok(Vec::new()),
        Err(ClientError::Refused(body)) => Ok(answer(body)),
        Err(error) => Err(error.into()),
    }
}

/// Asks the node's agent for the state.
pub(super) async fn state(client: &Client) -> Option<State> {
    let report: EncryptionReport = client.get(PATH).await.ok()?;
    Some(match report.state.as_str() {
        _ if report.turned_off => State::TurnedOff,
        "starting" | "on" => State::On,
        _ => State::Pending,
    })
}

/// Turns the agent's refusal into the step's answer.
fn answer(refusal: ErrorBody) -> Vec<String> {
    let Obstacles { mut lines, are_lasting } =
        refusal.obstacles.unwrap_or(Obstacles { lines: refusal.errors, are_lasting: false });
    lines.extend((!are_lasting).then(|| MAY_PASS.to_owned()));
    lines
}

/// Returns the end of the attempt on a node, and the obstacles to show.
fn judge(node: &str, outcome: Outcome<Vec<String>>) -> (Attempt, Vec<String>) {
    let mut lines = match outcome {
        Ok(lines) if lines.is_empty() => return (Attempt::Encrypted, lines),
        Ok(lines) => lines,
        Err(reason) => return (Attempt::Unfinished, vec![format!("node {node}: {reason}")]),
    };
    let may_pass = lines.iter().any(|line| line == MAY_PASS);
    lines.retain(|line| line != MAY_PASS);
    (if may_pass { Attempt::Unfinished } else { Attempt::Impossible }, lines)
}

#[cfg(test)]
mod tests {
    use super::{
        State::{On, Pending, TurnedOff},
        *,
    };

    #[test]
    fn a_later_run_tries_again_unless_somebody_chose_clear_text() {
        assert!(is_due(Some(true), false, [Some(Pending); 2]));
        for is_unfinished in [false, true] {
            assert!(!is_due(Some(false), is_unfinished, [Some(Pending); 2]));
            assert!(!is_due(Some(true), is_unfinished, [Some(Pending), Some(TurnedOff)]));
            assert!(!is_due(Some(true), is_unfinished, [Some(On); 2]));
            // The upgrade of a finished installation of 0.2 changes nothing.
            assert_eq!(is_due(None, is_unfinished, [Some(Pending); 2]), is_unfinished);
            assert_eq!(is_due(Some(true), is_unfinished, [None; 2]), is_unfinished);
        }
    }

    #[test]
    fn only_a_lasting_cause_finishes_an_installation_without_encryption() {
        let cause = vec!["why".to_owned()];
        let refused = |are_lasting| {
            let obstacles = Some(Obstacles { lines: cause.clone(), are_lasting });
            judge("n1", Ok(answer(ErrorBody { errors: vec!["for people".into()], obstacles })))
        };
        assert_eq!(refused(true), (Attempt::Impossible, cause.clone()));
        assert_eq!(refused(false), (Attempt::Unfinished, cause));
        assert_eq!(judge("n1", Err(job::NoAnswer::Late("running".into()))).0, Attempt::Unfinished);
        assert_eq!(judge("n1", Ok(Vec::new())).0, Attempt::Encrypted);
    }
}
