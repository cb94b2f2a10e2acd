//! The questions that agents ask each other over gossip's TCP connections.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use portolan_api::{Arrived, TraceFrontend};
use portolan_gossip::{FailureKind, Gossip, MemberState, StreamError};
use portolan_model::{AddressOptions, NodeId, ServiceId, Setting};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::views::{Facts, SwarmReport, diagnose};
use crate::agent::{monitor::half_open::Syn, shared::Shared};

/// The time for which a command on a worker waits for a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which a manager waits for its engine. A worker's question must end within [`MANAGER_TIMEOUT`].
const ENGINE_TIMEOUT: Duration = Duration::from_millis(600);
/// The age up to which a datagram shows that an agent lived while a connection to it failed.
const LIVENESS_WINDOW: Duration = Duration::from_secs(3);

/// A question that one agent asks another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Asks how the node serves a service, or one port of it. The answer is a
    /// [`portolan_api::NodeService`].
    Service { id: ServiceId, port: Option<TraceFrontend> },
    /// Asks for the node's records. The answer is a [`super::record_diff::Table`].
    Records { hash: u64 },
    /// Asks which packets of the asking node arrive. The answer is a [`Reached`].
    Packets { from: String },
    /// Asks a manager for the state of its Swarm. The answer is a [`SwarmReport`].
    Swarm,
    /// Asks for the node's problems. The answer is a list of [`portolan_api::Problem`].
    /// `swarm` saves each worker its own question to a manager.
    Problems { swarm: SwarmReport },
    /// Asks for the node's part of the map. The answer is a [`portolan_api::NodeMap`].
    Map,
    /// Asks the node to take part in a trial of encryption. The answer is a [`super::encryption_trial::Outcome`].
    Trial { setting: Setting },
    /// Asks if the node could hold a floating address. The answer is a [`crate::agent::kernel::floating::Survey`].
    Address { ip: IpAddr, options: AddressOptions, is_held: bool },
    /// Asks the node to test its next published ports. The answer is a [`super::port_test::Page`].
    Ports { after: Option<SocketAddr> },
    /// Asks the node to play the client in the asking node's test of its ports. The answer has a reply for each SYN.
    Dial { from: String, syns: Vec<Syn> },
}

/// The packets that arrive, and the problems that the asked node sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reached {
    pub arrived: Arrived,
    pub problems: Vec<String>,
}

/// Another node's answer.
#[derive(Debug)]
pub(crate) struct Answer<T> {
    pub answer: T,
    /// The duration of one round trip to the node.
    pub round_trip: Duration,
}

/// Collects the facts. On a manager that misses agents, adds the errors with which Swarm fails to start them.
pub(super) async fn facts_with_start_errors(shared: &Shared) -> Facts {
    let mut facts = Facts::gather(shared).await;
    if let Some((service, socket)) =
        facts.incomplete_agent_service().zip(shared.config.docker.socket())
    {
        let errors = portolan_docker::task_errors(socket, service);
        if let Ok(Ok(errors)) = tokio::time::timeout(ENGINE_TIMEOUT, errors).await {
            facts.set_start_errors(&errors);
        }
    }
    facts
}

/// Collects the facts. On a worker, adds what a manager knows of the Swarm, unless the manager's agent is silent or of
/// a version without this question.
pub(crate) async fn facts_with_swarm(shared: &Shared) -> Facts {
    let mut facts = facts_with_start_errors(shared).await;
    if let Some(manager) = facts.manager_to_ask() {
        let asked = ask(&shared.gossip, (&manager.name, manager.addr), &Question::Swarm);
        if let Ok(Ok(report)) = tokio::time::timeout(MANAGER_TIMEOUT, asked).await {
            facts.swarm = report.answer;
        }
    }
    facts
}

/// Asks another agent a question.
///
/// # Errors
/// Returns why there is no answer, and what to do.
pub(crate) async fn ask<T: DeserializeOwned>(
    gossip: &Gossip,
    (name, at): (&str, SocketAddr),
    question: &Question,
) -> Result<Answer<T>, String> {
    let question = serde_json::to_vec(question).map_err(|error| error.to_string())?;
    let node = NodeId::of_name(name);
    let answer = gossip.ask(gossip.stream_address(node, at).await, &question).await;
    let parsed = answer.and_then(|answer| {
        let parsed = serde_json::from_slice(&answer.bytes).map_err(|_| StreamError::Closed)?;
        Ok(Answer { answer: parsed, round_trip: answer.round_trip })
    });
    match parsed {
        Ok(answer) => Ok(answer),
        Err(error) => {
            let is_heard = if matches!(error, StreamError::Closed) {
                gossip
                    .view()
                    .borrow()
                    .members
                    .get(&node)
                    .is_some_and(|it| it.state == MemberState::Alive)
            } else {
                gossip.last_heard(node).await.is_some_and(|age| age < LIVENESS_WINDOW)
            };
            let reason = no_answer(at.port(), &error, is_heard);
            Err(format!("member {name} ({}): {reason}", at.ip()))
        }
    }
}

/// Says why a node does not answer, and what to do. `is_heard` is true if its agent takes part in gossip.
fn no_answer(port: u16, error: &StreamError, is_heard: bool) -> String {
    let seen = match (error, diagnose(FailureKind::of(error))) {
        (StreamError::OurKey(id), Some((seen, remedy))) => return format!("{seen} {id}; {remedy}"),
        (StreamError::Closed, _) if is_heard => {
            return "its agent does not understand the request; install the same version on both nodes".to_owned();
        }
        (_, Some((seen, remedy))) => return format!("{seen}; {remedy}"),
        (StreamError::Io(error), None) => format!("TCP port {port} cannot be reached ({error})"),
        (_, None) => format!("TCP port {port} does not answer"),
    };
    if is_heard {
        format!(
            "{seen}, although its gossip arrives over UDP; let the port through its firewall, and through the cloud's if there is one (docs/firewall.md)"
        )
    } else {
        format!(
            "{seen}; check that its machine runs; `tcpdump -ni any port {port}` there shows whether this node's packets arrive"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_a_living_agent_that_takes_no_connection_is_behind_a_firewall() {
        let blames = |error, is_heard| no_answer(7946, &error, is_heard).contains("firewall");
        assert!(blames(StreamError::Timeout, true) && !blames(StreamError::Timeout, false));
        let refused = StreamError::Io(ErrorKind::ConnectionRefused.into());
        for error in [refused, StreamError::Stalled, StreamError::Refused, StreamError::Decrypt] {
            assert!(!blames(error, true));
        }
    }
}
