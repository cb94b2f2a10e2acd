//! Explains why another agent does not answer.

use portolan_gossip::{FailureKind, StreamError};
use portolan_model::Remedy;

/// Returns what a failed connection shows about the other node, and the remedy. Returns `None` if it shows nothing,
/// because no packet came back.
pub fn diagnose(kind: FailureKind) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        FailureKind::Unreachable => return None,
        FailureKind::NoListener => (
            "its host is refusing connections on the gossip port, so its agent has stopped or is still starting",
            Remedy::StartPeerAgent.text(),
        ),
        FailureKind::Slow => (
            "its machine accepts connections, but its agent does not answer in time",
            "check the load and the free memory of that machine",
        ),
        FailureKind::Closed => (
            "its agent closes the connection without answering, as an agent from another cluster or version would",
            "that agent's log says why",
        ),
        FailureKind::OtherKey => (
            "its agent does not have this node's gossip key",
            "give both nodes the same key (`portolan keys` lists them)",
        ),
        FailureKind::OtherCluster => ("it belongs to another cluster", Remedy::MatchCluster.text()),
        FailureKind::Refused => {
            ("its agent does not accept this node as a member", Remedy::CompareIdentities.text())
        }
        FailureKind::NotAdmitted => {
            ("its agent has not been admitted to this cluster", Remedy::AdmitPeer.text())
        }
    })
}

/// Says why a node does not answer, and what to do. `is_heard` is true if its agent takes part in gossip.
pub(crate) fn no_answer(port: u16, error: &StreamError, is_heard: bool) -> String {
    let seen = match (error, diagnose(FailureKind::of(error))) {
        (StreamError::OurKey(id), Some((seen, remedy))) => return format!("{seen} {id}; {remedy}"),
        (StreamError::Closed, _) if is_heard => {
            return "its agent does not understand the request; install the same version on both nodes".to_owned();
        }
        (_, Some((seen, remedy))) => return format!("{seen}; {remedy}"),
        (StreamError::Io(error), None) => format!("TCP port {port} is unreachable ({error})"),
        (_, None) => format!("TCP port {port} does not answer"),
    };
    if is_heard {
        format!(
            "{seen}, although its gossip arrives over UDP; open the port in its firewall, and in the cloud firewall if there is one (docs/host.md)"
        )
    } else {
        format!(
            "{seen}; check that its machine is running; `tcpdump -ni any port {port}` there shows whether this node's packets arrive"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_a_living_agent_that_takes_no_connection_is_behind_a_firewall() {
        let blames = |error, is_heard| no_answer(7946, &error, is_heard).contains("firewall");
        assert!(blames(StreamError::Timeout, true) && !blames(StreamError::Timeout, false));
        let refused = StreamError::Io(ErrorKind::ConnectionRefused.into());
        for error in [refused, StreamError::Stalled, StreamError::Refused, StreamError::Decrypt] {
            assert!(!blames(error, true));
        }
    }
}
