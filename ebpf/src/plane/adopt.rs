//! Reads the state that an earlier agent left in the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use portolan_model::{Balancing, ClientLimits, NodeId, PlaneChoice, Protocol, TaskId};
use portolan_plane::{
    Backend, BackendState, Clients, Frontend, FrontendAddress, FrontendSpec, Hold, Ipv6Clients,
    OpError, Policy,
};

use super::{EbpfPlane, allow::ListIds, served::Served};
use crate::{
    error::Doing,
    layout::{
        Address, BackendLabel, FRONTEND_ARMED, FRONTEND_AWAITS_IPV6, FRONTEND_HELD, FRONTEND_LEAST,
        FRONTEND_LIMITED, FRONTEND_NO_PROXY, FRONTEND_SHORT_IF_BRIEF, FRONTEND_SOURCE, FrontendKey,
        FrontendLabel, FrontendValue, protocol, read_address, read_text,
    },
    maps::read,
};

impl EbpfPlane {
    /// Takes over the frontends in the maps. The maps lack the properties that the programs do not need. The reconciler
    /// then writes the frontend again, and all flows are kept.
    pub(super) fn adopt(&mut self) -> Result<(), OpError> {
        self.adopt_networks()?;
        let labels = read(&self.maps.backend_labels, "the backends' labels")?;
        let mut owned: BTreeMap<u32, Vec<(u32, &BackendLabel)>> = BTreeMap::new();
        for (index, label) in &labels {
            owned.entry(label.frontend).or_default().push((*index, label));
        }
        self.read_lists()?;
        for (key, value) in read(&self.maps.frontends, "the frontends")? {
            let Some(served) =
                self.read_frontend(key, value, owned.remove(&value.id).unwrap_or_default())?
            else {
                // A frontend without a name was only half written.
                self.maps.frontends.remove(&key).doing("remove an unnamed frontend")?;
                continue;
            };
            self.free_frontends.mark(served.id);
            for index in served.indexes.values() {
                self.free_backends.mark(*index);
                // An older build may have left no counters.
                if self.maps.backend_stats.get(index, 0).is_err() {
                    self.reset_stats(*index)?;
                }
            }
            self.publish(&served.spec.frontend, true)?;
            self.stands(served);
        }
        self.drop_strays()?;
        self.drop_unused_lists()?;
        for index in labels
            .keys()
            .filter(|index| !self.free_backends.taken.contains(index))
            .copied()
            .collect::<Vec<_>>()
        {
            self.retire(index)?;
        }
        Ok(())
    }

    /// Removes choices that no frontend refers to. An earlier agent may have ended after it wrote a new choice, and
    /// before it removed the old one.
    fn drop_strays(&mut self) -> Result<(), OpError> {
        let served = self.served.values();
        let current: BTreeSet<_> = served.map(|served| (served.id, served.generation)).collect();
        let is_stray = |frontend, generation| !current.contains(&(frontend, generation));
        let slots = self.maps.slots.keys().collect::<Result<Vec<_>, _>>();
        let slots = slots.doing("read the slots")?;
        for slot in slots.iter().filter(|slot| is_stray(slot.frontend, slot.generation)) {
            let removed = self.maps.slots.remove(slot);
            removed.doing(format_args!("remove a slot of frontend {}", slot.frontend))?;
        }
        let chunks = self.maps.chunks.keys().collect::<Result<Vec<_>, _>>();
        let chunks = chunks.doing("read the tables")?;
        for chunk in chunks.iter().filter(|chunk| is_stray(chunk.frontend, chunk.generation)) {
            let removed = self.maps.chunks.remove(chunk);
            removed.doing(format_args!("remove a table of frontend {}", chunk.frontend))?;
        }
        Ok(())
    }

    fn read_frontend(
        &mut self,
        key: FrontendKey,
        value: FrontendValue,
        labels: Vec<(u32, &BackendLabel)>,
    ) -> Result<Option<Served>, OpError> {
        let Ok(label) = self.maps.frontend_labels.get(&value.id, 0) else {
            return Ok(None);
        };
        let Ok(service) = read_text(&label.service).parse() else {
            return Ok(None);
        };
        let mut backends = Vec::new();
        let mut indexes = BTreeMap::new();
        for (index, label) in labels {
            let Ok(task) = read_text(&label.task).parse::<TaskId>() else {
                continue;
            };
            let at = self.maps.backends.get(&index, 0).doing("read a backend")?;
            indexes.insert(task.clone(), index);
            backends.push(Backend {
                task,
                name: read_text(&label.name),
                node: NodeId::from_bytes(label.node),
                local: label.local != 0,
                far: false,
                awaits_ipv6: false,
                ip: read_address(at.ip),
                ipv6: (at.ip6 != Address::default()).then(|| at.ip6.into()),
                port: u16::from_be_bytes(at.port),
                state: if label.draining == 0 {
                    BackendState::Active
                } else {
                    BackendState::Draining
                },
                weight: label.weight,
            });
        }
        backends.sort();
        let choice = self.read_choice(&value);
        let lists = ListIds::of(&value);
        let allow =
            self.adopt_lists(lists.own).pop().map_or_else(Clients::all, Arc::unwrap_or_clone);
        let allow_shared = self.adopt_lists(lists.shared);
        let spec = FrontendSpec {
            frontend: frontend(key, &label),
            service,
            service_name: read_text(&label.name),
            backends,
            policy: Policy {
                callers: None,
                task_callers: Vec::new(),
                balancing: balancing(value.flags),
                local_first: label.local_first != 0,
                tcp_idle_ms: (label.tcp_idle_ms > 0).then_some(label.tcp_idle_ms),
                udp_idle_ms: label.udp_idle_ms,
                shortens_brief_flows: value.flags & FRONTEND_SHORT_IF_BRIEF != 0,
                proxy_protocol: None,
                proxy_every_datagram: false,
                allow,
                allow_shared,
                plane: PlaneChoice::Auto,
                is_swarms: false,
                frees_port: false,
                hold: match value.flags & (FRONTEND_ARMED | FRONTEND_HELD) {
                    0 => Hold::Off,
                    FRONTEND_ARMED => Hold::Armed,
                    _ => Hold::Until(self.read_hold_end_ms(value.id)),
                },
                open_ports: self.read_open_ports(value.id),
                ipv6: match value.flags & FRONTEND_AWAITS_IPV6 {
                    0 => Ipv6Clients::ByBackends,
                    _ => Ipv6Clients::WaitUntil(self.read_hold_end_ms(value.id)),
                },
                requires_client_address: value.flags & FRONTEND_NO_PROXY != 0,
                limits: if value.flags & FRONTEND_LIMITED == 0 {
                    ClientLimits::default()
                } else {
                    self.read_limits(value.id)
                },
            },
            sources: None,
        };
        Ok(Some(Served {
            spec: Arc::new(spec),
            id: value.id,
            generation: value.generation,
            lists,
            indexes,
            choice,
            beyond_reach: Vec::new(),
            is_relayed: false,
            draining_since: None,
        }))
    }
}

fn balancing(flags: u32) -> Balancing {
    match flags {
        flags if flags & FRONTEND_LEAST != 0 => Balancing::LeastConnections,
        flags if flags & FRONTEND_SOURCE != 0 => Balancing::SourceHash,
        _ => Balancing::RoundRobin,
    }
}

pub(super) fn frontend(key: FrontendKey, label: &FrontendLabel) -> Frontend {
    let ip = read_address(key.ip);
    let network = read_text(&label.network).parse();
    Frontend {
        address: match network {
            Ok(network) => FrontendAddress::Vip(network, ip),
            Err(_) if ip.is_unspecified() => FrontendAddress::Node,
            Err(_) => FrontendAddress::Ip(ip),
        },
        port: u16::from_be_bytes(key.port),
        protocol: protocol(key.proto).unwrap_or(Protocol::Tcp),
    }
}
