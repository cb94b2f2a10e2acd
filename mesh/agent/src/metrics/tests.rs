use std::{collections::BTreeSet, env, fs, time::Duration};

use base::metrics::{Definition, Kind};
use forwarding::planes::PlanesStats;
use portolan_api::MapRow;
use portolan_dns::QueryCount;
use portolan_gossip::Pings;
use portolan_model::{
    AddressOptions, AddressPart, AddressView, Claim, NetworkName, NodeId, Protocol,
};
use portolan_overlay::Counters;
use portolan_plane::{
    BackendStats, ConnectTimes, Frontend, FrontendAddress, FrontendStats, PlaneKind, PlaneStats,
};

use super::*;
use crate::views::testing;

const DOCS: &str = include_str!("../../../../docs/metrics.md");

fn all() -> Vec<Definition> {
    [&[d::METRICS], crate::components::METRICS].concat().concat()
}

fn backend(flows: u64) -> BackendStats {
    BackendStats {
        flows,
        active: 1,
        bytes_in: 10,
        bytes_out: 20,
        connect_failures: 2,
        quarantined: false,
        outcomes: portolan_plane::Outcomes::default(),
    }
}

fn frontend(address: FrontendAddress, port: u16, flows: u64) -> FrontendStats {
    FrontendStats {
        frontend: Frontend { address, port, protocol: Protocol::Tcp },
        service: "web".parse().unwrap(),
        service_name: "web".to_owned(),
        backends: vec![("t1".parse().unwrap(), "web.1".to_owned(), backend(flows))],
        retries: 3,
        refused: vec![("no_backend", 4), ("limit", 1)],
        idle_timeouts: 5,
        held: portolan_plane::Held { total: 6, waiting: 2, ..portolan_plane::Held::default() },
    }
}

fn counted() -> Counted {
    let at = |last| FrontendAddress::Ip([10, 0, 0, last].into());
    let vip = FrontendAddress::Vip(NetworkName::ingress(), [10, 9, 0, 2].into());
    let mut connect_times = ConnectTimes::default();
    connect_times.add(Duration::from_millis(7));
    connect_times.add(Duration::from_mins(1));
    let pings = Pings { answered: 4, round_trips: Duration::from_millis(2), lost: 1 };
    let mut facts = testing::facts();
    let claim =
        Claim { term: 1, since_ms: 5000, reason: "new".into(), from: None, is_pending: false };
    let address = AddressView {
        options: Some(AddressOptions::default()),
        parts: [(
            NodeId::of_name("n1"),
            AddressPart { claim: Some(claim), ..AddressPart::default() },
        )]
        .into(),
        ..AddressView::default()
    };
    std::sync::Arc::make_mut(&mut facts.cx.snapshot)
        .addresses
        .insert([10, 77, 0, 200].into(), address);
    let drained = portolan_model::Placement { node: "n2".into(), zone: None, is_drained: true };
    std::sync::Arc::make_mut(&mut facts.cx.snapshot)
        .placements
        .insert(NodeId::of_name("n2"), drained.into());
    let planes = facts.components.forwarding.planes.get_or_insert_default();
    planes.overload.flooded.insert(frontend(at(1), 8080, 0).frontend, "web".into());
    Counted {
        facts,
        readings: Readings {
            calls: vec![MapRow {
                from: "api".into(),
                to: "db".into(),
                refused: 1,
                rtt_us: Some(90),
                ..MapRow::default()
            }],
            dropped: Counters { non_member_packets: 3, ..Counters::default() },
            plane: PlanesStats {
                canary_tasks: forwarding::planes::CanaryTasks::default(),
                planes: vec![
                    (
                        PlaneKind::Relay,
                        PlaneStats {
                            frontends: vec![
                                frontend(at(1), 8080, 100),
                                frontend(at(2), 8080, 11),
                                frontend(vip, 0, 7),
                            ],
                            connect_times,
                        },
                    ),
                    (
                        PlaneKind::Ebpf,
                        PlaneStats {
                            frontends: vec![frontend(at(1), 8080, 50)],
                            ..PlaneStats::default()
                        },
                    ),
                ],
                packets: portolan_ebpf::COUNTERS.iter().copied().zip(1..).collect(),
                flow_table: vec![("flows", 3, 1024)],
            },
        },
        gossip: Stats {
            members_alive: 2,
            udp_bytes_in: 1234,
            pings: [(NodeId::of_name("n2"), pings)].into(),
            ..Stats::default()
        },
        dns: DnsStats {
            queries: vec![QueryCount { qtype: "A", rcode: "NOERROR", count: 9 }],
            ..DnsStats::default()
        },
        process: Process::read(),
    }
}

fn exposed() -> String {
    TextEncoder::new().encode_to_string(&counted().expose().families()).unwrap()
}

/// Returns the rows of the tables in the documentation: name, type, labels and meaning.
fn documented() -> Vec<(String, String, Vec<String>, String)> {
    let cells = |line: &str| -> Vec<String> {
        line.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect()
    };
    let metrics = DOCS.split("## Labels").next().unwrap();
    let rows = metrics.lines().filter(|line| line.starts_with("| `"));
    rows.map(|line| {
        let row: [String; 4] =
            cells(line).try_into().unwrap_or_else(|row| panic!("{line}: {row:?}"));
        let [name, kind, labels, meaning] = row;
        let labels =
            labels.split(", ").map(|l| l.trim_matches('`').to_owned()).filter(|l| !l.is_empty());
        (name.trim_matches('`').to_owned(), kind, labels.collect(), meaning)
    })
    .collect()
}

#[test]
fn the_docs_list_exactly_what_the_code_defines() {
    let defined: Vec<_> = all()
        .iter()
        .map(|metric| {
            let kind = match metric.kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
                Kind::Histogram => "histogram",
                Kind::Summary => "summary",
            };
            let labels: Vec<String> = metric.labels.iter().map(|&label| label.to_owned()).collect();
            (metric.name.to_owned(), kind.to_owned(), labels, metric.help.to_owned())
        })
        .collect();
    let (defined, documented): (BTreeSet<_>, BTreeSet<_>) =
        (defined.into_iter().collect(), documented().into_iter().collect());
    let missing: Vec<_> = defined.difference(&documented).collect();
    let stale: Vec<_> = documented.difference(&defined).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "not in docs/metrics.md: {missing:#?}\nnot in the code: {stale:#?}"
    );
}

#[test]
fn the_docs_list_every_reason_of_the_fast_path_with_its_meaning() {
    let after = DOCS.split("## Fast path reasons").nth(1).unwrap();
    let table = after.split("## ").next().unwrap();
    let listed: Vec<&str> = table.lines().filter(|l| l.starts_with("| `")).collect();
    let defined: Vec<String> = portolan_ebpf::COUNTERS
        .iter()
        .map(|counter| format!("| `{}` | {} |", counter.name, counter.meaning))
        .collect();
    assert_eq!(listed, defined, "docs/metrics.md is to repeat ebpf/bpf/counters.h");
}

#[test]
fn every_label_is_documented() {
    let labels = DOCS.split("## Labels").nth(1).unwrap();
    for label in all().iter().flat_map(|metric| metric.labels) {
        assert!(labels.contains(&format!("`{label}`")), "{label}");
    }
}

#[test]
fn every_metric_that_is_defined_is_exposed_and_no_other() {
    let exposed: BTreeSet<String> =
        counted().expose().families().iter().map(|family| family.name().to_owned()).collect();
    let defined: BTreeSet<String> = all().iter().map(|metric| metric.name.to_owned()).collect();
    assert_eq!(exposed, defined);
    assert_eq!(all().len(), defined.len(), "a name is defined twice");
}

#[test]
fn frontends_of_one_port_are_one_series_and_vips_another() {
    let text = exposed();
    for line in [
        r#"portolan_plane_flows_total{plane="relay",service="web",port="8080",protocol="tcp",task="web.1"} 111"#,
        r#"portolan_plane_flows_total{plane="relay",service="web",port="vip",protocol="tcp",task="web.1"} 7"#,
        r#"portolan_plane_refused_total{plane="relay",service="web",port="8080",protocol="tcp",reason="no_backend"} 8"#,
        r#"portolan_plane_traffic_bytes_total{plane="relay",service="web",port="8080",protocol="tcp",task="web.1",direction="out"} 40"#,
        r#"portolan_dns_queries_total{type="A",rcode="NOERROR"} 9"#,
        r#"portolan_gossip_bytes_total{direction="in",transport="udp"} 1234"#,
        r#"portolan_gossip_members{state="alive"} 2"#,
        r#"portolan_node_tasks{state="healthy"} 1"#,
        r#"portolan_cluster_tasks{state="draining"} 1"#,
        r#"portolan_plane_connect_seconds_bucket{plane="relay",le="0.005"} 0"#,
        r#"portolan_plane_connect_seconds_bucket{plane="relay",le="0.01"} 1"#,
        r#"portolan_plane_connect_seconds_bucket{plane="relay",le="2.56"} 1"#,
        r#"portolan_plane_connect_seconds_bucket{plane="relay",le="+Inf"} 2"#,
        r#"portolan_plane_connect_seconds_sum{plane="relay"} 60.007"#,
        r#"portolan_fast_path_flow_table_entries{table="flows"} 3"#,
        r#"portolan_fast_path_flow_table_max_entries{table="flows"} 1024"#,
        r#"portolan_gossip_round_trip_seconds_sum{member="n2"} 0.002"#,
        r#"portolan_gossip_round_trip_seconds_count{member="n2"} 4"#,
        r#"portolan_gossip_lost_pings_total{member="n2"} 1"#,
        r#"portolan_service_tasks{service="web"} 2"#,
        r#"portolan_service_healthy_tasks{service="web"} 1"#,
        "portolan_node_ready 1",
        "portolan_node_problems 1",
        r#"portolan_node_findings{code="member_down",severity="error"} 1"#,
        "portolan_overlay_mtu_bytes 1450",
    ] {
        assert!(text.lines().any(|found| found == line), "no line {line} in\n{text}");
    }
}

#[test]
fn no_series_is_there_twice() {
    let text = exposed();
    let mut seen = BTreeSet::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let series = line.rsplit_once(' ').unwrap().0;
        assert!(seen.insert(series), "{series}");
    }
}

#[test]
fn a_node_that_waits_is_not_ready() {
    let mut counted = counted();
    counted.facts.not_ready = vec![crate::readiness::Obstacle::Waiting("gossip")];
    counted.facts.components.forwarding.planes = None;
    let text = TextEncoder::new().encode_to_string(&counted.expose().families()).unwrap();
    assert!(text.contains("\nportolan_node_ready 0\n"));
    assert!(text.contains("\nportolan_plane_serving{plane=\"relay\"} 0\n"));
}

/// An end-to-end test gives this file to promtool, because no running agent has all metrics at once.
#[test]
fn the_sample_of_all_metrics_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus/tests/metrics.txt");
    // The values of labels and series depend on the build and on the process. The bounds of buckets do not.
    let without_values = |line: &str| match line.rsplit_once(' ') {
        _ if line.starts_with('#') || line.contains("_bucket{") => format!("{line}\n"),
        Some((series, _)) => {
            series.split('"').step_by(2).collect::<Vec<_>>().join("\"x\"") + " 0\n"
        }
        None => panic!("no value: {line}"),
    };
    let mut seen = BTreeSet::new();
    let sample: String =
        exposed().lines().map(without_values).filter(|line| seen.insert(line.clone())).collect();
    if env::var_os("PORTOLAN_WRITE_DOCS").is_some() {
        fs::write(path, &sample).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == sample, "run `make docs` to update {path}");
}
