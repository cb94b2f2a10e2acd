//! The node's part in the encryption of the overlay: it repeats the cluster's setting, claims an address in the tunnel,
//! and takes a switch on to its next stage. Every node does the last, so a switch ends even if the node that began it
//! dies.

use portolan_model::{Encryption, Setting, TunnelAddress};

use super::Node;

/// The longest wait for nodes that do not confirm a stage, in milliseconds. They catch up when they return.
const STAGE_TIMEOUT_MS: u64 = 10_000;

impl Node {
    /// Sets the cluster's state of encryption, unless it is further already.
    pub fn advance_encryption(&mut self, setting: Setting) {
        self.state.encryption = self.state.encryption.max(setting);
    }

    pub(crate) fn follow_encryption(&mut self, now_ms: u64) {
        let setting = self.snapshot.encryption();
        self.advance_encryption(setting);
        let (before, since_ms) = self.encryption_since;
        let since_ms = if before == setting { since_ms.min(now_ms) } else { now_ms };
        self.encryption_since = (setting, since_ms);
        if setting.stage.has_tunnel()
            && !self.snapshot.tunnel_ends().contains_key(&self.identity.id)
        {
            // A node that comes later may have the private address of another node behind another router.
            let is_late = setting.stage.encrypts() || self.identity.underlay.is_ipv6();
            let is_label = self.state.tunnel_address.map_or(is_late, |lost| lost.is_label);
            let ip = self.snapshot.free_tunnel_address();
            self.state.tunnel_address =
                ip.map(|ip| TunnelAddress { ip, claimed_ms: now_ms, is_label });
        }
        if let Some(stage) = setting.stage.next().filter(|_| self.membership.is_complete)
            // A restricted worker that went ahead would look behind to the others.
            && (self.snapshot.behind_in_encryption().next().is_none() && !self.snapshot.is_restricted_worker()
                || now_ms - since_ms >= STAGE_TIMEOUT_MS)
        {
            self.advance_encryption(setting.at(stage));
        }
    }

    /// Returns the time at which the present stage ends without the confirmation of all nodes.
    pub(crate) fn encryption_deadline_ms(&self) -> Option<u64> {
        let (setting, since_ms) = self.encryption_since;
        setting.stage.next().map(|_| since_ms + STAGE_TIMEOUT_MS)
    }

    pub(crate) fn encryption_record(&self) -> Encryption {
        let (setting, address) = (self.state.encryption, self.state.tunnel_address);
        let swarm = self.docker.as_ref().and_then(|known| known.observed.engine.swarm.as_ref());
        Encryption {
            setting,
            applied: self.observed.applied_encryption,
            address,
            key: self.observed.tunnel_key,
            port: self.settings.wireguard_port,
            docker: Some(self.state.docker_encryption),
            swarm_port: swarm.and_then(|swarm| swarm.data_path_port),
        }
    }
}
