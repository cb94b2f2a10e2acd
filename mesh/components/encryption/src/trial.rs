//! A node's part in the test that precedes a switch of encryption. It sends each other node a VXLAN packet on the new
//! way, through the tunnel or in clear text, and reports whose packets do not arrive. The overlay's routes do not change
//! meanwhile.

use std::{
    net::{IpAddr, SocketAddrV4},
    time::Duration,
};

use portolan_model::{NodeId, Setting, Snapshot, Stage};
use portolan_overlay::vxlan_datagram;
use serde::{Deserialize, Serialize};
use tokio::{net::UdpSocket, time::timeout};

use super::views::Facts;
use crate::agent::{
    monitor::reach::{Arrivals, gateway, trial_datagram},
    shared::Shared,
};

/// The time for which one answer waits for the packets of the other nodes.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(400);

const NOT_READY: &str = "its agent has not set up the test yet; run `portolan status` there";

/// The state of a trial on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The obstacles so far, with remedies. Without any, the node is ready.
    pub problems: Vec<String>,
    /// True if waiting does not help.
    pub is_final: bool,
    /// True if the node has not set up its end of the test yet. The other nodes miss its packets meanwhile.
    #[serde(default)]
    pub is_preparing: bool,
    /// True if the node's own firewall explains a problem.
    #[serde(default)]
    pub is_closed: bool,
}

impl Outcome {
    /// Returns the outcome of a node that has not set up its end yet, or does not say whether it has.
    pub(crate) fn preparing(problem: String) -> Self {
        Self { problems: vec![problem], is_preparing: true, ..Self::default() }
    }
}

/// Sends this node's packets once more, and returns the state of the trial.
pub(crate) async fn take_part(shared: &Shared, trial: Setting) -> Outcome {
    let (snapshot, status) = (shared.snapshot(), shared.overlay_status().encryption);
    if let Some((_, flaw)) = status.flaw.filter(|(setting, _)| *setting == trial) {
        return Outcome { problems: vec![flaw], is_final: true, ..Outcome::default() };
    }
    let own = snapshot.node(&snapshot.me).and_then(|me| me.encryption);
    let (Some(address), true) =
        (own.and_then(|own| own.address), own.is_some_and(|own| own.applied >= trial))
    else {
        return Outcome::preparing(NOT_READY.to_owned());
    };
    let others: Vec<NodeId> =
        snapshot.nodes.keys().copied().filter(|id| *id != snapshot.me).collect();
    let is_plain = trial.stage == Stage::Opening;
    let ends = snapshot.tunnel_ends();
    let ways = others.iter().filter_map(|node| {
        let to = if is_plain { snapshot.underlay(node)? } else { ends.get(node)?.address.into() };
        Some((*node, to))
    });
    let from = if is_plain { shared.config.advertise } else { address.ip.into() };
    send(shared, &snapshot, from, ways.collect(), &trial_datagram(trial, status.mtu)).await;
    let mut arrivals = shared.reach.arrivals.clone();
    let missing = |arrivals: &Arrivals| -> Vec<NodeId> {
        others.iter().copied().filter(|node| !arrivals.has_trial(*node, trial)).collect()
    };
    for node in missing(&shared.reach.arrivals.borrow().clone()) {
        // The packet filter accepts only datagrams of nodes to which this one has sent some.
        let _busy = shared.reach.greetings.try_send(node);
    }
    drop(timeout(ARRIVAL_TIMEOUT, arrivals.wait_for(|now| missing(now).is_empty())).await);
    let missing = missing(&arrivals.borrow());
    if missing.is_empty() {
        return Outcome::default();
    }
    let facts = Facts::gather(shared).await;
    // A node can add a peer only after that one has published its key.
    let is_due = |node: &NodeId| ends.get(node).is_some_and(|end| end.key.is_some());
    let lacks = |node: &NodeId| !facts.tunnel_peers.contains_key(node);
    if !is_plain && missing.iter().any(|node| is_due(node) && lacks(node)) {
        return Outcome::preparing(NOT_READY.to_owned());
    }
    let (problems, is_closed) = facts.trial_problems(&missing, is_plain);
    Outcome { problems, is_closed, ..Outcome::default() }
}

/// Sends a datagram in VXLAN to each node, at the given address. If that fails, the others report it.
async fn send(
    shared: &Shared,
    snapshot: &Snapshot,
    from: IpAddr,
    ways: Vec<(NodeId, IpAddr)>,
    payload: &[u8],
) {
    let Ok(socket) = UdpSocket::bind((from, 0)).await else { return };
    let view = shared.view();
    let end = |node: &NodeId| {
        let port = view.members.get(node)?.addr.port();
        Some((snapshot.underlay(node)?, SocketAddrV4::new(gateway(snapshot, node)?, port)))
    };
    for (node, to) in ways {
        let ends = end(&snapshot.me).zip(end(&node));
        if let Some(packet) = ends.and_then(|(own, other)| vxlan_datagram(own, other, payload)) {
            drop(socket.send_to(&packet, (to, shared.config.data_path_port)).await);
        }
    }
}
