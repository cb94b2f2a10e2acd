//! Answers the [questions](super::questions) of other agents.

use portolan_model::NodeId;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    encryption_trial, path_test, port_test,
    questions::{Question, Reached, facts_with_start_errors},
    record_diff,
    views::Facts,
};
use crate::agent::shared::Shared;

/// The maximum number of problems in an answer, which has to fit into one message.
const MAX_PROBLEMS: usize = 1000;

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
        Question::Swarm => serde_json::to_vec(&facts_with_start_errors(shared).await.swarm),
        Question::Problems { swarm } => {
            let mut facts = facts_with_start_errors(shared).await;
            if facts.manager_to_ask().is_some() {
                facts.swarm = swarm;
            }
            let mut problems = facts.problems();
            problems.sort_by_key(|problem| problem.severity);
            problems.truncate(MAX_PROBLEMS);
            serde_json::to_vec(&problems)
        }
        Question::Map => serde_json::to_vec(&shared.map.rows().await),
        Question::Trial { setting } => {
            serde_json::to_vec(&encryption_trial::take_part(shared, setting).await)
        }
        Question::Address { ip, options, is_held } => serde_json::to_vec(
            &shared.floating.survey(&shared.config, (ip, &options), is_held).await,
        ),
        Question::Ports { after } => serde_json::to_vec(&port_test::page(shared, after).await),
        Question::Dial { from, syns } => {
            serde_json::to_vec(&port_test::dial(shared, &from, &syns).await)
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
