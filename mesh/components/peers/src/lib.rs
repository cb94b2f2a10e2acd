//! Typed requests to other agents, over gossip's TCP connections.
//!
//! A component defines a [`Request`], and sends it with [`Peers`]. Every request has a timeout, and [`fan_out`] bounds their
//! number. The agent's `answers.rs` passes incoming requests to their components.

mod diagnosis;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use portolan_gossip::{Gossip, Member, MemberState, StreamError};
use portolan_model::{NodeId, Snapshot};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

pub use diagnosis::diagnose;

/// The number of nodes that one command asks at the same time.
const MAX_CONCURRENT: usize = 128;
/// The age up to which a datagram shows that an agent lived while a connection to it failed.
const LIVENESS_WINDOW: Duration = Duration::from_secs(3);

/// A request that one agent sends to another. Agents of different versions exchange its JSON and that of its response.
pub trait Request: Serialize {
    /// The name on the wire.
    const NAME: &'static str;
    /// The longest wait for the response. Gossip gives up on a connection after 3 s, and then tells the cause.
    const TIMEOUT: Duration = Duration::from_secs(10);
    /// The response.
    type Response: Serialize + DeserializeOwned;

    /// Returns the message: `{NAME: fields}`, or only the name for a request without fields.
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&match serde_json::to_value(self)? {
            Value::Null => json!(Self::NAME),
            fields => json!({ Self::NAME: fields }),
        })
    }

    /// Returns the message that answers this request.
    fn respond(&self, response: &Self::Response) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(response)
    }
}

/// The response to a request, or the reason why there is none, with the member's name and a remedy.
pub type Answer<R> = Result<<R as Request>::Response, String>;

/// The other agents of the cluster.
#[derive(Clone)]
pub struct Peers {
    gossip: Gossip,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Peers {
    /// Uses the connections and the keys of gossip.
    pub const fn new(gossip: Gossip, snapshots: watch::Receiver<Arc<Snapshot>>) -> Self {
        Self { gossip, snapshots }
    }

    /// Sends a request to a member.
    pub async fn ask<R: Request>(&self, member: &Member, request: &R) -> Answer<R> {
        let (response, answer) = self.exchange(&member.name, member.addr, request).await?;
        if answer.sender.is_some_and(|sender| sender != NodeId::of_name(&member.name)) {
            let (name, ip) = (&member.name, member.addr.ip());
            return Err(format!(
                "member {name} ({ip}): a different member answers at this address; check `portolan nodes`"
            ));
        }
        Ok(response)
    }

    /// Sends a request to an agent that need not be a member. Also returns the round-trip time.
    pub async fn ask_at<R: Request>(
        &self,
        name: &str,
        at: SocketAddr,
        request: &R,
    ) -> Result<(R::Response, Duration), String> {
        self.exchange(name, at, request)
            .await
            .map(|(response, answer)| (response, answer.round_trip))
    }

    async fn exchange<R: Request>(
        &self,
        name: &str,
        at: SocketAddr,
        request: &R,
    ) -> Result<(R::Response, portolan_gossip::Answer), String> {
        let (gossip, node) = (&self.gossip, NodeId::of_name(name));
        let message = request.encode().map_err(|error| error.to_string())?;
        let exchange = async {
            let answer = gossip.ask(gossip.stream_address(node, at).await, &message).await?;
            let response =
                serde_json::from_slice(&answer.bytes).map_err(|_| StreamError::Closed)?;
            Ok((response, answer))
        };
        let failure = |reason: String| format!("member {name} ({}): {reason}", at.ip());
        let (error, is_heard) = match timeout(R::TIMEOUT, exchange).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error @ StreamError::Closed)) => {
                let state = gossip.view().borrow().members.get(&node).map(|member| member.state);
                (error, state == Some(MemberState::Alive))
            }
            Ok(Err(error)) => {
                (error, gossip.last_heard(node).await.is_some_and(|age| age < LIVENESS_WINDOW))
            }
            Err(_) => {
                return Err(failure(format!(
                    "no answer within {:?}; check the load on both machines",
                    R::TIMEOUT
                )));
            }
        };
        Err(failure(diagnosis::no_answer(at.port(), &error, is_heard)))
    }

    /// Returns the name and the answer of every other node that has not left.
    pub async fn ask_all<R: Request>(&self, request: &R) -> Vec<(String, Answer<R>)> {
        let forgotten = self.forgotten();
        let mut answers = self.ask_some(request, |_| true).await;
        answers.extend(forgotten.into_iter().map(|(name, reason)| (name, Err(reason))));
        answers
    }

    /// Does the same for the members that are not down.
    pub async fn ask_living<R: Request>(&self, request: &R) -> Vec<(String, Answer<R>)> {
        self.ask_some(request, |member| member.state.is_active()).await
    }

    /// Returns the silent nodes that gossip has forgotten, each with its name and the reason why it cannot be asked. Their
    /// kernels may still serve clients.
    pub fn forgotten(&self) -> Vec<(String, String)> {
        let view = self.gossip.view().borrow().clone();
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let nodes = snapshot.away.iter().filter(|(id, _)| !view.members.contains_key(id));
        let described = nodes.map(|(id, node)| {
            let state = if snapshot.is_drained(id) { "drained, and has no agent" } else { "down" };
            (node.name.clone(), format!("member {} is {state}", node.name))
        });
        described.collect()
    }

    async fn ask_some<R: Request>(
        &self,
        request: &R,
        is_asked: fn(&Member) -> bool,
    ) -> Vec<(String, Answer<R>)> {
        let view = self.gossip.view().borrow().clone();
        let others = view.remaining().filter(|(id, member)| *id != view.me && is_asked(member));
        fan_out(
            others.map(async |(_, member)| (member.name.clone(), self.ask(member, request).await)),
        )
        .await
    }
}

/// Runs one exchange for each node, a bounded number at a time, and returns the results in order. The timeouts of silent
/// nodes do not add up within that bound.
pub fn fan_out<F: Future, I: IntoIterator<Item = F>>(
    exchanges: I,
) -> impl Future<Output = Vec<F::Output>> + use<F, I> {
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT));
    join_all(exchanges.into_iter().map(|exchange| {
        let slot = slots.clone().acquire_owned();
        async move {
            let _slot = slot.await;
            exchange.await
        }
    }))
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns the seconds that a fan-out takes if each node needs these seconds.
    async fn duration_of(seconds: Vec<u64>) -> u64 {
        let begin = Instant::now();
        let results = fan_out(seconds.iter().map(async |own| {
            sleep(Duration::from_secs(*own)).await;
            *own
        }))
        .await;
        assert_eq!(results, seconds);
        begin.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_fan_out_is_bounded_and_a_silent_node_holds_up_no_other() {
        assert_eq!(duration_of(vec![3; MAX_CONCURRENT]).await, 3);
        assert_eq!(duration_of(vec![3; MAX_CONCURRENT + 1]).await, 6);
        assert_eq!(duration_of([vec![3], vec![1; 2 * MAX_CONCURRENT]].concat()).await, 3);
    }
}
