# Alerts for Portolan. docs/operate.md says how to use them. The comment above each one says what to do.
# `promtool test rules deploy/prometheus/tests/*.yml` tests them.
groups:
  - name: portolan
    rules:
      # Start the agent, and check that Prometheus reaches its `http` address.
      - alert: PortolanAgentDown
        # Docker stops the agent of a drained node. The target's host has to be that node's name or address.
        expr: >-
          up{job="portolan"} == 0 unless on (instance) (
            label_replace(up{job="portolan"}, "host", "$1", "instance", "\\[?(.+?)\\]?(:\\d+)?")
            and on (host) (
              label_replace(portolan_cluster_drained_node, "host", "$1", "member", "(.+)")
              or label_replace(portolan_cluster_drained_node, "host", "$1", "address", "(.+)")))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: Prometheus cannot reach the agent"
      # `/readyz` and `portolan status` show why.
      - alert: PortolanNodeNotReady
        expr: portolan_node_ready == 0 unless portolan_node_cordoned == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the node is not ready"
      # Some nodes have had an error for 5 minutes, or a warning for 30. The label `code` is one of those in
      # docs/problems.md, and `portolan problems` on any node shows the remedy.
      - alert: PortolanError
        expr: count by (job, code) (portolan_node_findings{severity="error"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Error {{ $labels.code }} on {{ $value }} node(s); `portolan problems` shows the remedy"
      - alert: PortolanWarning
        # Many images publish ports that they do not use. If no port works, the service is down, which has its own alert.
        expr: count by (job, code) (portolan_node_findings{severity="warning", code!~"port_never_opened|target_port_wrong"})
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Warning {{ $labels.code }} on {{ $value }} node(s); `portolan problems` shows the remedy"
      # Start the node's agent, or run `portolan problems`, which says what the other nodes see of it.
      - alert: PortolanMemberDown
        expr: >-
          max by (job) (portolan_gossip_members{state="down"}) > 0
          unless on (job) (portolan_cluster_drained_node unless on (job) portolan_node_findings{code="member_down"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} cluster member(s) down"

      # `portolan explain SERVICE` shows why no task takes new flows, and `portolan events SERVICE` since when.
      - alert: PortolanServiceWithoutHealthyTask
        # A port that flaps has had three outages in ten minutes, which took a tenth of that time, and the last one just now.
        # That alert stays until the port has served for five minutes. An agent's restart resets the counter, which is no outage.
        expr: >-
          count by (service) (portolan_service_down == 1 or (
            rate(portolan_service_outage_seconds_total[10m]) > 0.1
            and changes(portolan_service_outage_seconds_total[10m]) - resets(portolan_service_outage_seconds_total[10m]) >= 3
            and changes(portolan_service_outage_seconds_total[3m]) - resets(portolan_service_outage_seconds_total[3m]) > 0
          ) or (
            changes(portolan_service_outage_seconds_total[10m]) - resets(portolan_service_outage_seconds_total[10m]) >= 2
            and changes(portolan_service_outage_seconds_total[5m]) - resets(portolan_service_outage_seconds_total[5m]) > 0
            and on (service) ALERTS{alertname="PortolanServiceWithoutHealthyTask", alertstate="firing"}))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} is down or flapping"
      # `portolan status` names the ports and the reason, such as another process on the port.
      - alert: PortolanPortNotServed
        expr: portolan_plane_frontends{plane="relay", state="failed"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} published ports or virtual addresses are not being served"
      # The reason is one of those in docs/metrics.md. For `limit`, raise `max_connections` or look for a flood.
      - alert: PortolanFlowsRefused
        # Flows have been refused for five minutes. The alert begins only while that goes on.
        expr: >-
          count_over_time((sum by (service, reason) (
            rate(portolan_plane_refused_total{reason!~"not_allowed|banned|client_connections|client_rate"}[2m])) > 0)[5m:1m]) >= 5
          and on (service, reason) (irate(portolan_plane_refused_total[2m]) > 0 or ALERTS{alertname="PortolanFlowsRefused"})
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }}: flows are being refused ({{ $labels.reason }})"
      # Check the task, and add a health check (docs/options.md) so that it gets no new flows while it fails.
      - alert: PortolanTaskDoesNotAnswer
        expr: sum by (service, task) (rate(portolan_plane_connect_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }}: connections to task {{ $labels.task }} are failing"

      # Raise `fast_path_flows` (docs/portolan.toml). New flows share a smaller table when this one is full.
      - alert: PortolanFlowTableFull
        expr: >-
          portolan_fast_path_flow_table_entries{table="flows"}
          / portolan_fast_path_flow_table_max_entries{table="flows"} > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the flow table is {{ $value | humanizePercentage }} full"
      # The agent's log and `portolan status` name the change that the kernel refuses.
      - alert: PortolanOverlayErrors
        expr: rate(portolan_overlay_programming_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the kernel is rejecting overlay changes"
      # The reason is one of those in docs/metrics.md. See also what a task can reach (docs/security.md).
      - alert: PortolanOverlayDrops
        expr: sum by (instance, reason) (rate(portolan_overlay_dropped_packets_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the overlay is dropping {{ $value | humanize }} packets per second ({{ $labels.reason }})"
      # `portolan encryption` names the nodes, and `portolan netcheck` the cause.
      - alert: PortolanTunnelDown
        expr: portolan_tunnel_peers{state="unreachable"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} node(s) unreachable over WireGuard"
      # `portolan addresses` names the cause.
      - alert: PortolanAddressNotHeld
        expr: max by (address) (portolan_address_holders) == 0 or max by (address) (portolan_address_problems) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Address {{ $labels.address }}: no node holds it, its command is failing, or one of its ports is unreachable"
      # A floating address (docs/addresses.md) has left a failing node in the last 15 minutes. Look at that node.
      - alert: PortolanAddressMoved
        expr: >-
          time() - max by (address, holder, reason)
          (portolan_address_last_move_timestamp_seconds{reason!~"new|drain|stop|excluded"}) < 900
        labels: {severity: warning}
        annotations:
          summary: "Address {{ $labels.address }} moved to {{ $labels.holder }} after a failure: {{ $labels.reason }}"
      # The network between the two nodes loses packets, or one of them is overloaded.
      - alert: PortolanPingsLost
        expr: >-
          rate(portolan_gossip_lost_pings_total[10m])
          / (rate(portolan_gossip_lost_pings_total[10m]) + rate(portolan_gossip_round_trip_seconds_count[10m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} ping loss to {{ $labels.member }}"
      # Check the upstream resolvers of the node: `portolan_dns_forward_failures_total` counts their failures.
      - alert: PortolanDnsErrors
        expr: >-
          sum by (instance) (rate(portolan_dns_queries_total{rcode="SERVFAIL"}[5m]))
          / sum by (instance) (rate(portolan_dns_queries_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of DNS queries are failing"
