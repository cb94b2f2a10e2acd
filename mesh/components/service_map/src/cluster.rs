//! Collects the map of all members.

use futures_util::future::join_all;
use portolan_api::{ClusterMap, NodeMap};

use super::questions::{self, Question};
use crate::agent::shared::Shared;

/// Asks all members at once, so that the timeouts of silent ones do not add up.
pub(super) async fn of_cluster(shared: &Shared) -> ClusterMap {
    let view = shared.view();
    let answers = view.remaining().map(async |(id, member)| {
        let answer = if id == view.me {
            Ok(shared.map.rows().await)
        } else {
            let asked = questions::ask::<NodeMap>(
                &shared.gossip,
                (&member.name, member.addr),
                &Question::Map,
            );
            asked.await.map(|answer| answer.answer)
        };
        (member.name.clone(), answer)
    });
    ClusterMap::merge(join_all(answers).await)
}
