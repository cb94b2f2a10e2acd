//! Forgets the nodes that were removed from the cluster.

use portolan_model::NodeId;

use super::Node;

impl Node {
    /// Forgets the names and addresses of all other nodes. Nothing waits for their return any more.
    pub fn remember_only(&mut self, is_admitted: impl Fn(NodeId) -> bool) {
        let stays = |name: &String| is_admitted(NodeId::of_name(name));
        self.state.nodes.retain(stays);
        self.state.missing.retain(|name, _| stays(name));
        self.state.addresses.retain(|name, _| stays(name));
    }
}
