//! The questions that agents ask each other over gossip's TCP connections.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use portolan_api::{Arrived, TraceFrontend};
use portolan_gossip::{Gossip, StreamError};
use portolan_model::{AddressOptions, NodeId, ServiceId, Setting};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::mpsc, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{encryption_trial, path_test, record_diff, views::Facts};
use crate::agent::{kernel::floating::survey, shared::Shared};

/// The time for which a command on a worker waits for a manager.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A question that one agent asks another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Asks how the node serves a service, or one port of it. The answer is a
    /// [`portolan_api::NodeService`].
    Service { id: ServiceId, port: Option<TraceFrontend> },
    /// Asks for the node's records. The answer is a [`record_diff::Table`].
    Records { hash: u64 },
    /// Asks which packets of the asking node arrive. The answer is a [`Reached`].
    Packets { from: String },
    /// Asks a manager for the state of its Swarm. The answer is a [`super::views::SwarmReport`].
    Swarm,
    /// Asks the node to take part in a trial of encryption. The answer is a [`encryption_trial::Outcome`].
    Trial { setting: Setting },
    /// Asks if the node could hold a floating address. The answer is a [`crate::agent::kernel::floating::Survey`].
    Address { ip: IpAddr, options: AddressOptions, is_held: bool },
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

/// Answers the questions of other agents until it is told to end.
pub(crate) async fn follow(
    shared: Shared,
    mut questions: mpsc::Receiver<portolan_gossip::Question>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut answers = JoinSet::new();
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            question = questions.recv() => {
                let Some(question) = question else {
                    // Gossip ends before the agent does.
                    ends.cancelled().await;
                    return Ok(());
                };
                let shared = shared.clone();
                answers.spawn(async move {
                    // If there is no answer, the other node learns that this one does not
                    // understand the question.
                    if let Some(answer) = answer(&shared, &question.bytes).await {
                        question.answer(answer.into());
                    }
                });
            }
            Some(_) = answers.join_next() => {}
        }
    }
}

async fn answer(shared: &Shared, question: &[u8]) -> Option<Vec<u8>> {
    let answer = match serde_json::from_slice(question).ok()? {
        Question::Service { id, port } => {
            let (facts, stats) = (Facts::gather(shared).await, shared.plane.stats().await);
            serde_json::to_vec(&facts.node_service(&id, port, &stats))
        }
        Question::Swarm => serde_json::to_vec(&Facts::gather(shared).await.swarm),
        Question::Trial { setting } => {
            serde_json::to_vec(&encryption_trial::take_part(shared, setting).await)
        }
        Question::Address { ip, options, is_held } => {
            serde_json::to_vec(&survey(&shared.config, ip, &options, is_held).await)
        }
        Question::Records { hash } => serde_json::to_vec(&record_diff::table(&shared.view(), hash)),
        Question::Packets { from } => {
            let from = NodeId::of_name(&from);
            let begin = Instant::now();
            let arrived = path_test::exchange(shared, from, begin, std::future::ready(())).await.0;
            let problems = Facts::gather(shared).await.packet_problems(from, arrived);
            serde_json::to_vec(&Reached { arrived, problems })
        }
    };
    answer.ok()
}

/// Collects the facts. On a worker, adds what a manager knows of the Swarm, unless the manager's agent is silent or of
/// a version without this question.
pub(crate) async fn facts_with_swarm(shared: &Shared) -> Facts {
    let mut facts = Facts::gather(shared).await;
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
    let wrong = |error| no_answer(name, at, &error);
    let question = serde_json::to_vec(question).map_err(|error| error.to_string())?;
    let way = gossip.stream_address(NodeId::of_name(name), at).await;
    let answer = gossip.ask(way, &question).await.map_err(wrong)?;
    let parsed = serde_json::from_slice(&answer.bytes);
    let parsed = parsed.map_err(|_| wrong(StreamError::Closed))?;
    Ok(Answer { answer: parsed, round_trip: answer.round_trip })
}

/// Says why a node does not answer, and what to do.
fn no_answer(name: &str, at: SocketAddr, error: &StreamError) -> String {
    let (ip, port) = (at.ip(), at.port());
    let reason = match error {
        StreamError::OurKey(id) => format!(
            "its agent does not have this node's gossip key {id}; give both nodes the same key (`portolan keys` lists them)"
        ),
        StreamError::Timeout => format!(
            "TCP port {port} does not answer; start the node if it is down, or let the port through its firewall, and through the cloud's if there is one (docs/firewall.md)"
        ),
        StreamError::Io(error) => format!(
            "TCP port {port} cannot be reached ({error}); start the agent there, or let the port through the node's firewall"
        ),
        StreamError::Decrypt => {
            "it belongs to another cluster; give both nodes the same --cluster".to_owned()
        }
        StreamError::Closed => {
            "its agent does not understand the request; install the same version on both nodes"
                .to_owned()
        }
        _ => error.to_string(),
    };
    format!("member {name} ({ip}): {reason}")
}
