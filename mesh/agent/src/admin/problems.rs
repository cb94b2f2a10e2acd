//! Collects the problems of all members.

use axum::{Json, extract::State};
use futures_util::future::join_all;
use portolan_api::{ClusterProblems, Problem};

use crate::agent::{
    serve::questions::{self, Question},
    shared::Shared,
};

/// Asks all members at once, so that the timeouts of silent ones do not add up.
pub(super) async fn of_cluster(State(shared): State<Shared>) -> Json<ClusterProblems> {
    let facts = questions::facts_with_swarm(&shared).await;
    let (view, question) = (&facts.view, Question::Problems { swarm: facts.swarm.clone() });
    let answers = view.remaining().filter(|(id, _)| *id != view.me).map(async |(_, member)| {
        let peer = (member.name.as_str(), member.addr);
        let answer = questions::ask::<Vec<Problem>>(&shared.gossip, peer, &question).await;
        (member.name.clone(), answer.map(|answer| answer.answer))
    });
    let answers = join_all(answers).await;
    let own = (shared.config.name.clone(), Ok(facts.problems()));
    Json(ClusterProblems::merge([own].into_iter().chain(answers)))
}
