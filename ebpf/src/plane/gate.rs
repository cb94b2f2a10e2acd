//! The addresses behind the gate (`bpf/gate.h`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use portolan_plane::{Frontend, OpError};

use super::{EbpfPlane, choice::takes_flows, served::Served};
use crate::{
    layout::{address, read_address},
    maps::{fill, read},
};

/// The flows of a frontend that the fast path can take from the gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intake {
    /// None, because only the relay can serve the frontend.
    Nothing,
    /// The open ones, because no backend takes new flows.
    OpenFlows,
    /// New ones too, which may have to wait for a backend.
    NewFlows {
        /// True if it takes those of IPv6 clients.
        ipv6: bool,
        /// True if it leaves the flows for some backends to the relay.
        is_partial: bool,
    },
}

impl EbpfPlane {
    /// Returns the flows of a frontend that the fast path can take from the gate.
    pub fn intake(&self, frontend: &Frontend) -> Intake {
        match self.served.get(frontend) {
            // A UDP flow that has paused would come to the gate as a new one, and never reach the relay.
            Some(served) if served.draining_since.is_some() => Intake::Nothing,
            Some(served) if !served.choice.slots.is_empty() || holds_behind_gate(served) => {
                Intake::NewFlows {
                    ipv6: served.spec.has_ipv6_backends(),
                    is_partial: !served.beyond_reach.is_empty(),
                }
            }
            Some(served) if !served.spec.backends.iter().any(takes_flows) => Intake::OpenFlows,
            _ => Intake::Nothing,
        }
    }

    /// Gives each of these own addresses one behind the gate, as far as there are enough, and returns the pairs. An address
    /// keeps the one that it has, because connection tracking remembers it. The gate lets nothing pass until this is called.
    ///
    /// # Errors
    /// The maps cannot be read or written.
    pub fn open_gate(
        &mut self,
        own: &BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<IpAddr, IpAddr>, OpError> {
        const WHAT: &str = "the gate's addresses";
        let ranges = self.node_config.gate.iter().flat_map(|gate| &gate.ranges);
        let mut free: BTreeSet<IpAddr> = ranges.flat_map(|range| range.iter().take(64)).collect();
        let known = read(&self.maps.gate_of, WHAT)?.into_iter();
        let known = known.map(|(own, gate)| (read_address(own), read_address(gate)));
        let mut pairs: BTreeMap<IpAddr, IpAddr> =
            known.filter(|(ip, gate)| own.contains(ip) && free.remove(gate)).collect();
        for ip in own {
            if !pairs.contains_key(ip) {
                let next = free.iter().find(|gate| gate.is_ipv4() == ip.is_ipv4()).copied();
                pairs.extend(next.and_then(|gate| free.take(&gate)).map(|gate| (*ip, gate)));
            }
        }
        let entries = || pairs.iter().map(|(own, gate)| (address(*own), address(*gate)));
        fill(&mut self.maps.gate_of, &entries().collect(), WHAT)?;
        fill(&mut self.maps.own_of, &entries().map(|(own, gate)| (gate, own)).collect(), WHAT)?;
        Ok(pairs)
    }
}

/// Returns true if a frontend without backends keeps its gate. The relay holds the clients that it has served, unless it must not hide them.
fn holds_behind_gate(served: &Served) -> bool {
    let policy = &served.spec.policy;
    policy.hold.is_running() && (!served.is_relayed || policy.requires_client_address)
}
