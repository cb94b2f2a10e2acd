//! Collects the problems of all members.

use axum::{Json, extract::State};
use futures_util::future::join_all;
use portolan_api::{ClusterProblems, Problem};
use portolan_gossip::{Member, MemberState};

use crate::agent::{
    serve::questions::{self, Question},
    shared::Shared,
};

/// Asks all members at once, so that the timeouts of silent ones do not add up.
pub(super) async fn of_cluster(State(shared): State<Shared>) -> Json<ClusterProblems> {
    let facts = questions::facts_with_swarm(&shared).await;
    let (view, question) = (&facts.view, Question::Problems { swarm: facts.swarm.clone() });
    let others = view
        .members
        .iter()
        .filter(|(id, member)| **id != view.me && member.state != MemberState::Left);
    let mut others: Vec<&Member> = others.map(|(_, member)| member).collect();
    others.sort_by_key(|member| &member.name);
    let answers = others.into_iter().map(async |member| {
        let peer = (member.name.as_str(), member.addr);
        let answer = questions::ask::<Vec<Problem>>(&shared.gossip, peer, &question).await;
        (member.name.clone(), answer.map(|answer| answer.answer))
    });
    let answers = join_all(answers).await;
    let own = (shared.config.name.clone(), Ok(facts.problems()));
    Json(ClusterProblems::merge([own].into_iter().chain(answers)))
}
