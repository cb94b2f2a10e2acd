//! The metrics of the planes and the overlay.

use std::collections::BTreeSet;

use base::metrics::Exposition;
use portolan_overlay::Counters;
use portolan_plane::{
    ConnectTimes, Frontend, FrontendAddress, FrontendStats, PlaneKind, PlaneStatus,
};

use crate::{
    planes::{CanaryTasks, PlanesStats},
    report::Report,
};

base::define_metrics! {
    PLANE_SERVING = Gauge "portolan_plane_serving" ["plane"]
        "1 if the plane can serve traffic, otherwise 0.";
    PLANE_FRONTENDS = Gauge "portolan_plane_frontends" ["plane", "state"]
        "This node's frontends, by state: served, or failed and being retried.";
    HIDDEN_CLIENTS = Gauge "portolan_hidden_client_addresses" ["service", "port", "protocol"]
        "1 for each published port that hides some or all client addresses from its tasks. `portolan status` shows why.";
    PLANE_OPERATIONS = Counter "portolan_plane_operations_total" ["plane", "outcome"]
        "Changes to frontends, by outcome.";
    PLANE_FLOWS = Counter "portolan_plane_flows_total" ["plane", "service", "port", "protocol", "task"]
        "New flows: TCP connections, and UDP flows counted by client.";
    PLANE_FLOWS_ACTIVE = Gauge "portolan_plane_flows_active" ["plane", "service", "port", "protocol", "task"]
        "Open flows.";
    PLANE_BYTES = Counter "portolan_plane_traffic_bytes_total" ["plane", "service", "port", "protocol", "task", "direction"]
        "Bytes from clients to the task (in) and from the task to clients (out).";
    PLANE_CONNECT_FAILURES = Counter "portolan_plane_connect_failures_total" ["plane", "service", "port", "protocol", "task"]
        "Connections to the task that failed or timed out.";
    PLANE_RETRIES = Counter "portolan_plane_retries_total" ["plane", "service", "port", "protocol"]
        "Flows retried on another task because the first did not answer.";
    PLANE_REFUSED = Counter "portolan_plane_refused_total" ["plane", "service", "port", "protocol", "reason"]
        "Refused flows, by reason.";
    PLANE_HELD = Counter "portolan_plane_held_total" ["plane", "service", "port", "protocol"]
        "Clients that had to wait for a task. Those that never got one also count as refused, with reason no_backend.";
    PLANE_HELD_WAITING = Gauge "portolan_plane_held_clients" ["plane", "service", "port", "protocol"]
        "Clients currently waiting for a task.";
    PLANE_IDLE_TIMEOUTS = Counter "portolan_plane_idle_timeouts_total" ["plane", "service", "port", "protocol"]
        "Flows closed by the idle timeout.";
    PLANE_CONNECT = Histogram "portolan_plane_connect_seconds" ["plane"]
        "How long tasks took to accept TCP connections. On the fast path, the resolution is one kernel tick (1 to 10 ms).";
    FAST_PATH_FLOW_TABLE = Gauge "portolan_fast_path_flow_table_entries" ["table"]
        "Entries in the fast path's flow tables, counted on each scrape. For large tables, the count can be ten seconds old.";
    FAST_PATH_FLOW_TABLE_SIZE = Gauge "portolan_fast_path_flow_table_max_entries" ["table"]
        "The flow table's capacity, in entries.";
    FAST_PATH_FLOOD_MODE = Gauge "portolan_fast_path_flood_mode" ["service", "port", "protocol"]
        "1 for each port that was in flood mode in the last 20 s.";
    FAST_PATH_PACKETS = Counter "portolan_fast_path_packets_total" ["reason"]
        "Events in the fast path's programs since its maps were created, by reason.";
    FAST_PATH_LOST_PINS = Counter "portolan_fast_path_lost_pins_total" []
        "Fast path pins removed by another program. The agent reattached the eBPF programs.";
    FAST_PATH_DETACHED = Counter "portolan_fast_path_detached_programs_total" []
        "Fast path eBPF programs that another program detached without removing the pin. The agent reattached them.";
    OVERLAY_ERRORS = Counter "portolan_overlay_programming_errors_total" []
        "Link, route, neighbour and rule changes that the kernel rejected. The agent retries them.";
    OVERLAY_MTU = Gauge "portolan_overlay_mtu_bytes" []
        "The MTU of the overlay's interfaces.";
    OVERLAY_DROPPED = Counter "portolan_overlay_dropped_packets_total" ["reason"]
        "Packets dropped by the overlay's packet filter, by reason.";
}

impl Report<'_> {
    /// Adds the component's samples.
    pub fn expose(&self, counted: &PlanesStats, dropped: &Counters, to: &mut Exposition) {
        self.expose_planes(counted, to);
        self.expose_overlay(dropped, to);
    }

    fn expose_planes(&self, counted: &PlanesStats, to: &mut Exposition) {
        let planes = self.status.planes.clone().unwrap_or_default();
        let relay = self.status.planes.is_some() && planes.relay.unreadable.is_none();
        let fast = &planes.fast;
        expose_status(to, PlaneKind::Relay, relay, planes.relay.served, &planes.relay);
        expose_status(to, PlaneKind::Ebpf, fast.serves, planes.on_fast_path(), &fast.status);
        for status in planes.frontends.values().filter(|status| self.hidden(status).is_some()) {
            let (spec, frontend) = (&status.spec, &status.spec.frontend);
            let labels = [&spec.service_name, &port(frontend), &frontend.protocol.to_string()];
            to.add(&HIDDEN_CLIENTS, &labels.map(String::as_str), true);
        }
        for (kind, stats) in &counted.planes {
            for frontend in &stats.frontends {
                expose_frontend(to, &kind.to_string(), frontend, &counted.canary_tasks);
            }
            let times = &stats.connect_times;
            let within = ConnectTimes::BOUNDS.into_iter().zip(times.within);
            let total = (times.sum, times.count);
            to.add_times(&PLANE_CONNECT, &[&kind.to_string()], total, within);
        }
        let flooded = planes
            .overload
            .flooded
            .iter()
            .map(|(it, service)| [service.clone(), port(it), it.protocol.to_string()]);
        for labels in flooded.collect::<BTreeSet<_>>() {
            to.add(&FAST_PATH_FLOOD_MODE, &labels.each_ref().map(String::as_str), true);
        }
        to.add(&FAST_PATH_LOST_PINS, &[], fast.lost_pins);
        to.add(&FAST_PATH_DETACHED, &[], fast.detached);
        for (table, entries, size) in &counted.flow_table {
            to.add(&FAST_PATH_FLOW_TABLE, &[table], *entries);
            to.add(&FAST_PATH_FLOW_TABLE_SIZE, &[table], *size);
        }
        for (counter, packets) in &counted.packets {
            to.add(&FAST_PATH_PACKETS, &[counter.name], *packets);
        }
    }

    fn expose_overlay(&self, dropped: &Counters, to: &mut Exposition) {
        let overlay = &self.status.overlay;
        to.add(&OVERLAY_ERRORS, &[], overlay.failed_total);
        to.add(&OVERLAY_MTU, &[], overlay.mtu);

        to.add(&OVERLAY_DROPPED, &["non_member"], dropped.non_member_packets);
        to.add(&OVERLAY_DROPPED, &["misdirected"], dropped.misdirected_packets);
        to.add(&OVERLAY_DROPPED, &["forged_source"], dropped.forged_source_packets);
        to.add(&OVERLAY_DROPPED, &["clear_text"], dropped.clear_text_packets);
        to.add(&OVERLAY_DROPPED, &["isolated"], dropped.isolated_packets);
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
    to.add(&PLANE_SERVING, &[&plane], serves);
    to.add(&PLANE_FRONTENDS, &[&plane, "served"], served);
    to.add(&PLANE_FRONTENDS, &[&plane, "failed"], failed);
    let (applied, failed) = (status.applied_total, status.failed_total);
    to.add(&PLANE_OPERATIONS, &[&plane, "applied"], applied);
    to.add(&PLANE_OPERATIONS, &[&plane, "failed"], failed);
}

fn expose_frontend(to: &mut Exposition, plane: &str, stats: &FrontendStats, lent: &CanaryTasks) {
    let (port, protocol) = (port(&stats.frontend), stats.frontend.protocol.to_string());
    let service = [plane, stats.service_name.as_str(), port.as_str(), protocol.as_str()];
    let and = |last| [service.as_slice(), &[last]].concat();
    // Each node knows every task of the cluster, and most of them never get a client from it.
    let used = stats.backends.iter().filter(|(.., it)| {
        [it.flows, it.active, it.bytes_in, it.bytes_out, it.connect_failures] != [0; 5]
    });
    for (id, task, backend) in used {
        let labels = [plane, lent.service_of(stats, id), &port, &protocol, task];
        to.add(&PLANE_FLOWS, &labels, backend.flows);
        to.add(&PLANE_FLOWS_ACTIVE, &labels, backend.active);
        to.add(&PLANE_BYTES, &[labels.as_slice(), &["in"]].concat(), backend.bytes_in);
        to.add(&PLANE_BYTES, &[labels.as_slice(), &["out"]].concat(), backend.bytes_out);
        to.add(&PLANE_CONNECT_FAILURES, &labels, backend.connect_failures);
    }
    to.add(&PLANE_RETRIES, &service, stats.retries);
    to.add(&PLANE_IDLE_TIMEOUTS, &service, stats.idle_timeouts);
    if stats.held.total > 0 {
        to.add(&PLANE_HELD, &service, stats.held.total);
        to.add(&PLANE_HELD_WAITING, &service, stats.held.waiting);
    }
    for (reason, count) in &stats.refused {
        to.add(&PLANE_REFUSED, &and(reason), *count);
    }
}

/// Returns the published port, or `vip` for a virtual address, which has all ports.
fn port(frontend: &Frontend) -> String {
    match frontend.address {
        FrontendAddress::Vip(..) => "vip".to_owned(),
        FrontendAddress::Node | FrontendAddress::Ip(_) => frontend.port.to_string(),
    }
}
