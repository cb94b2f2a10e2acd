//! The metrics of encryption.

use base::metrics::Exposition;
use portolan_model::{Deployment, NodeId};

use crate::report::Report;

base::define_metrics! {
    OVERLAY_ENCRYPTED = Gauge "portolan_overlay_encrypted" []
        "1 while this node sends overlay packets only through WireGuard.";
    TUNNEL_PEERS = Gauge "portolan_tunnel_peers" ["state"]
        "Other nodes, by WireGuard connection state.";
}

impl Report<'_> {
    /// Adds the component's samples.
    pub fn expose(&self, to: &mut Exposition) {
        to.add(&OVERLAY_ENCRYPTED, &[], self.is_encrypted());
        let mut peers = self.summary().nodes;
        // Docker stops the agent of a node that it drains.
        if Deployment::current() == Deployment::Service {
            peers.retain(|it| {
                it.connected || !self.cx.snapshot.is_drained(&NodeId::of_name(&it.node))
            });
        }
        let connected = peers.iter().filter(|peer| peer.connected).count();
        to.add(&TUNNEL_PEERS, &["connected"], connected);
        to.add(&TUNNEL_PEERS, &["unreachable"], peers.len() - connected);
    }
}
