//! The metrics of calls.

use std::time::Duration;

use base::metrics::Exposition;
use portolan_api::MapRow;

base::define_metrics! {
    CALL_CONNECTIONS = Counter "portolan_call_connections_total" ["from", "to", "port", "protocol"]
        "Connections that this node's containers opened, or accepted from outside.";
    CALL_FAILURES = Counter "portolan_call_failures_total" ["from", "to", "port", "protocol"]
        "Failed connection attempts from a caller to a destination.";
    CALL_BYTES = Counter "portolan_call_bytes_total" ["from", "to", "port", "protocol", "direction"]
        "Bytes sent or received by the caller.";
    CALL_RETRANSMISSIONS = Counter "portolan_call_retransmissions_total" ["from", "to", "port", "protocol"]
        "TCP segments retransmitted by this node's containers.";
    CALL_RTT = Gauge "portolan_call_rtt_seconds" ["from", "to", "port", "protocol"]
        "Mean round-trip time of the latest connections.";
    CALL_REFUSALS = Counter "portolan_call_refusals_total" ["from", "to", "port", "protocol", "policy"]
        "Packets in calls that no rule allows, by policy: enforce or audit.";
}

/// Adds the samples for this node's rows.
pub fn expose(rows: &[MapRow], to: &mut Exposition) {
    for row in rows {
        let port = row.port.to_string();
        let pair = [&*row.from, &row.to, &port, &row.protocol];
        let with = |last| [&pair[..], &[last]].concat();
        to.add(&CALL_CONNECTIONS, &pair, row.connections);
        to.add(&CALL_FAILURES, &pair, row.failures);
        to.add(&CALL_BYTES, &with("sent"), row.bytes_sent);
        to.add(&CALL_BYTES, &with("received"), row.bytes_received);
        to.add(&CALL_RETRANSMISSIONS, &pair, row.retransmissions);
        if let Some(rtt_us) = row.rtt_us {
            to.add(&CALL_RTT, &pair, Duration::from_micros(rtt_us).as_secs_f64());
        }
        for (policy, packets) in [("enforce", row.refused), ("audit", row.would_refuse)] {
            if packets > 0 || policy == "enforce" {
                to.add(&CALL_REFUSALS, &with(policy), packets);
            }
        }
    }
}
