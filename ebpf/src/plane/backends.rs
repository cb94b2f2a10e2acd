//! The backends of frontends. Each has an index of its own in the maps.

use std::net::IpAddr;

use portolan_plane::{Backend, BackendState, FrontendSpec, OpError};

use super::{BackendLocation, EbpfPlane, choice::takes_flows, served::Changes, sweep::now};
use crate::{
    error::{Doing, full},
    layout::{BackendLabel, BackendValue, address, text},
};

impl EbpfPlane {
    /// Writes a backend and returns its index. The backend keeps its old index if its IPv4 address and its port are
    /// the same.
    pub(super) fn write_backend(
        &mut self,
        spec: &FrontendSpec,
        id: u32,
        backend: &Backend,
        place: Option<BackendLocation>,
        old: Option<u32>,
        changes: &mut Changes,
    ) -> Result<u32, OpError> {
        let IpAddr::V4(ip) = backend.ip else {
            return Err(OpError::Unsupported(format!(
                "{}: the fast path carries IPv4 only",
                spec.frontend
            )));
        };
        let (ip, ip6) = (address(ip), backend.ipv6.map(address).unwrap_or_default());
        let what = format_args!("write backend {} of {}", backend.name, spec.frontend);
        let same =
            |value: &BackendValue| (value.ip, value.port) == (ip, backend.port.to_be_bytes());
        let old = match old {
            Some(index) => Some((index, self.maps.backends.get(&index, 0).doing(what)?)),
            None => None,
        };
        let (index, mut before, was) =
            if let Some((index, value)) = old.filter(|(_, value)| same(value)) {
                (index, value, Some(BackendLocation::of(&value)))
            } else {
                let index = self
                    .free_backends
                    .take(self.maps.backends.len())
                    .ok_or_else(|| full("backends"))?;
                changes.taken.push(index);
                // Begin a new generation, because flows of the index's last owner may be left.
                let mut value = self.maps.backends.get(&index, 0).doing(what)?;
                value.generation = value.generation.wrapping_add(1);
                value.ejected = 0;
                value.answered = 0;
                value.since = (now() >> 28) as u32;
                self.reset_stats(index)?;
                (index, value, None)
            };
        if was.is_some() {
            let label = self.maps.backend_labels.get(&index, 0).ok();
            changes.backends.push((index, before, label));
        }
        let generation = before.generation;
        // A backend that is out of reach for now has no network, but keeps the rest of its place, and its flows.
        let out_of_reach = |place| BackendLocation { network: 0, ..place };
        let place = place.or(was.map(out_of_reach)).unwrap_or_default();
        let is_elsewhere =
            |was| was != place && out_of_reach(was) != place && was != out_of_reach(place);
        if was.is_some_and(|was| is_elsewhere(was) && was != BackendLocation::default()) {
            // Flows know the old place. They have to end, as the task there has.
            before.generation = before.generation.wrapping_add(1);
            self.sweep.hurry();
        }
        let mut others = spec.backends.iter();
        let others = others.any(|other| takes_flows(other) && other.task != backend.task);
        let is_filtered = spec.policy.callers.is_some()
            || spec.policy.task_callers.iter().any(|group| group.tasks.contains(&backend.task));
        let value = BackendValue {
            ip,
            ip6,
            port: backend.port.to_be_bytes(),
            draining: (!takes_flows(backend)).into(),
            weight: backend.weight.into(),
            others: others.into(),
            is_filtered: is_filtered.into(),
            node: place.node,
            network: place.network,
            ifindex: place.ifindex,
            macs: place.macs,
            ..before
        };
        if was.is_some() && value.generation != generation {
            // Write the place with the old generation first. A flow that gets the backend right now then has the old
            // generation, and ends with it.
            let place = BackendValue { generation, ..value };
            self.maps.backends.set(index, place, 0).doing(what)?;
        }
        self.maps.backends.set(index, value, 0).doing(what)?;
        let label = BackendLabel {
            node: *backend.node.as_bytes(),
            task: text(backend.task.as_str()),
            name: text(&backend.name),
            frontend: id,
            weight: backend.weight,
            local: backend.local.into(),
            draining: (backend.state == BackendState::Draining).into(),
        };
        self.maps.backend_labels.insert(index, label, 0).doing(what)?;
        Ok(index)
    }

    /// Ends all flows of a backend and frees its index.
    pub(super) fn retire(&mut self, index: u32) -> Result<(), OpError> {
        let what = format_args!("remove backend {index}");
        let mut value = self.maps.backends.get(&index, 0).doing(what)?;
        value.generation = value.generation.wrapping_add(1);
        self.maps.backends.set(index, value, 0).doing(what)?;
        self.sweep.hurry();
        // The label and the counters may not exist.
        let _ = self.maps.backend_labels.remove(&index);
        let _ = self.maps.backend_stats.remove(&index);
        self.free_backends.release(index);
        Ok(())
    }
}
