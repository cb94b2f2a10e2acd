//! The metrics in Prometheus' text format. The parts of the agent count with plain numbers. Each
//! scrape reads these and names them. `docs/metrics.md` describes each metric.

#[path = "metrics/definitions.rs"]
mod definitions;
#[path = "../../components/base/src/metrics.rs"]
mod exposition;
#[path = "metrics/process.rs"]
mod process;
#[cfg(test)]
#[path = "metrics/tests.rs"]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use portolan_api::MapRow;
use portolan_dns::DnsStats;
use portolan_identity::message::Stage;
use portolan_model::{Snapshot, TaskState};
use portolan_overlay::Counters;
use portolan_plane::{
    ConnectTimes, Frontend, FrontendAddress, FrontendStats, PlaneKind, PlaneStatus,
};
use prometheus::TextEncoder;
use tokio::time::timeout;

use super::views::{Facts, member_word, task_word};
use crate::agent::{kernel::planes::PlanesStats, shared::Shared};
use definitions as d;
use exposition::Exposition;
use portolan_gossip::{MemberState, Stats};
use process::Process;

/// The time for which a scrape waits for a thread that programs the kernel.
const THREAD_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns all metrics of this moment.
///
/// # Errors
/// Fails if the encoder refuses them.
pub(crate) async fn text(shared: &Shared) -> anyhow::Result<String> {
    let counted = Counted {
        facts: Facts::gather(shared).await,
        dropped: shared.overlay.counters(THREAD_TIMEOUT).await,
        plane: timeout(THREAD_TIMEOUT, shared.plane.stats()).await.unwrap_or_default(),
        gossip: shared.gossip.stats().await,
        dns: shared.dns.stats(),
        calls: shared.map.rows().await.rows,
        process: Process::read(),
    };
    let families = counted.expose().families();
    TextEncoder::new().encode_to_string(&families).context("cannot encode the metrics")
}

/// The numbers from all parts of the agent.
#[derive(Debug, Clone)]
struct Counted {
    facts: Facts,
    /// The packets that the overlay's packet filter has dropped.
    dropped: Counters,
    plane: PlanesStats,
    gossip: Stats,
    dns: DnsStats,
    calls: Vec<MapRow>,
    /// The statistics of the process, or `None` if `/proc` is not available.
    process: Option<Process>,
}

impl Counted {
    fn expose(&self) -> Exposition {
        let mut to = Exposition::default();
        to.add(&d::BUILD_INFO, &[crate::agent::VERSION, env!("PORTOLAN_RUSTC_VERSION")], 1_u8);
        self.expose_cluster(&mut to);
        self.expose_planes(&mut to);
        self.expose_overlay(&mut to);
        self.expose_addresses(&mut to);
        self.expose_calls(&mut to);
        self.expose_dns(&mut to);
        self.expose_gossip(&mut to);
        if let Some(process) = &self.process {
            process.expose(&mut to);
        }
        to
    }

    fn expose_calls(&self, to: &mut Exposition) {
        for row in &self.calls {
            let port = row.port.to_string();
            let pair = [&*row.from, &row.to, &port, &row.protocol];
            let with = |last| [&pair[..], &[last]].concat();
            to.add(&d::CALL_CONNECTIONS, &pair, row.connections);
            to.add(&d::CALL_FAILURES, &pair, row.failures);
            to.add(&d::CALL_BYTES, &with("sent"), row.bytes_sent);
            to.add(&d::CALL_BYTES, &with("received"), row.bytes_received);
            to.add(&d::CALL_RETRANSMISSIONS, &pair, row.retransmissions);
            if let Some(rtt_us) = row.rtt_us {
                to.add(&d::CALL_RTT, &pair, Duration::from_micros(rtt_us).as_secs_f64());
            }
            for (policy, packets) in [("enforce", row.refused), ("audit", row.would_refuse)] {
                if packets > 0 || policy == "enforce" {
                    to.add(&d::CALL_REFUSALS, &with(policy), packets);
                }
            }
        }
    }

    fn expose_cluster(&self, to: &mut Exposition) {
        let (facts, snapshot) = (&self.facts, &self.facts.snapshot);
        to.add(&d::NODE_READY, &[], facts.not_ready.is_empty());
        to.add(&d::NODE_ISOLATED, &[], facts.silence.isolated);
        to.add(&d::LOG_DROPPED, &[], crate::log::dropped_lines());
        to.add(&d::CLUSTER_SILENT_NODES, &["agent"], snapshot.away.len());
        to.add(&d::CLUSTER_SILENT_NODES, &["data_path"], snapshot.silent.len());
        let problems = facts.problems();
        to.add(&d::NODE_PROBLEMS, &[], problems.iter().filter(|it| it.is_error()).count());
        for problem in &problems {
            to.add(&d::NODE_FINDINGS, &[&problem.code, problem.severity.word()], 1_u8);
        }
        to.add(&d::CLUSTER_NODES, &[], snapshot.nodes.len());
        to.add(&d::CLUSTER_NETWORKS, &[], snapshot.networks.len());
        to.add(&d::CLUSTER_SERVICES, &[], snapshot.services.len());
        for (state, (here, all)) in tasks_by_state(snapshot) {
            to.add(&d::NODE_TASKS, &[state], here);
            to.add(&d::CLUSTER_TASKS, &[state], all);
        }
        for view in snapshot.services.values() {
            let name = view.service.name.as_str();
            to.add(&d::SERVICE_TASKS, &[name], view.tasks.len());
            let healthy = facts.count(view, TaskState::Healthy);
            to.add(&d::SERVICE_HEALTHY_TASKS, &[name], healthy);
        }
    }

    fn expose_planes(&self, to: &mut Exposition) {
        let planes = self.facts.planes.clone().unwrap_or_default();
        let relay = self.facts.planes.is_some() && planes.relay.unreadable.is_none();
        let fast = &planes.fast;
        expose_status(to, PlaneKind::Relay, relay, planes.relay.served, &planes.relay);
        expose_status(to, PlaneKind::Ebpf, fast.serves, planes.on_fast_path(), &fast.status);
        for status in planes.frontends.values().filter(|status| self.facts.hidden(status).is_some())
        {
            let (spec, frontend) = (&status.spec, &status.spec.frontend);
            let labels = [&spec.service_name, &port(frontend), &frontend.protocol.to_string()];
            to.add(&d::HIDDEN_CLIENTS, &labels.map(String::as_str), true);
        }
        for (kind, stats) in &self.plane.planes {
            for frontend in &stats.frontends {
                expose_frontend(to, &kind.to_string(), frontend);
            }
            let times = &stats.connect_times;
            let within = ConnectTimes::BOUNDS.into_iter().zip(times.within);
            let total = (times.sum, times.count);
            to.add_times(&d::PLANE_CONNECT, &[&kind.to_string()], total, within);
        }
        to.add(&d::FAST_PATH_LOST_PINS, &[], fast.lost_pins);
        to.add(&d::FAST_PATH_DETACHED, &[], fast.detached);
        for (table, entries, size) in &self.plane.flow_table {
            to.add(&d::FAST_PATH_FLOW_TABLE, &[table], *entries);
            to.add(&d::FAST_PATH_FLOW_TABLE_SIZE, &[table], *size);
        }
        for (counter, packets) in &self.plane.packets {
            to.add(&d::FAST_PATH_PACKETS, &[counter.name], *packets);
        }
    }

    fn expose_overlay(&self, to: &mut Exposition) {
        let overlay = &self.facts.overlay;
        to.add(&d::OVERLAY_ERRORS, &[], overlay.failed_total);
        to.add(&d::OVERLAY_MTU, &[], overlay.mtu);
        to.add(&d::OVERLAY_ENCRYPTED, &[], self.facts.is_encrypted());
        let peers = self.facts.encryption().nodes;
        let connected = peers.iter().filter(|peer| peer.connected).count();
        to.add(&d::TUNNEL_PEERS, &["connected"], connected);
        to.add(&d::TUNNEL_PEERS, &["unreachable"], peers.len() - connected);
        let dropped = &self.dropped;
        to.add(&d::OVERLAY_DROPPED, &["non_member"], dropped.non_member_packets);
        to.add(&d::OVERLAY_DROPPED, &["misdirected"], dropped.misdirected_packets);
        to.add(&d::OVERLAY_DROPPED, &["forged_source"], dropped.forged_source_packets);
    }

    fn expose_addresses(&self, to: &mut Exposition) {
        for row in self.facts.addresses() {
            let (address, mode) = (row.address.to_string(), row.options.mode.to_string());
            to.add(&d::ADDRESS_HOLDERS, &[&address, &mode], row.holders.len());
            to.add(&d::ADDRESS_HELD, &[&address], row.holders.contains(&self.facts.config.name));
            to.add(&d::ADDRESS_PROBLEMS, &[&address], row.problems.len());
            if let (Some(moved), [holder]) = (&row.moved, row.holders.as_slice()) {
                to.add(&d::ADDRESS_MOVED, &[&address, holder, &moved.reason], moved.at_ms / 1000);
            }
        }
    }

    fn expose_dns(&self, to: &mut Exposition) {
        let dns = &self.dns;
        for cell in &dns.queries {
            to.add(&d::DNS_QUERIES, &[cell.qtype, cell.rcode], cell.count);
        }
        to.add(&d::DNS_FORWARDED, &[], dns.forwarded);
        to.add(&d::DNS_CACHE_HITS, &[], dns.cache_hits);
        to.add(&d::DNS_FORWARD_FAILURES, &[], dns.forward_failures);
        to.add(&d::DNS_LISTENERS, &[], dns.listeners);
    }

    fn expose_gossip(&self, to: &mut Exposition) {
        let gossip = &self.gossip;
        for (state, count) in [
            (MemberState::Alive, gossip.members_alive),
            (MemberState::Suspect, gossip.members_suspect),
            (MemberState::Down, gossip.members_down),
            (MemberState::Left, gossip.members_left),
        ] {
            to.add(&d::GOSSIP_MEMBERS, &[member_word(state)], count);
        }
        for (node, pings) in &gossip.pings {
            if let Some(member) = self.facts.view.members.get(node) {
                let total = (pings.round_trips, pings.answered);
                to.add_times(&d::GOSSIP_ROUND_TRIP, &[&member.name], total, []);
                to.add(&d::GOSSIP_LOST_PINGS, &[&member.name], pings.lost);
            }
        }
        to.add(&d::GOSSIP_PACKETS, &["in"], gossip.udp_packets_in);
        to.add(&d::GOSSIP_PACKETS, &["out"], gossip.udp_packets_out);
        to.add(&d::GOSSIP_STREAMS, &["in"], gossip.tcp_streams_in);
        to.add(&d::GOSSIP_STREAMS, &["out"], gossip.tcp_streams_out);
        to.add(&d::GOSSIP_BYTES, &["in", "udp"], gossip.udp_bytes_in);
        to.add(&d::GOSSIP_BYTES, &["out", "udp"], gossip.udp_bytes_out);
        to.add(&d::GOSSIP_BYTES, &["in", "tcp"], gossip.tcp_bytes_in);
        to.add(&d::GOSSIP_BYTES, &["out", "tcp"], gossip.tcp_bytes_out);
        to.add(&d::GOSSIP_SEND_ERRORS, &[], gossip.udp_send_errors);
        let drops = &gossip.drops;
        for (reason, count) in [
            ("malformed", drops.malformed),
            ("version", drops.version),
            ("unknown_key", drops.unknown_key),
            ("not_admitted", drops.not_admitted),
            ("decrypt", drops.decrypt),
            ("replay", drops.replay),
            ("rate_limited", drops.rate_limited),
            ("limit", drops.limit),
            ("stale", drops.stale),
            ("misdirected", drops.misdirected),
        ] {
            to.add(&d::GOSSIP_DROPS, &[reason], count);
        }
        let pulls = &gossip.pulls;
        for (event, count) in [
            ("started", pulls.started),
            ("served", pulls.served),
            ("failed", pulls.failed),
            ("useful", pulls.useful),
            ("busy", pulls.busy),
        ] {
            to.add(&d::GOSSIP_PULLS, &[event], count);
        }
        to.add(&d::GOSSIP_HASH_MISMATCHES, &[], gossip.hash_mismatches);
        to.add(&d::GOSSIP_OWNERS, &[], gossip.owners);
        to.add(&d::GOSSIP_RECORDS, &[], gossip.records);
        to.add(&d::GOSSIP_TABLE_BYTES, &[], gossip.record_bytes);
        to.add(&d::GOSSIP_REJECTED, &[], gossip.records_rejected);
        to.add(&d::GOSSIP_QUEUE, &[], gossip.queue);
        to.add(&d::GOSSIP_QUEUE_OVERFLOWS, &[], gossip.queue_overflows);
        to.add(&d::GOSSIP_REFUTATIONS, &[], gossip.refutations);
        to.add(&d::GOSSIP_HEALTH, &[], gossip.health);
        to.add(&d::GOSSIP_JOINS, &[], gossip.joins);
        to.add(&d::GOSSIP_DOWNS, &[], gossip.downs);
        to.add(&d::GOSSIP_PROTOCOL_ERRORS, &[], gossip.protocol_errors);
        let identity = &self.facts.identity;
        to.add(&d::IDENTITY_REQUIRED, &[], identity.stage == Some(Stage::Required));
        to.add(&d::IDENTITY_NODES, &["signer"], identity.signers);
        to.add(&d::IDENTITY_NODES, &["member"], identity.members - identity.signers);
        to.add(&d::IDENTITY_UNCONFIRMED, &[], identity.unconfirmed);
    }
}

fn expose_status(
    to: &mut Exposition,
    plane: PlaneKind,
    serves: bool,
    served: usize,
    status: &PlaneStatus,
) {
    let plane = plane.to_string();
    let failed = status.failures.len();
    to.add(&d::PLANE_SERVING, &[&plane], serves);
    to.add(&d::PLANE_FRONTENDS, &[&plane, "served"], served);
    to.add(&d::PLANE_FRONTENDS, &[&plane, "failed"], failed);
    let (applied, failed) = (status.applied_total, status.failed_total);
    to.add(&d::PLANE_OPERATIONS, &[&plane, "applied"], applied);
    to.add(&d::PLANE_OPERATIONS, &[&plane, "failed"], failed);
}

fn expose_frontend(to: &mut Exposition, plane: &str, stats: &FrontendStats) {
    let (port, protocol) = (port(&stats.frontend), stats.frontend.protocol.to_string());
    let service = [plane, stats.service_name.as_str(), port.as_str(), protocol.as_str()];
    let and = |last| [service.as_slice(), &[last]].concat();
    for (_, task, backend) in &stats.backends {
        let labels = and(task.as_str());
        to.add(&d::PLANE_FLOWS, &labels, backend.flows);
        to.add(&d::PLANE_FLOWS_ACTIVE, &labels, backend.active);
        to.add(&d::PLANE_BYTES, &[labels.as_slice(), &["in"]].concat(), backend.bytes_in);
        to.add(&d::PLANE_BYTES, &[labels.as_slice(), &["out"]].concat(), backend.bytes_out);
        to.add(&d::PLANE_CONNECT_FAILURES, &labels, backend.connect_failures);
    }
    to.add(&d::PLANE_RETRIES, &service, stats.retries);
    to.add(&d::PLANE_IDLE_TIMEOUTS, &service, stats.idle_timeouts);
    for (reason, count) in &stats.refused {
        to.add(&d::PLANE_REFUSED, &and(reason), *count);
    }
}

/// Returns the published port, or `vip` for a virtual address, which has all ports.
fn port(frontend: &Frontend) -> String {
    match frontend.address {
        FrontendAddress::Vip(..) => "vip".to_owned(),
        FrontendAddress::Node | FrontendAddress::Ip(_) => frontend.port.to_string(),
    }
}

/// Counts the tasks by state: first those on this node, then those on all nodes.
fn tasks_by_state(snapshot: &Snapshot) -> BTreeMap<&'static str, (usize, usize)> {
    let states =
        [TaskState::Starting, TaskState::Healthy, TaskState::Unhealthy, TaskState::Draining];
    let mut counts: BTreeMap<_, _> = states.map(|state| (task_word(state), (0, 0))).into();
    for view in snapshot.tasks.values() {
        let (here, all) = counts.entry(task_word(view.state)).or_default();
        *here += usize::from(view.node == snapshot.me);
        *all += 1;
    }
    counts
}
