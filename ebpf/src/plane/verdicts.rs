//! Lets a change of the firewall reach open flows. The sweep finds those whose clients are no longer certainly let in, and
//! they go on through the gate, where the kernel judges each packet.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};

use portolan_model::Protocol;
use portolan_plane::Verdict;

use super::{EbpfPlane, life::TCP};
use crate::layout::{CLOSED, ESTABLISHED, Flow, GATED, PICKED_UP, Tuple, read_end};

/// The flag of an update that does not create an entry.
const BPF_EXIST: u64 = 2;

/// The firewall's verdicts for the ports at which it does not let all open flows go on unseen.
pub type Verdicts = BTreeMap<(Protocol, u16), Arc<Verdict>>;

/// An open flow on its way into the gate.
#[derive(Debug, Clone, Copy)]
pub struct GatedFlow {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The client.
    pub client: SocketAddr,
    /// The address that the client dialled.
    pub dialled: SocketAddr,
    /// The address that stands for it behind the gate.
    pub behind: SocketAddr,
}

#[derive(Debug, Default)]
pub(super) struct Rechecks {
    verdicts: Verdicts,
    /// The flows that have to take the gate, each with the time of its start.
    found: Vec<(Tuple, u64)>,
}

impl EbpfPlane {
    /// Sets the verdicts that the next sweeps apply.
    pub fn set_verdicts(&mut self, verdicts: Verdicts) {
        let known = |port| self.rechecks.verdicts.get(port);
        if verdicts.iter().any(|(port, new)| known(port).is_none_or(|old| !Arc::ptr_eq(old, new))) {
            self.sweep.hurry();
        }
        self.rechecks.verdicts = verdicts;
    }

    /// Sends the flows that the last sweep has found through the gate. `track` has to make connection tracking translate a
    /// flow, and take it for established. Otherwise rules for new connections would apply to it.
    ///
    /// # Errors
    /// Returns the last error of `track`. Such a flow goes on as it is, and the next sweep finds it again.
    pub fn gate_flows(
        &mut self,
        mut track: impl FnMut(GatedFlow) -> io::Result<()>,
    ) -> io::Result<()> {
        let found = std::mem::take(&mut self.rechecks.found);
        let Some(gate) =
            self.maps.host.get(&0, 0).ok().map(|host| host.gate_link).filter(|link| *link != 0)
        else {
            return Ok(());
        };
        let mut result = Ok(());
        for (tuple, created) in found {
            let (client, dialled) =
                (read_end(tuple.saddr, tuple.sport), read_end(tuple.daddr, tuple.dport));
            let is_passed_on =
                self.node_config.floating.get(&dialled.ip()).is_some_and(|it| it.onward.is_some());
            let behind =
                self.maps.gate_of.get(&tuple.daddr, 0).ok().map(|ip| read_end(ip, tuple.dport));
            match behind.map(|behind| {
                track(GatedFlow { protocol: protocol(&tuple), client, dialled, behind })
            }) {
                Some(Err(error)) => result = Err(error),
                None if !is_passed_on => {}
                _ => {
                    for map in [&mut self.maps.flows, &mut self.maps.opening] {
                        let flow = map.get(&tuple, 0).ok().filter(|flow| flow.created == created);
                        let flow = flow.map(|flow| Flow {
                            state: flow.state & !PICKED_UP | GATED,
                            ifindex: gate,
                            ..flow
                        });
                        // The flow may have ended.
                        drop(flow.map(|flow| map.insert(tuple, flow, BPF_EXIST)));
                    }
                }
            }
        }
        result
    }

    /// Returns true while a new flow may belong to a client that the kernel has to judge.
    pub(super) fn has_verdicts(&self) -> bool {
        !self.rechecks.verdicts.is_empty()
    }

    /// Looks at the entry of a flow at its client's node. Returns true if the firewall certainly drops its packets at a place
    /// that the gate does not pass.
    pub(super) fn is_cut_off(&mut self, tuple: &Tuple, flow: &Flow) -> bool {
        let verdict =
            self.rechecks.verdicts.get(&(protocol(tuple), u16::from_be_bytes(tuple.dport)));
        let Some(verdict) =
            verdict.filter(|_| flow.macs == [0; 12] && flow.state & ESTABLISHED != 0)
        else {
            return false;
        };
        let client = read_end(tuple.saddr, tuple.sport).ip();
        if verdict.cut_off.contains(client) {
            return true;
        }
        let mut cards = self.node_config.cards.values().filter(|card| card.index == flow.ifindex);
        let is_forwarded = cards
            .any(|card| if client.is_ipv4() { card.forwards_ipv4 } else { card.forwards_ipv6 });
        let is_doubted = flow.state & GATED == 0 && is_forwarded && verdict.judged.contains(client);
        if flow.state & CLOSED == 0 && (is_doubted || flow.state & PICKED_UP != 0) {
            self.rechecks.found.push((*tuple, flow.created));
        }
        false
    }
}

const fn protocol(tuple: &Tuple) -> Protocol {
    if tuple.proto == TCP { Protocol::Tcp } else { Protocol::Udp }
}
