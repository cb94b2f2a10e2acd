//! The outcome of the fast path's test packets, worded for the user.

use portolan_ebpf::{EbpfPlane, Proof};
use portolan_model::Snapshot;

/// Returns the step that has failed, with the remedy.
pub(super) fn problem(plane: &EbpfPlane, snapshot: &Snapshot) -> Option<String> {
    let peers = plane.unproven_peers().iter().filter_map(|id| snapshot.node(id));
    let peers: Vec<&str> = peers.map(|node| node.name.as_str()).collect();
    match plane.proof() {
        Proof::NotSent => Some("the kernel does not let the fast path send a test packet into the overlay, so the relay is used instead; use a newer kernel".to_owned()),
        Proof::Lost => Some("the fast path's test packet did not come back through the overlay, so the relay is used instead; `tcpdump -ni any udp` shows the node's own packet to the overlay port, and `nft list ruleset` shows any rule that drops it".to_owned()),
        Proof::Pending | Proof::Passed => (!peers.is_empty()).then(|| {
            format!("the fast path's test packets do not come back from {}, so the relay serves the tasks there; run `portolan netcheck`", peers.join(", "))
        }),
    }
}
