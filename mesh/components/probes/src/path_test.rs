//! Tests whether packets of another node arrive.

use std::{pin::pin, time::Duration};

use peers::Request;
use portolan_api::Arrived;
use portolan_model::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::Probes;

/// The time between two groups of packets.
const INTERVAL: Duration = Duration::from_millis(50);
/// The minimum and the maximum number of groups. More than one is needed, because single packets
/// may get lost on a good network too.
const GROUPS: (u32, u32) = (3, 20);

/// Asks a node which packets of the asking node arrive.
#[derive(Debug, Serialize, Deserialize)]
pub struct PacketsRequest {
    /// The name of the asking node.
    pub from: String,
}

impl Request for PacketsRequest {
    const NAME: &'static str = "packets";
    type Response = Reached;
}

/// The packets that arrive at the asked node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The kinds of packets.
    pub arrived: Arrived,
    /// The losses, with their remedies.
    pub problems: Vec<String>,
}

/// Sends packets of each kind to a node. Stops when packets of each kind have arrived from there
/// and `peer` is done, or after a second. Returns which packets have arrived since `begin`, and the
/// result of `peer`.
pub async fn exchange<T>(
    probes: &Probes,
    node: NodeId,
    begin: Instant,
    peer: impl Future<Output = T>,
) -> (Arrived, T) {
    let mut peer = pin!(peer);
    let mut result = None;
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut groups = 0;
    while groups < GROUPS.1 {
        tokio::select! {
            done = &mut peer, if result.is_none() => result = Some(done),
            _ = ticks.tick() => {
                greet(probes, node).await;
                groups += 1;
            }
        }
        if groups > GROUPS.0 && result.is_some() && arrived(probes, node, begin).await.all() {
            break;
        }
    }
    let result = match result {
        Some(result) => result,
        None => peer.await,
    };
    (arrived(probes, node, begin).await, result)
}

async fn greet(probes: &Probes, node: NodeId) {
    if let Some(member) = probes.inputs.view().members.get(&node) {
        probes.gossip.greet(member.addr);
    }
    // If the other part has ended, the agent is about to end.
    let _ended = probes.reach.greetings.send(node).await;
}

async fn arrived(probes: &Probes, node: NodeId, begin: Instant) -> Arrived {
    let gossip = probes.gossip.last_heard(node).await;
    let overlay = probes.reach.arrivals.borrow().since(node, begin);
    Arrived { gossip: gossip.is_some_and(|ago| ago <= begin.elapsed()), ..overlay }
}
