//! The counters and flows that the plane reports.

use std::{collections::BTreeMap, time::Duration};

use aya::maps::PerCpuValues;
use portolan_model::TaskId;
use portolan_plane::{
    BackendStats, ConnectTimes, FlowView, Frontend, FrontendSpec, FrontendStats, Held, OpError,
    Outcomes, PlaneKind, PlaneStats,
};

use super::{EbpfPlane, life::Life, sweep::now, totals::FrontendTotals};
use crate::{
    error::Doing,
    layout::{BackendCounters, FLOW_ENTRY, read_end},
};

impl EbpfPlane {
    pub(super) fn read_stats(&self, is_wanted: &dyn Fn(&FrontendSpec) -> bool) -> PlaneStats {
        let (none, mut refusals) = (FrontendTotals::default(), self.refusals());
        let held = self.held();
        let wanted = self.served.iter().filter(|(_, served)| is_wanted(&served.spec));
        let frontends = wanted.map(|(frontend, served)| {
            let frontend_totals = self.totals.get(frontend).unwrap_or(&none);
            let here = served.spec.backends.iter().filter_map(|backend| {
                let stats = self.backend_stats(*served.indexes.get(&backend.task)?);
                Some((backend.task.clone(), backend.name.clone(), stats))
            });
            let backends = frontend_totals.rows(here);
            // The relay refuses and counts the clients that are not on the list.
            let mut refused = refusals.remove(&served.id).unwrap_or_default();
            let held = held.get(&served.id);
            refused.extend(held.map(|_| ("no_backend", frontend_totals.held_in_vain)));
            FrontendStats {
                frontend: frontend.clone(),
                service: served.spec.service.clone(),
                service_name: served.spec.service_name.clone(),
                retries: backends.iter().map(|row| row.2.connect_failures).sum(),
                backends,
                refused,
                held: Held {
                    abandoned: frontend_totals.replayed_in_vain,
                    ..held.copied().unwrap_or_default()
                },
                idle_timeouts: frontend_totals.idle_timeouts,
            }
        });
        PlaneStats { frontends: frontends.collect(), connect_times: self.connect_times() }
    }

    fn connect_times(&self) -> ConnectTimes {
        let mut times = ConnectTimes::default();
        let cpus = self.maps.connect_times.get(&0, 0);
        for cpu in cpus.iter().flat_map(|values| values.iter()) {
            for (sum, within) in times.within.iter_mut().zip(cpu.within) {
                *sum += within;
            }
            times.count += cpu.count;
            times.sum += Duration::from_nanos(cpu.sum);
        }
        times
    }

    /// Returns the counters of the backend with this index. Counters that cannot be read are zero until the next
    /// reading.
    pub(super) fn backend_stats(&self, index: u32) -> BackendStats {
        let backend = self.maps.backends.get(&index, 0).unwrap_or_default();
        let place = (index, backend.generation);
        let mut stats = BackendStats {
            active: self.sweep.active.get(&place).copied().unwrap_or(0),
            quarantined: backend.ejected > now(),
            ..BackendStats::default()
        };
        let cpus = self.maps.backend_stats.get(&index, 0);
        for cpu in cpus.iter().flat_map(|values| values.iter()) {
            stats.flows += cpu.flows;
            stats.bytes_in += cpu.bytes_in;
            stats.bytes_out += cpu.bytes_out;
            stats.connect_failures += cpu.failures;
            let [begun, answered, refused] =
                [cpu.begun, cpu.answered, cpu.refused].map(u64::cast_signed);
            stats.outcomes += Outcomes {
                begun,
                unanswered: begun - answered - refused,
                refused,
                unheard: cpu.unheard.cast_signed(),
                refused_port: if refused > 0 { cpu.refused_port as u16 } else { 0 },
            };
        }
        stats
    }

    pub(super) fn reset_stats(&mut self, index: u32) -> Result<(), OpError> {
        let what = format_args!("reset the counters of backend {index}");
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error).doing(what)?;
        let zero = PerCpuValues::try_from(vec![BackendCounters::default(); cpus]).doing(what)?;
        self.maps.backend_stats.insert(index, zero, 0).doing(what)
    }

    /// Returns at most `limit` live flows.
    pub(super) fn live_flows(&self, limit: usize) -> Vec<FlowView> {
        let owners: BTreeMap<u32, (&Frontend, &TaskId)> = self
            .served
            .iter()
            .flat_map(|(frontend, served)| {
                let indexes = served.indexes.iter();
                indexes.map(move |(task, index)| (*index, (frontend, task)))
            })
            .collect();
        let now = now();
        let mut generations = BTreeMap::new();
        // Flows that cannot be read are left out.
        let flows = self.table.iter().flatten();
        let entries = flows.filter(|(_, flow)| flow.kind == FLOW_ENTRY);
        let views = entries.filter_map(|(tuple, flow)| {
            let (frontend, task) = owners.get(&flow.backend)?;
            let read = || Some(self.maps.backends.get(&flow.backend, 0).ok()?.generation);
            let generation = (*generations.entry(flow.backend).or_insert_with(read))?;
            let current = generation == flow.generation;
            (Life::of(&flow, current, now) == Life::Live).then(|| FlowView {
                client: read_end(tuple.saddr, tuple.sport),
                frontend: (*frontend).clone(),
                task: (*task).clone(),
                backend: read_end(flow.ip, flow.port),
                age: Duration::from_nanos(now.saturating_sub(flow.created)),
                bytes_in: flow.bytes_in,
                bytes_out: flow.bytes_out,
                packets_in: Some(flow.packets_in.into()),
                packets_out: Some(flow.packets_out.into()),
                plane: PlaneKind::Ebpf,
            })
        });
        views.take(limit).collect()
    }
}
