//! Collects the problems of all members.

use axum::{Json, extract::State};
use portolan_api::ClusterProblems;

use crate::{
    requests::{self, ProblemsRequest},
    shared::Shared,
};

pub(super) async fn of_cluster(State(shared): State<Shared>) -> Json<ClusterProblems> {
    let facts = requests::facts_with_swarm(&shared).await;
    let request = ProblemsRequest { swarm: facts.swarm.clone() };
    let answers = shared.peers.ask_all(&request, |_| true).await;
    let own = (shared.inputs.config.name.clone(), Ok(facts.problems()));
    Json(ClusterProblems::merge([own].into_iter().chain(answers)))
}
