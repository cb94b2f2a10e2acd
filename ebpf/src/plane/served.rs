//! Writes frontends into the maps, and removes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use portolan_model::{Balancing, Protocol, TaskId};
use portolan_plane::{Clients, Frontend, FrontendAddress, FrontendSpec, Hold, OpError, Policy};

use super::{EbpfPlane, allow::ListIds, choice::Choice, key_address};
use crate::{
    error::{Doing, full},
    layout::{
        BackendLabel, BackendValue, FRONTEND_ARMED, FRONTEND_AWAITS_IPV6, FRONTEND_HELD,
        FRONTEND_IPV6, FRONTEND_LEAST, FRONTEND_LIMITED, FRONTEND_NO_PROXY, FRONTEND_PARTIAL,
        FRONTEND_SHORT_IF_BRIEF, FRONTEND_SOURCE, FrontendKey, FrontendLabel, FrontendValue,
        PORT_WORDS, address, number, text,
    },
    maps::read,
    sockets,
};

/// The index of no network. If this node is not on a frontend's network, nobody here reaches the frontend.
const NOWHERE: u32 = u32::MAX;

/// A frontend as it is in the maps.
#[derive(Debug, Clone)]
pub(super) struct Served {
    pub(super) spec: Arc<FrontendSpec>,
    pub(super) id: u32,
    pub(super) generation: u32,
    pub(super) lists: ListIds,
    /// The index of each backend in the kernel's array.
    pub(super) indexes: BTreeMap<TaskId, u32>,
    /// The choice of backends for new flows. If it is empty, they are left to the relay.
    pub(super) choice: Choice,
    /// The tasks in the choice whose flows are left to the relay.
    pub(super) beyond_reach: Vec<TaskId>,
    /// True if the fast path has never reached the present tasks, or the last ones if there are none.
    pub(super) is_relayed: bool,
    /// The time in ns since which the relay has the frontend, and the fast path only its earlier flows.
    pub(super) draining_since: Option<u64>,
}

/// The changes that have to be undone if a later step fails.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The indexes given to new backends.
    pub(super) taken: Vec<u32>,
    /// Backends that kept their indexes, with their old values.
    pub(super) backends: Vec<(u32, BackendValue, Option<BackendLabel>)>,
    /// The new choice, with its generation.
    choice: Option<(u32, Choice)>,
    lists: ListIds,
}

impl EbpfPlane {
    /// Serves a frontend exactly as specified. Writes the backends first, then the choice among them, then the frontend
    /// itself.
    pub(super) fn upsert(&mut self, spec: &Arc<FrontendSpec>) -> Result<(), OpError> {
        let key = match carried(spec) {
            Ok(key) => key,
            Err(error) if self.drain(spec)? => return Err(OpError::Draining(error.to_string())),
            Err(error) => return Err(error),
        };
        if let Some(old) = self.served.get(&spec.frontend).cloned() {
            return self.write(spec, key, &old);
        }
        let id =
            self.free_frontends.take(self.maps.answers.len()).ok_or_else(|| full("frontends"))?;
        // Forget what was learned about the last owner of the id.
        self.maps
            .answers
            .set(id, 0, 0)
            .doing(format_args!("reset the state of {}", spec.frontend))?;
        let new = Served {
            spec: Arc::new(FrontendSpec {
                backends: Vec::new(),
                policy: Policy {
                    allow: Clients::all(),
                    allow_shared: Vec::new(),
                    callers: None,
                    ..spec.policy.clone()
                },
                ..(**spec).clone()
            }),
            id,
            generation: 0,
            lists: ListIds::default(),
            indexes: BTreeMap::new(),
            choice: Choice::default(),
            beyond_reach: Vec::new(),
            is_relayed: false,
            draining_since: None,
        };
        self.write(spec, key, &new).inspect_err(|_| {
            // The label may not exist.
            let _ = self.maps.frontend_labels.remove(&id);
            self.free_frontends.release(id);
        })
    }

    /// Records a frontend that is in the maps.
    pub(super) fn stands(&mut self, served: Served) {
        let spec = Arc::clone(&served.spec);
        if self.served.insert(spec.frontend.clone(), served).is_none()
            && let Some(bit) = published_bit(&spec.frontend)
        {
            *self.ports.entry(bit).or_default() += 1;
        }
        self.specs.insert(spec.frontend.clone(), spec);
    }

    /// Replaces a frontend in the maps. If that fails, the old one stays.
    fn write(
        &mut self,
        spec: &Arc<FrontendSpec>,
        key: FrontendKey,
        old: &Served,
    ) -> Result<(), OpError> {
        let mut changes = Changes::default();
        match self.write_new(spec, key, old, &mut changes) {
            Ok(new) => {
                self.stands(new.clone());
                if sockets::needs_udp_hooks(&spec.frontend) && !self.sockets.serves_udp() {
                    self.settle_sockets();
                }
                self.drop_old(old, &new)
            }
            Err(error) => {
                self.take_back(old, changes);
                Err(error)
            }
        }
    }

    /// Writes everything that is new, and the frontend last.
    fn write_new(
        &mut self,
        spec: &Arc<FrontendSpec>,
        key: FrontendKey,
        old: &Served,
        changes: &mut Changes,
    ) -> Result<Served, OpError> {
        let id = old.id;
        let mut places = BTreeMap::new();
        for backend in &spec.backends {
            let place = self.place(&spec.frontend, backend);
            let known = old.indexes.get(&backend.task).copied();
            let index = self.write_backend(spec, id, backend, place, known, changes)?;
            places.insert(backend.task.clone(), (index, place));
        }
        let (choice, beyond_reach) = Choice::of(spec, &places, &self.node_config);
        self.use_lists(&spec.policy, &mut changes.lists)?;
        let mut generation = old.generation;
        // Generation 0 was never written.
        if generation == 0 || choice != old.choice {
            generation = generation.wrapping_add(1).max(1);
            changes.choice = Some((generation, choice.clone()));
            self.write_choice(spec, id, generation, &choice)?;
        }
        self.write_label(id, spec)?;
        let has_new_task =
            spec.active_backends().any(|backend| !old.indexes.contains_key(&backend.task));
        let served = Served {
            is_relayed: choice.slots.is_empty() && (old.is_relayed || has_new_task),
            spec: Arc::clone(spec),
            id,
            generation,
            lists: changes.lists,
            indexes: places.into_iter().map(|(task, (index, _))| (task, index)).collect(),
            choice,
            beyond_reach,
            draining_since: old.draining_since.filter(|_| *spec == old.spec),
        };
        let value = self.value(&served);
        self.publish(&spec.frontend, true)?;
        if self.maps.frontends.get(&key, 0).ok() != Some(value) {
            self.maps
                .frontends
                .insert(key, value, 0)
                .doing(format_args!("write {}", spec.frontend))?;
            tracing::debug!(
                frontend = %spec.frontend,
                generation,
                slots = served.choice.slots.len(),
                left_to_relay = ?served.beyond_reach,
                "updated the fast path's maps"
            );
        }
        Ok(served)
    }

    /// Returns the entry of a frontend in the map.
    fn value(&self, served: &Served) -> FrontendValue {
        let Served { spec, id, generation, lists, choice, .. } = served;
        FrontendValue {
            id: *id,
            generation: *generation,
            slots: choice.slots.len() as u32,
            network: self.network(&spec.frontend).unwrap_or(NOWHERE),
            flags: flags(spec)
                | lists.flags()
                | if served.beyond_reach.is_empty() { 0 } else { FRONTEND_PARTIAL },
            idle_ms: idle_ms(spec),
            table: choice.table.len() as u32,
            list: lists.own.unwrap_or(0),
            farther: choice.far[0],
            farthest: choice.far[1],
        }
    }

    /// Returns the frontends and backends that differ from the maps, worded for the user. Changes nothing.
    ///
    /// # Errors
    /// The map of frontends cannot be read.
    pub fn differences(&self) -> Result<Vec<String>, OpError> {
        let mut present = read(&self.maps.frontends, "the frontends")?;
        let mut differences = Vec::new();
        for (frontend, served) in &self.served {
            let found = key(frontend).and_then(|key| present.remove(&key));
            match found {
                None => differences.push(format!("{frontend} is missing from the eBPF maps")),
                Some(value) if value != self.value(served) => {
                    differences.push(format!("{frontend} was changed in the eBPF maps"));
                }
                Some(_) => {}
            }
            for backend in &served.spec.backends {
                let index = served.indexes.get(&backend.task);
                let value = index.and_then(|index| self.maps.backends.get(index, 0).ok());
                let IpAddr::V4(ip) = backend.ip else { continue };
                if value.is_none_or(|value| value.ip != address(ip)) {
                    let name = &backend.name;
                    differences.push(format!("{name} of {frontend} was changed in the eBPF maps"));
                }
            }
        }
        differences.extend(present.keys().map(|key| {
            let port = u16::from_be_bytes(key.port);
            format!("port {port} is in the eBPF maps, but no service publishes it")
        }));
        Ok(differences)
    }

    fn write_label(&mut self, id: u32, spec: &FrontendSpec) -> Result<(), OpError> {
        let policy = &spec.policy;
        self.write_limits(id, policy.limits)?;
        self.write_hold(id, policy)?;
        let label = FrontendLabel {
            service: text(spec.service.as_str()),
            name: text(&spec.service_name),
            network: match &spec.frontend.address {
                FrontendAddress::Vip(network, _) => text(network.as_str()),
                _ => text(""),
            },
            tcp_idle_ms: policy.tcp_idle_ms.unwrap_or(0),
            udp_idle_ms: policy.udp_idle_ms,
            local_first: policy.local_first.into(),
        };
        self.maps
            .frontend_labels
            .insert(id, label, 0)
            .doing(format_args!("write the label of {}", spec.frontend))
    }

    /// Removes everything that only the old frontend had.
    fn drop_old(&mut self, old: &Served, new: &Served) -> Result<(), OpError> {
        let frontend = &new.spec.frontend;
        if new.generation != old.generation {
            self.outdated.entry(old.id).or_default().push((old.generation, old.choice.clone()));
        }
        let mut done = self.leave_lists(old.lists);
        let stay: BTreeSet<u32> = new.indexes.values().copied().collect();
        let names: BTreeMap<&TaskId, &str> =
            old.spec.backends.iter().map(|it| (&it.task, it.name.as_str())).collect();
        for (task, index) in old.indexes.iter().filter(|(_, index)| !stay.contains(index)) {
            let name = names.get(task).copied().unwrap_or(task.as_str());
            let counted = self.backend_stats(*index);
            self.totals.leave(frontend, task, name, &counted);
            done = done.and(self.retire(*index));
        }
        done
    }

    /// Undoes changes after a failure, as far as the kernel allows it. Ignores further errors, because the caller
    /// reports the first one.
    fn take_back(&mut self, old: &Served, changes: Changes) {
        if let Some((generation, choice)) = changes.choice {
            self.drop_choice(old.id, generation, &choice);
        }
        let _ = self.leave_lists(changes.lists);
        for (index, value, label) in changes.backends {
            let _ = self.maps.backends.set(index, value, 0);
            let _ = label.map(|label| self.maps.backend_labels.insert(index, label, 0));
        }
        for index in changes.taken {
            let _ = self.retire(index);
        }
        if old.generation != 0 {
            let _ = self.write_label(old.id, &old.spec);
        }
    }

    /// Stops serving a frontend and ends its flows. Does nothing if it is not served.
    pub(super) fn remove(&mut self, frontend: &Frontend) -> Result<(), OpError> {
        let Some(served) = self.served.get(frontend) else {
            return Ok(());
        };
        let (id, generation, choice) = (served.id, served.generation, served.choice.clone());
        let indexes: Vec<u32> = served.indexes.values().copied().collect();
        let lists = served.lists;
        let key = key(frontend).ok_or_else(|| OpError::Unsupported(frontend.to_string()))?;
        if self.maps.frontends.get(&key, 0).is_ok() {
            self.maps.frontends.remove(&key).doing(format_args!("remove {frontend}"))?;
        }
        let bit = published_bit(frontend);
        if bit.is_some_and(|bit| self.ports.get(&bit) == Some(&1)) {
            self.publish(frontend, false)?;
        }
        self.drop_choice(id, generation, &choice);
        // The next owner of the id begins with the same generations, so remove the old choices now.
        for (generation, choice) in self.outdated.remove(&id).unwrap_or_default() {
            self.drop_choice(id, generation, &choice);
        }
        self.leave_lists(lists)?;
        for index in indexes {
            self.retire(index)?;
        }
        let _ = self.maps.frontend_labels.remove(&id);
        self.free_frontends.release(id);
        self.forget_limits(id);
        self.remove_hold(id);
        self.served.remove(frontend);
        if let Some(count) = bit.and_then(|bit| self.ports.get_mut(&bit)) {
            *count -= 1;
        }
        self.specs.remove(frontend);
        self.totals.close(frontend);
        Ok(())
    }

    /// Records whether a frontend's port is published, so that packets to it are looked up. Only tasks reach virtual
    /// addresses, and their packets are looked up anyway.
    pub(super) fn publish(
        &mut self,
        frontend: &Frontend,
        is_published: bool,
    ) -> Result<(), OpError> {
        let Some(bit) = published_bit(frontend) else {
            return Ok(());
        };
        self.set_port_bit(bit, is_published)
    }

    /// Sets or clears a port's bit in the map `published`.
    pub(super) fn set_port_bit(
        &mut self,
        (word, bit): (u32, u64),
        is_published: bool,
    ) -> Result<(), OpError> {
        let what = "write whether a port is published";
        let before = self.maps.published.get(&word, 0).doing(what)?;
        let after = if is_published { before | bit } else { before & !bit };
        if after == before {
            return Ok(());
        }
        self.maps.published.set(word, after, 0).doing(what)
    }
}

/// Returns the word and the bit of a published port in the map `published`. Returns `None` for a virtual address.
pub(super) fn published_bit(frontend: &Frontend) -> Option<(u32, u64)> {
    if matches!(frontend.address, FrontendAddress::Vip(..)) {
        return None;
    }
    Some(port_bit(frontend.protocol, frontend.port))
}

/// Returns the word and the bit of a port in the map `published`.
pub(super) fn port_bit(protocol: Protocol, port: u16) -> (u32, u64) {
    let first = match protocol {
        Protocol::Tcp => 0,
        Protocol::Udp => PORT_WORDS,
    };
    let port = u32::from(port);
    (first + port / 64, 1 << (port % 64))
}

/// Returns the key of a frontend. Fails if the fast path does not carry it.
fn carried(spec: &FrontendSpec) -> Result<FrontendKey, OpError> {
    let why = match (spec.needs_relay(), key(&spec.frontend)) {
        (None, Some(key)) => return Ok(key),
        (why, _) => why.unwrap_or("its address is IPv6"),
    };
    Err(OpError::Unsupported(format!("the fast path does not carry {}: {why}", spec.frontend)))
}

/// Returns the flags that tell the programs about the policy and the backends.
fn flags(spec: &FrontendSpec) -> u32 {
    let ipv6 = if spec.has_ipv6_backends() { FRONTEND_IPV6 } else { 0 };
    let limited = if spec.policy.limits.is_none() { 0 } else { FRONTEND_LIMITED };
    let no_proxy = if spec.policy.requires_client_address { FRONTEND_NO_PROXY } else { 0 };
    let hold = match spec.policy.hold {
        Hold::Off => 0,
        Hold::Armed => FRONTEND_ARMED,
        Hold::Until(_) => FRONTEND_HELD,
    };
    let awaits_ipv6 = spec.policy.ipv6.wait_end_ms().map_or(0, |_| FRONTEND_AWAITS_IPV6);
    let brief = if spec.policy.shortens_brief_flows { FRONTEND_SHORT_IF_BRIEF } else { 0 };
    brief
        | awaits_ipv6
        | hold
        | limited
        | no_proxy
        | ipv6
        | match spec.policy.balancing {
            Balancing::RoundRobin => 0,
            Balancing::LeastConnections => FRONTEND_LEAST,
            Balancing::SourceHash => FRONTEND_SOURCE,
        }
}

/// Returns the idle timeout of the frontend's protocol.
fn idle_ms(spec: &FrontendSpec) -> u32 {
    match spec.frontend.protocol {
        Protocol::Tcp => spec.policy.tcp_idle_ms.unwrap_or(0),
        Protocol::Udp => spec.policy.udp_idle_ms,
    }
}

pub(super) fn key(frontend: &Frontend) -> Option<FrontendKey> {
    Some(FrontendKey {
        ip: key_address(frontend)?,
        port: frontend.port.to_be_bytes(),
        proto: number(frontend.protocol),
        pad: 0,
    })
}
