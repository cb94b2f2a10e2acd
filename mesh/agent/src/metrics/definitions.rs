//! All metrics: their names, types, labels and descriptions. `docs/metrics.md` repeats them, and a
//! test compares the two.

/// A metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Definition {
    pub name: &'static str,
    pub kind: Kind,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A number that only rises until the agent restarts.
    Counter,
    /// A number that rises and falls.
    Gauge,
    /// The number of observations by size.
    Histogram,
    /// The sum and the number of observations.
    Summary,
}

macro_rules! definitions {
    ($($id:ident = $kind:ident $name:literal [$($label:literal),*] $help:literal;)*) => {
        $(pub(super) const $id: Definition = Definition {
            name: $name,
            kind: Kind::$kind,
            labels: &[$($label),*],
            help: $help,
        };)*
        /// All metrics.
        #[cfg(test)]
        pub(super) const ALL: &[Definition] = &[$($id),*];
    };
}

definitions! {
    BUILD_INFO = Gauge "portolan_build_info" ["version", "rustc"]
        "Always 1. The labels show the agent's version and the compiler that built it.";

    NODE_READY = Gauge "portolan_node_ready" []
        "1 if the node serves as it should, otherwise 0. /readyz shows why.";
    NODE_ISOLATED = Gauge "portolan_node_isolated" []
        "1 if most other nodes stopped answering at once, so that the fault is probably on this one.";
    LOG_DROPPED = Counter "portolan_log_dropped_lines_total" []
        "Lines of the log that were lost, because standard error refused them or took them too slowly.";
    NODE_PROBLEMS = Gauge "portolan_node_problems" []
        "Known errors, of this node and of the cluster's services and networks. `portolan status` lists them.";
    NODE_FINDINGS = Gauge "portolan_node_findings" ["code", "severity"]
        "Known errors and warnings, by code. A code without a problem has no series.";
    NODE_TASKS = Gauge "portolan_node_tasks" ["state"]
        "Tasks and attachments of this node, by state.";
    CLUSTER_NODES = Gauge "portolan_cluster_nodes" []
        "Current members, as this node sees them.";
    CLUSTER_SILENT_NODES = Gauge "portolan_cluster_silent_nodes" ["part"]
        "Other nodes of which a part does not answer: agent or data_path.";
    CLUSTER_NETWORKS = Gauge "portolan_cluster_networks" []
        "Networks of the cluster, including the built-in one.";
    CLUSTER_SERVICES = Gauge "portolan_cluster_services" []
        "Services of the cluster.";
    CLUSTER_TASKS = Gauge "portolan_cluster_tasks" ["state"]
        "Tasks and attachments of all nodes, by state.";
    SERVICE_TASKS = Gauge "portolan_service_tasks" ["service"]
        "Tasks of the service on all nodes.";
    SERVICE_HEALTHY_TASKS = Gauge "portolan_service_healthy_tasks" ["service"]
        "Tasks of the service on all nodes that take new flows.";

    CALL_CONNECTIONS = Counter "portolan_call_connections_total" ["from", "to", "port", "protocol"]
        "Connections that containers of this node have opened, or accepted from outside.";
    CALL_FAILURES = Counter "portolan_call_failures_total" ["from", "to", "port", "protocol"]
        "Their attempts that ended without a connection.";
    CALL_BYTES = Counter "portolan_call_bytes_total" ["from", "to", "port", "protocol", "direction"]
        "Bytes that the caller has sent or received.";
    CALL_RETRANSMISSIONS = Counter "portolan_call_retransmissions_total" ["from", "to", "port", "protocol"]
        "Segments that the containers of this node have sent again.";
    CALL_RTT = Gauge "portolan_call_rtt_seconds" ["from", "to", "port", "protocol"]
        "Mean round-trip time of the latest connections.";
    CALL_REFUSALS = Counter "portolan_call_refusals_total" ["from", "to", "port", "protocol", "policy"]
        "First packets of calls that no rule allows, by policy: enforce or audit.";

    PLANE_SERVING = Gauge "portolan_plane_serving" ["plane"]
        "1 if the plane serves, 0 if it cannot.";
    PLANE_FRONTENDS = Gauge "portolan_plane_frontends" ["plane", "state"]
        "Frontends of this node, by state: served, or failed and retried.";
    HIDDEN_CLIENTS = Gauge "portolan_hidden_client_addresses" ["service", "port", "protocol"]
        "1 for each published port whose tasks do not see the addresses of all clients. `portolan status` shows the reason.";
    PLANE_OPERATIONS = Counter "portolan_plane_operations_total" ["plane", "outcome"]
        "Changes to frontends, by outcome.";
    PLANE_FLOWS = Counter "portolan_plane_flows_total" ["plane", "service", "port", "protocol", "task"]
        "New flows: TCP connections, and UDP flows counted by client.";
    PLANE_FLOWS_ACTIVE = Gauge "portolan_plane_flows_active" ["plane", "service", "port", "protocol", "task"]
        "Open flows.";
    PLANE_BYTES = Counter "portolan_plane_traffic_bytes_total" ["plane", "service", "port", "protocol", "task", "direction"]
        "Bytes from clients to the task (in) and from the task to clients (out).";
    PLANE_CONNECT_FAILURES = Counter "portolan_plane_connect_failures_total" ["plane", "service", "port", "protocol", "task"]
        "Connections to the task that failed or were not answered in time.";
    PLANE_RETRIES = Counter "portolan_plane_retries_total" ["plane", "service", "port", "protocol"]
        "Flows that went to another task because the first one did not answer.";
    PLANE_REFUSED = Counter "portolan_plane_refused_total" ["plane", "service", "port", "protocol", "reason"]
        "Refused flows, by reason.";
    PLANE_IDLE_TIMEOUTS = Counter "portolan_plane_idle_timeouts_total" ["plane", "service", "port", "protocol"]
        "Flows that ended because of the idle timeout.";

    PLANE_CONNECT = Histogram "portolan_plane_connect_seconds" ["plane"]
        "Time that tasks took to accept TCP connections. The fast path measures it in ticks of the kernel's clock, which are 1 to 10 ms long.";

    FAST_PATH_FLOW_TABLE = Gauge "portolan_fast_path_flow_table_entries" ["table"]
        "Entries in the fast path's flow tables. The agent counts them for each scrape. For large tables, the count can be ten seconds old.";
    FAST_PATH_FLOW_TABLE_SIZE = Gauge "portolan_fast_path_flow_table_max_entries" ["table"]
        "The most entries that a flow table can hold.";
    FAST_PATH_PACKETS = Counter "portolan_fast_path_packets_total" ["reason"]
        "Events in the fast path's programs since its maps were created, by reason.";

    FAST_PATH_LOST_PINS = Counter "portolan_fast_path_lost_pins_total" []
        "Pins of the fast path that another program removed. The agent attached the eBPF programs again.";
    FAST_PATH_DETACHED = Counter "portolan_fast_path_detached_programs_total" []
        "eBPF programs of the fast path that another program detached without removing the pin. The agent attached them again.";

    OVERLAY_ERRORS = Counter "portolan_overlay_programming_errors_total" []
        "Changes to links, routes, neighbours and rules that the kernel refused. The agent retries them.";
    OVERLAY_MTU = Gauge "portolan_overlay_mtu_bytes" []
        "The MTU of the overlay's links.";
    OVERLAY_ENCRYPTED = Gauge "portolan_overlay_encrypted" []
        "1 while this node sends overlay packets only through WireGuard.";
    TUNNEL_PEERS = Gauge "portolan_tunnel_peers" ["state"]
        "The other nodes, by the state of the way to them through WireGuard.";
    OVERLAY_DROPPED = Counter "portolan_overlay_dropped_packets_total" ["reason"]
        "Packets dropped by the overlay's packet filter, by reason.";

    ADDRESS_HOLDERS = Gauge "portolan_address_holders" ["address", "mode"]
        "The nodes that hold a floating address, as this node knows them.";
    ADDRESS_HELD = Gauge "portolan_address_held" ["address"]
        "1 while this node holds the floating address.";
    ADDRESS_MOVED = Gauge "portolan_address_last_move_timestamp_seconds" ["address", "holder", "reason"]
        "The time at which a floating address came to its holder, with the reason.";
    ADDRESS_PROBLEMS = Gauge "portolan_address_problems" ["address"]
        "The problems of a floating address, such as a command that fails.";

    DNS_QUERIES = Counter "portolan_dns_queries_total" ["type", "rcode"]
        "Replies to DNS queries, including forwarded ones, by query type and response code.";
    DNS_FORWARDED = Counter "portolan_dns_forwarded_total" []
        "Queries for names outside Portolan, passed to an upstream resolver or answered from the cache.";
    DNS_CACHE_HITS = Counter "portolan_dns_cache_hits_total" []
        "Forwarded queries that the cache answered.";
    DNS_FORWARD_FAILURES = Counter "portolan_dns_forward_failures_total" []
        "Forwarded queries that no upstream resolver answered, or that exceeded the limit of concurrent queries.";
    DNS_LISTENERS = Gauge "portolan_dns_listeners" []
        "Addresses on which the DNS server listens.";

    GOSSIP_MEMBERS = Gauge "portolan_gossip_members" ["state"]
        "Members, including this node, by the state that this node believes them to be in.";
    GOSSIP_ROUND_TRIP = Summary "portolan_gossip_round_trip_seconds" ["member"]
        "Round trips of answered pings to other members.";
    GOSSIP_LOST_PINGS = Counter "portolan_gossip_lost_pings_total" ["member"]
        "Pings that the member did not answer within 150 ms.";
    GOSSIP_PACKETS = Counter "portolan_gossip_packets_total" ["direction"]
        "UDP packets.";
    GOSSIP_STREAMS = Counter "portolan_gossip_streams_total" ["direction"]
        "TCP connections accepted (in) and opened (out).";
    GOSSIP_BYTES = Counter "portolan_gossip_bytes_total" ["direction", "transport"]
        "Bytes over UDP and TCP.";
    GOSSIP_SEND_ERRORS = Counter "portolan_gossip_send_errors_total" []
        "UDP packets that the kernel refused to send.";
    GOSSIP_DROPS = Counter "portolan_gossip_drops_total" ["reason"]
        "Rejected messages from other nodes, by reason.";
    GOSSIP_PULLS = Counter "portolan_gossip_pulls_total" ["event"]
        "Exchanges of records over TCP, by event.";
    GOSSIP_HASH_MISMATCHES = Counter "portolan_gossip_hash_mismatches_total" []
        "Packets that showed different records on the sender, while neither side had recent changes. An exchange over TCP follows.";
    GOSSIP_OWNERS = Gauge "portolan_gossip_owners" []
        "Nodes whose records this node holds.";
    GOSSIP_RECORDS = Gauge "portolan_gossip_records" []
        "Records held, including recently deleted ones.";
    GOSSIP_TABLE_BYTES = Gauge "portolan_gossip_table_bytes" []
        "Size of all keys and values held.";
    GOSSIP_REJECTED = Counter "portolan_gossip_rejected_records_total" []
        "Records of this node that were not published because they were too long or too many.";
    GOSSIP_QUEUE = Gauge "portolan_gossip_queue_changes" []
        "Changes waiting to be sent to other members.";
    GOSSIP_QUEUE_OVERFLOWS = Counter "portolan_gossip_queue_overflows_total" []
        "Changes that did not fit into the queue. Other members fetch them over TCP.";
    GOSSIP_REFUTATIONS = Counter "portolan_gossip_refutations_total" []
        "Times that this node was wrongly suspected or declared down, and objected.";
    GOSSIP_HEALTH = Gauge "portolan_gossip_health_score" []
        "0 if this node is well. With each point it gives suspected members more time, because it may be the slow one.";
    GOSSIP_JOINS = Counter "portolan_gossip_joins_total" []
        "Members that came up.";
    GOSSIP_DOWNS = Counter "portolan_gossip_downs_total" []
        "Members that went down.";
    GOSSIP_PROTOCOL_ERRORS = Counter "portolan_gossip_protocol_errors_total" []
        "Harmless errors of the membership protocol.";

    IDENTITY_REQUIRED = Gauge "portolan_identity_required" []
        "1 if this node accepts only admitted nodes, 0 if a shared key counts.";
    IDENTITY_NODES = Gauge "portolan_identity_nodes" ["role"]
        "Admitted nodes, by role: signer or member.";
    IDENTITY_UNCONFIRMED = Gauge "portolan_identity_unconfirmed_nodes" []
        "Admitted nodes that are not known to have the same admissions and removals as this one.";

    PROCESS_CPU = Counter "process_cpu_seconds_total" []
        "CPU time of the agent, user and system.";
    PROCESS_RESIDENT = Gauge "process_resident_memory_bytes" []
        "Resident memory of the agent.";
    PROCESS_VIRTUAL = Gauge "process_virtual_memory_bytes" []
        "Virtual memory of the agent.";
    PROCESS_THREADS = Gauge "process_threads" []
        "Threads of the agent.";
    PROCESS_OPEN_FDS = Gauge "process_open_fds" []
        "Open file descriptors of the agent.";
    PROCESS_MAX_FDS = Gauge "process_max_fds" []
        "The agent's limit for open file descriptors.";
    PROCESS_START = Gauge "process_start_time_seconds" []
        "When the agent started, in seconds since the Unix epoch.";
}
