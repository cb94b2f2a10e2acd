//! The metrics that belong to no component. `docs/metrics.md` repeats all metrics, and a test compares the two.

#![allow(dead_code, unreachable_pub, reason = "only a test reads the list of these metrics")]

base::define_metrics! {
    BUILD_INFO = Gauge "portolan_build_info" ["version", "rustc"]
        "Always 1. The labels show the agent's version and the compiler that built it.";

    NODE_READY = Gauge "portolan_node_ready" []
        "1 if the node serves as it should, otherwise 0. /readyz shows why.";
    NODE_CORDONED = Gauge "portolan_node_cordoned" []
        "1 from `portolan node cordon` until `uncordon`, otherwise 0.";
    CLUSTER_DRAINED_NODE = Gauge "portolan_cluster_drained_node" ["member", "address"]
        "1 for each node whose availability in the Swarm is drain. Docker stops the agent there.";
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
    SERVICE_DOWN = Gauge "portolan_service_down" ["service"]
        "1 if the service should serve clients, and neither it nor a canary that can stand in has a healthy task that listens and keeps running, otherwise 0.";
    SERVICE_OUTAGE_SECONDS = Counter "portolan_service_outage_seconds_total" ["service"]
        "Time for which the service's published ports were down. An outage is added when it ends.";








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
        "Nodes whose records this node stores.";
    GOSSIP_RECORDS = Gauge "portolan_gossip_records" []
        "Stored records, including recently deleted ones.";
    GOSSIP_TABLE_BYTES = Gauge "portolan_gossip_table_bytes" []
        "Size of all stored keys and values.";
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
