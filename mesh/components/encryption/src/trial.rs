//! A node's part in the test that precedes a switch of encryption. It sends each other node a VXLAN packet on the new
//! way, through the tunnel or in clear text, and reports whose packets do not arrive. The overlay's routes do not change
//! meanwhile.

use std::{
    net::{IpAddr, SocketAddrV4},
    time::Duration,
};

use peers::{Request, fan_out};
use portolan_model::{NodeId, Setting, Snapshot, Stage};
use portolan_overlay::vxlan_datagram;
use probes::reach::{Arrivals, gateway, trial_datagram};
use serde::{Deserialize, Serialize};
use tokio::{net::UdpSocket, time::timeout};

use crate::{Encryption, report::Report};

/// The time for which one answer waits for the packets of the other nodes.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(400);

const NOT_READY: &str = "its agent has not set up the test yet; run `portolan status` there";

/// Asks a node to take part in a round of a trial.
#[derive(Debug, Serialize, Deserialize)]
pub struct TrialRequest {
    /// The setting that began the trial.
    pub setting: Setting,
}

impl Request for TrialRequest {
    const NAME: &'static str = "trial";
    type Response = Outcome;
}

/// The state of a trial on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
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

impl Encryption {
    /// Lets every node take part in one round of a trial. Returns the outcomes with the names of their nodes.
    pub async fn trial_round(&self, setting: Setting) -> Vec<(String, Outcome)> {
        let (snapshot, view) = (self.inputs.snapshot(), self.inputs.view());
        fan_out(snapshot.nodes.iter().map(async |(id, node)| {
            let answer = match view.members.get(id) {
                _ if *id == view.me => Ok(self.take_part(setting).await),
                Some(member) => self.peers.ask(member, &TrialRequest { setting }).await,
                None => Err("it is no longer a member; try again".to_owned()),
            };
            (node.name.clone(), answer.unwrap_or_else(Outcome::preparing))
        }))
        .await
    }

    /// Sends this node's packets once more, and returns the state of the trial.
    pub async fn take_part(&self, trial: Setting) -> Outcome {
        let (snapshot, status) =
            (self.inputs.snapshot(), self.forwarding.overlay.status().borrow().encryption.clone());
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
            let to =
                if is_plain { snapshot.underlay(node)? } else { ends.get(node)?.address.into() };
            Some((*node, to))
        });
        let from = if is_plain { self.inputs.config.advertise } else { address.ip.into() };
        self.send(&snapshot, from, ways.collect(), &trial_datagram(trial, status.mtu)).await;
        let mut arrivals = self.reach.arrivals.clone();
        let missing = |arrivals: &Arrivals| -> Vec<NodeId> {
            others.iter().copied().filter(|node| !arrivals.has_trial(*node, trial)).collect()
        };
        for node in missing(&self.reach.arrivals.borrow().clone()) {
            // The packet filter accepts only datagrams of nodes to which this one has sent some.
            let _busy = self.reach.greetings.try_send(node);
        }
        drop(timeout(ARRIVAL_TIMEOUT, arrivals.wait_for(|now| missing(now).is_empty())).await);
        let missing = missing(&arrivals.borrow());
        if missing.is_empty() {
            return Outcome::default();
        }
        let (cx, status) = (&self.inputs.context(), &self.forwarding.status());
        // A node can add a peer only after that one has published its key.
        let is_due = |node: &NodeId| ends.get(node).is_some_and(|end| end.key.is_some());
        let lacks = |node: &NodeId| !status.tunnel_peers.contains_key(node);
        if !is_plain && missing.iter().any(|node| is_due(node) && lacks(node)) {
            return Outcome::preparing(NOT_READY.to_owned());
        }
        let docker_overlays = &self.docker_overlays.borrow().clone();
        let report = Report { cx, forwarding: forwarding::Report { cx, status }, docker_overlays };
        let (problems, is_closed) = report.trial_problems(&missing, is_plain);
        Outcome { problems, is_closed, ..Outcome::default() }
    }

    /// Sends a datagram in VXLAN to each node, at the given address. If that fails, the others report it.
    async fn send(
        &self,
        snapshot: &Snapshot,
        from: IpAddr,
        ways: Vec<(NodeId, IpAddr)>,
        payload: &[u8],
    ) {
        let Ok(socket) = UdpSocket::bind((from, 0)).await else { return };
        let view = self.inputs.view();
        let end = |node: &NodeId| {
            let port = view.members.get(node)?.addr.port();
            Some((snapshot.underlay(node)?, SocketAddrV4::new(gateway(snapshot, node)?, port)))
        };
        for (node, to) in ways {
            let ends = end(&snapshot.me).zip(end(&node));
            if let Some(packet) = ends.and_then(|(own, other)| vxlan_datagram(own, other, payload))
            {
                drop(socket.send_to(&packet, (to, self.inputs.config.data_path_port)).await);
            }
        }
    }
}
