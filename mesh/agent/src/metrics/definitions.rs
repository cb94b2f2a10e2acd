//! The metrics that belong to no component. `docs/metrics.md` repeats all metrics, and a test compares the two.

#![allow(dead_code, unreachable_pub, reason = "only a test reads the list of these metrics")]

base::define_metrics! {
    BUILD_INFO = Gauge "portolan_build_info" ["version", "rustc"]
        "Always 1. The labels show the agent's version and the compiler that built it.";

    NODE_READY = Gauge "portolan_node_ready" []
        "1 if the node is ready, otherwise 0. /readyz shows why.";
    NODE_CORDONED = Gauge "portolan_node_cordoned" []
        "1 from `portolan node cordon` until `uncordon`, otherwise 0.";
    CLUSTER_DRAINED_NODE = Gauge "portolan_cluster_drained_node" ["member", "address"]
        "1 for each drained Swarm node. Docker stops the agent there.";
    NODE_ISOLATED = Gauge "portolan_node_isolated" []
        "1 if most other nodes became unreachable together, which suggests a problem with this node.";
    LOG_DROPPED = Counter "portolan_log_dropped_lines_total" []
        "Log lines dropped because writing to standard error failed or was too slow.";
    NODE_PROBLEMS = Gauge "portolan_node_problems" []
        "Known errors on this node and in the cluster's services and networks. `portolan status` lists them.";
    NODE_FINDINGS = Gauge "portolan_node_findings" ["code", "severity"]
        "Known errors and warnings, by code. Only active codes have a series.";
    NODE_TASKS = Gauge "portolan_node_tasks" ["state"]
        "Tasks and attachments on this node, by state.";
    CLUSTER_NODES = Gauge "portolan_cluster_nodes" []
        "Current members, as this node sees them.";
    CLUSTER_SILENT_NODES = Gauge "portolan_cluster_silent_nodes" ["part"]
        "Other nodes that are unreachable, by part: agent or data_path.";
    CLUSTER_NETWORKS = Gauge "portolan_cluster_networks" []
        "Networks in the cluster, including the built-in one.";
    CLUSTER_SERVICES = Gauge "portolan_cluster_services" []
        "Services in the cluster.";
    CLUSTER_TASKS = Gauge "portolan_cluster_tasks" ["state"]
        "Tasks and attachments on all nodes, by state.";
    SERVICE_TASKS = Gauge "portolan_service_tasks" ["service"]
        "The service's tasks on all nodes.";
    SERVICE_HEALTHY_TASKS = Gauge "portolan_service_healthy_tasks" ["service"]
        "The service's tasks that accept new flows, on all nodes.";
    SERVICE_DOWN = Gauge "portolan_service_down" ["service"]
        "1 if the service should be up, but neither it nor a fallback canary has a healthy task that is listening and stays running, otherwise 0.";
    SERVICE_OUTAGE_SECONDS = Counter "portolan_service_outage_seconds_total" ["service"]
        "How long the service's published ports were down. An outage is added when it ends.";








    DNS_QUERIES = Counter "portolan_dns_queries_total" ["type", "rcode"]
        "Replies to DNS queries, including forwarded ones, by query type and response code.";
    DNS_FORWARDED = Counter "portolan_dns_forwarded_total" []
        "Queries for names outside Portolan, passed to an upstream resolver or answered from the cache.";
    DNS_CACHE_HITS = Counter "portolan_dns_cache_hits_total" []
        "Forwarded queries answered from the cache.";
    DNS_FORWARD_FAILURES = Counter "portolan_dns_forward_failures_total" []
        "Forwarded queries that no upstream resolver answered, or that exceeded the concurrency limit.";
    DNS_LISTENERS = Gauge "portolan_dns_listeners" []
        "Addresses the DNS server listens on.";

    GOSSIP_MEMBERS = Gauge "portolan_gossip_members" ["state"]
        "Members, including this node, by state as this node sees it.";
    GOSSIP_ROUND_TRIP = Summary "portolan_gossip_round_trip_seconds" ["member"]
        "Round-trip time of answered pings to other members.";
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
        "Record exchanges over TCP, by event.";
    GOSSIP_HASH_MISMATCHES = Counter "portolan_gossip_hash_mismatches_total" []
        "Packets showing that the sender's records differ although neither side had recent changes. A TCP exchange follows.";
    GOSSIP_OWNERS = Gauge "portolan_gossip_owners" []
        "Nodes whose records this node stores.";
    GOSSIP_RECORDS = Gauge "portolan_gossip_records" []
        "Stored records, including recently deleted ones.";
    GOSSIP_TABLE_BYTES = Gauge "portolan_gossip_table_bytes" []
        "Size of all stored keys and values.";
    GOSSIP_REJECTED = Counter "portolan_gossip_rejected_records_total" []
        "Local records not published because they exceeded the size or count limit.";
    GOSSIP_QUEUE = Gauge "portolan_gossip_queue_changes" []
        "Changes waiting to be sent to other members.";
    GOSSIP_QUEUE_OVERFLOWS = Counter "portolan_gossip_queue_overflows_total" []
        "Changes that did not fit in the queue. Other members fetch them over TCP.";
    GOSSIP_REFUTATIONS = Counter "portolan_gossip_refutations_total" []
        "Times this node refuted a report that it was suspect or down.";
    GOSSIP_HEALTH = Gauge "portolan_gossip_health_score" []
        "0 if this node is healthy. Each point gives suspected members more time, because this node may be the slow one.";
    GOSSIP_JOINS = Counter "portolan_gossip_joins_total" []
        "Members that came up.";
    GOSSIP_DOWNS = Counter "portolan_gossip_downs_total" []
        "Members that went down.";
    GOSSIP_PROTOCOL_ERRORS = Counter "portolan_gossip_protocol_errors_total" []
        "Harmless membership protocol errors.";


    PROCESS_CPU = Counter "process_cpu_seconds_total" []
        "The agent's user and system CPU time.";
    PROCESS_RESIDENT = Gauge "process_resident_memory_bytes" []
        "The agent's resident memory.";
    PROCESS_VIRTUAL = Gauge "process_virtual_memory_bytes" []
        "The agent's virtual memory.";
    PROCESS_THREADS = Gauge "process_threads" []
        "The agent's thread count.";
    PROCESS_OPEN_FDS = Gauge "process_open_fds" []
        "The agent's open file descriptors.";
    PROCESS_MAX_FDS = Gauge "process_max_fds" []
        "The agent's limit on open file descriptors.";
    PROCESS_START = Gauge "process_start_time_seconds" []
        "When the agent started, in seconds since the Unix epoch.";
}
