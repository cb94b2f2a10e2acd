# Each alert has input that fires it, and n2 or another series that must stay silent.
rule_files: [../alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster has no alerts
    interval: 1m
    input_series:
      - {series: 'up{job="portolan", instance="n2"}', values: '1x60'}
      - {series: 'portolan_node_ready{instance="n2"}', values: '1x60'}
      - {series: 'portolan_gossip_members{job="portolan", instance="n2", state="down"}', values: '0x60'}
      - {series: 'portolan_service_down{instance="n2", service="web"}', values: '0x60'}
      - {series: 'portolan_plane_frontends{instance="n2", plane="relay", state="failed"}', values: '0x60'}
      - {series: 'portolan_plane_refused_total{instance="n2", service="web", reason="limit"}', values: '5x60'}
      # A client list does its work.
      - {series: 'portolan_plane_refused_total{instance="n2", service="web", reason="not_allowed"}', values: '0+60x60'}
      - {series: 'portolan_plane_connect_failures_total{instance="n2", service="web", task="web.2"}', values: '3x60'}
      - {series: 'portolan_fast_path_flow_table_entries{instance="n2", table="flows"}', values: '500x60'}
      - {series: 'portolan_fast_path_flow_table_max_entries{instance="n2", table="flows"}', values: '1000x60'}
      # This table is made to be full.
      - {series: 'portolan_fast_path_flow_table_entries{instance="n2", table="opening"}', values: '1000x60'}
      - {series: 'portolan_fast_path_flow_table_max_entries{instance="n2", table="opening"}', values: '1000x60'}
      - {series: 'portolan_overlay_programming_errors_total{instance="n2"}', values: '4x60'}
      - {series: 'portolan_overlay_dropped_packets_total{instance="n2", reason="misdirected"}', values: '0+30x60'}
      - {series: 'portolan_address_holders{instance="n2", address="192.0.2.100", mode="arp"}', values: '1x60'}
      - {series: 'portolan_address_problems{instance="n2", address="192.0.2.100"}', values: '0x60'}
      - {series: 'portolan_address_last_move_timestamp_seconds{instance="n2", address="192.0.2.100", holder="n2", reason="drain"}', values: '2900x60'}
      - {series: 'portolan_tunnel_peers{instance="n2", state="connected"}', values: '2x60'}
      - {series: 'portolan_tunnel_peers{instance="n2", state="unreachable"}', values: '0x60'}
      - {series: 'portolan_gossip_lost_pings_total{instance="n2", member="n3"}', values: '0+1x60'}
      - {series: 'portolan_gossip_round_trip_seconds_count{instance="n2", member="n3"}', values: '0+100x60'}
      - {series: 'portolan_dns_queries_total{instance="n2", type="A", rcode="NOERROR"}', values: '0+100x60'}
      - {series: 'portolan_dns_queries_total{instance="n2", type="A", rcode="SERVFAIL"}', values: '0+1x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 50m, exp_samples: []}
      - {expr: 'count(up)', eval_time: 50m, exp_samples: [{labels: '{}', value: 1}]}

  - name: trouble on n1 fires every other alert, once each
    interval: 1m
    input_series:
      - {series: 'up{job="portolan", instance="n1"}', values: '0x60'}
      - {series: 'portolan_node_ready{instance="n1"}', values: '0x60'}
      - {series: 'portolan_gossip_members{job="portolan", instance="n1", state="down"}', values: '1x60'}
      - {series: 'portolan_service_down{instance="n1", service="web"}', values: '1x60'}
      - {series: 'portolan_plane_frontends{instance="n1", plane="relay", state="failed"}', values: '1x60'}
      - {series: 'portolan_plane_refused_total{instance="n1", service="web", reason="no_backend"}', values: '0+60x60'}
      - {series: 'portolan_plane_connect_failures_total{instance="n1", service="web", task="web.1"}', values: '0+6x60'}
      - {series: 'portolan_fast_path_flow_table_entries{instance="n1", table="flows"}', values: '950x60'}
      - {series: 'portolan_fast_path_flow_table_max_entries{instance="n1", table="flows"}', values: '1000x60'}
      - {series: 'portolan_overlay_programming_errors_total{instance="n1"}', values: '0+1x60'}
      - {series: 'portolan_overlay_dropped_packets_total{instance="n1", reason="non_member"}', values: '0+600x60'}
      - {series: 'portolan_address_holders{instance="n1", address="192.0.2.100", mode="arp"}', values: '0x60'}
      - {series: 'portolan_address_last_move_timestamp_seconds{instance="n1", address="192.0.2.101", holder="n2", reason="silent"}', values: '2900x60'}
      - {series: 'portolan_tunnel_peers{instance="n1", state="unreachable"}', values: '1x60'}
      - {series: 'portolan_gossip_lost_pings_total{instance="n1", member="n3"}', values: '0+25x60'}
      - {series: 'portolan_gossip_round_trip_seconds_count{instance="n1", member="n3"}', values: '0+75x60'}
      - {series: 'portolan_dns_queries_total{instance="n1", type="A", rcode="NOERROR"}', values: '0+50x60'}
      - {series: 'portolan_dns_queries_total{instance="n1", type="A", rcode="SERVFAIL"}', values: '0+50x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: PortolanServiceWithoutHealthyTask
        exp_alerts:
          - exp_labels: {severity: critical, service: web}
            exp_annotations: {summary: "Service web is down or flapping"}
      - eval_time: 50m
        alertname: PortolanPingsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, member: n3}
            exp_annotations: {summary: "n1: 25% ping loss to n3"}
      - eval_time: 50m
        alertname: PortolanFlowTableFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, table: flows}
            exp_annotations: {summary: "n1: the flow table is 95% full"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="PortolanAgentDown"}', value: 1}
          - {labels: '{alertname="PortolanNodeNotReady"}', value: 1}
          - {labels: '{alertname="PortolanMemberDown"}', value: 1}
          - {labels: '{alertname="PortolanServiceWithoutHealthyTask"}', value: 1}
          - {labels: '{alertname="PortolanPortNotServed"}', value: 1}
          - {labels: '{alertname="PortolanFlowsRefused"}', value: 1}
          - {labels: '{alertname="PortolanTaskDoesNotAnswer"}', value: 1}
          - {labels: '{alertname="PortolanFlowTableFull"}', value: 1}
          - {labels: '{alertname="PortolanOverlayErrors"}', value: 1}
          - {labels: '{alertname="PortolanOverlayDrops"}', value: 1}
          - {labels: '{alertname="PortolanTunnelDown"}', value: 1}
          - {labels: '{alertname="PortolanAddressNotHeld"}', value: 1}
          - {labels: '{alertname="PortolanAddressMoved"}', value: 1}
          - {labels: '{alertname="PortolanPingsLost"}', value: 1}
          - {labels: '{alertname="PortolanDnsErrors"}', value: 1}

  - name: a problem that several nodes report is one alert, with its code
    interval: 1m
    input_series:
      - {series: 'portolan_node_findings{job="portolan", instance="n1", code="port_not_served", severity="error"}', values: '2x60'}
      - {series: 'portolan_node_findings{job="portolan", instance="n2", code="port_not_served", severity="error"}', values: '1x60'}
      - {series: 'portolan_node_findings{job="portolan", instance="n2", code="odd", severity="warning"}', values: '1x60'}
      # This one ends by itself.
      - {series: 'portolan_node_findings{job="portolan", instance="n2", code="member_down", severity="error"}', values: '_x45 1 1 1 stale'}
    alert_rule_test:
      - eval_time: 50m
        alertname: PortolanError
        exp_alerts:
          - exp_labels: {severity: warning, job: portolan, code: port_not_served}
            exp_annotations: {summary: "Error port_not_served on 2 node(s); `portolan problems` shows the remedy"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="PortolanError"}', value: 1}
          - {labels: '{alertname="PortolanWarning"}', value: 1}

  - name: a cordoned node and a drained one raise no alert
    interval: 1m
    input_series:
      - {series: 'up{job="portolan", instance="n1:7947"}', values: '1x60'}
      - {series: 'portolan_node_ready{job="portolan", instance="n1:7947"}', values: '0x60'}
      - {series: 'portolan_node_cordoned{job="portolan", instance="n1:7947"}', values: '1x60'}
      - {series: 'up{job="portolan", instance="n2:7947"}', values: '0x60'}
      - {series: 'up{job="portolan", instance="192.0.2.3:7947"}', values: '0x60'}
      - {series: 'portolan_cluster_drained_node{job="portolan", instance="n1:7947", member="n2", address="192.0.2.2"}', values: '1x60'}
      - {series: 'portolan_cluster_drained_node{job="portolan", instance="n1:7947", member="n3", address="192.0.2.3"}', values: '1x60'}
      - {series: 'portolan_gossip_members{job="portolan", instance="n1:7947", state="down"}', values: '2x60'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 20m, exp_samples: []}

  - name: a service without any task is an alert until it is removed
    interval: 1m
    input_series:
      - {series: 'portolan_service_down{instance="n1", service="web"}', values: '1x5 stale'}
    promql_expr_test:
      - {expr: 'count(ALERTS{severity="critical", alertstate="firing", service="web"})', eval_time: 3m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'ALERTS', eval_time: 7m, exp_samples: []}

  - name: a port that flaps is an alert, even if no scrape finds it down, and updates are none
    interval: 1m
    input_series:
      - {series: 'portolan_service_outage_seconds_total{instance="n1", service="loop"}', values: '0+30x10 300x10'}
      - {series: 'portolan_service_outage_seconds_total{instance="n1", service="quick"}', values: '0+3x20'}
      - {series: 'portolan_service_outage_seconds_total{instance="n1", service="slow"}', values: '0 0 45 45 90x16'}
    promql_expr_test:
      - {expr: 'count by (service) (ALERTS{severity="critical", alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{service="loop"}', value: 1}]}
      - {expr: 'ALERTS', eval_time: 16m, exp_samples: []}

  - name: an agent's restart between two updates is no flapping, and an unused port is no alert
    interval: 1m
    input_series:
      - {series: 'portolan_service_outage_seconds_total{instance="n1", service="web"}', values: '0 45 45 0 0 45x35'}
      - {series: 'portolan_node_findings{job="portolan", instance="n1", code="port_never_opened", severity="warning"}', values: '1x40'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[40m])', eval_time: 40m, exp_samples: []}

  - name: a slow crash loop is one alert
    interval: 1m
    input_series:
      - {series: 'portolan_service_outage_seconds_total{instance="n1", service="loop"}', values: '0x3 50x3 100x3 150x3 200x3 250x3 300x3'}
    promql_expr_test:
      - {expr: 'sum(count_over_time(ALERTS{alertstate="firing"}[9m30s]))', eval_time: 26m, exp_samples: [{labels: '{}', value: 10}]}

  - name: refused flows raise no alert after the recovery
    interval: 15s
    input_series:
      - {series: 'portolan_plane_refused_total{instance="n1", service="web", reason="no_backend"}', values: '0x8 0+10x15 150x60'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[20m])', eval_time: 20m, exp_samples: []}

  - name: a drained node hides no dead one
    interval: 1m
    input_series:
      - {series: 'up{job="portolan", instance="n2:7947"}', values: '0x60'}
      - {series: 'up{job="portolan", instance="n3:7947"}', values: '0x60'}
      - {series: 'portolan_cluster_drained_node{job="portolan", instance="n1:7947", member="n2", address="192.0.2.2"}', values: '1x60'}
      - {series: 'portolan_gossip_members{job="portolan", instance="n1:7947", state="down"}', values: '2x60'}
      - {series: 'portolan_node_findings{job="portolan", instance="n1:7947", code="member_down", severity="error"}', values: '1x60'}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{severity="critical"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="PortolanAgentDown", instance="n3:7947"}', value: 1}
          - {labels: '{alertname="PortolanMemberDown"}', value: 1}
