//! Reads the node's links and addresses, and follows their changes.

use std::{collections::BTreeSet, time::Instant};

use ipnetwork::Ipv4Network;
use portolan_model::{Card, GateLinks, INGRESS_VNI, Stage, TUNNEL_RANGE};

use super::{Overlay, count};
use crate::{
    Diversion, NodeNetwork, OverlayError,
    error::Doing,
    gate,
    host::{ipsec, node_address, underlay::Underlay},
    mtu,
    netlink::{self, Address, Link},
    packet_sizes::Mtus,
    repair,
};

impl Overlay {
    /// Reads the node's links and addresses. The result contains networks from the first
    /// [`Self::reconcile`] or [`Self::attach`] on, and tasks from the start.
    ///
    /// This call also adapts the overlay to changes of the node. If the MTU of the underlay has changed, all links of
    /// the overlay get the new one, including those in the tasks. If another program has removed the exceptions in its chains, they
    /// are created again. So call this when [`crate::Looks`] says so. [`Self::problems`] lists the changes that failed, and the
    /// next call retries them.
    ///
    /// # Errors
    /// Fails if links or addresses cannot be listed.
    pub fn node_network(&mut self) -> Result<NodeNetwork, OverlayError> {
        let (mut links, addresses) = self.dump()?;
        let seen = self.observe(&links, &addresses);
        let mtus = self.mtus();
        let (followed, errors) = mtu::follow(&mut self.netlink, &links, mtus);
        self.follow_errors = errors;
        self.filter.follow_gate(&links, &addresses);
        let spared = self.filter.follow().and_then(|()| self.filter.spare(&seen.addresses));
        let ways = self.tunnel.docker.as_ref();
        let of_docker = ways.map(|_| self.docker_routes.ensure(&mut self.netlink, ways, false));
        let routed = self.set_rules().and(of_docker.unwrap_or(Ok(())));
        self.follow_errors.extend(spared.and(routed).err().map(|e| e.to_string()));
        if followed {
            links = self.links()?;
        }
        if self.ranges.is_due() {
            self.ranges.read(&mut self.netlink, &links);
        }
        self.present = count(&links);
        self.needs_repair = repair::is_needed(&links, &addresses, &self.known, &self.programmed)
            || self.tunnel_link.is_damaged(&links, &addresses);
        let mut node_network = NodeNetwork::new(&links, &addresses, &self.known, &self.config);
        let ipsec = ipsec::policies().unwrap_or(ipsec::Policies::UNKNOWN);
        // Only the kernel knows which packets have passed IPsec.
        if self.tunnel.setting.stage == Stage::On || ipsec.incoming {
            node_network.tunnel = None;
        }
        node_network.forwards_ipsec = ipsec.forwarded;
        node_network.encryption.clone_from(&self.tunnel);
        node_network.resolver = self.config.node_address;
        let subnets = node_address::container_subnets(&links, &addresses, self.config.underlay);
        node_network.containers.extend(subnets);
        node_network.read_cards(
            &links,
            &addresses,
            self.config.underlay,
            &self.ranges.default_links,
        );
        let forwards = node_network.cards.values().any(Card::forwards);
        let gate = self.follow_gate(&links, forwards);
        node_network.gate =
            gate.map(|gate| GateLinks { has_ipsec_clients: ipsec.incoming, ..gate });
        self.read_next(&links);
        node_network.addresses.clone_from(&self.addresses);
        Ok(node_network)
    }

    /// Returns the packets that the filter keeps dropping because they bypass the tunnel, until 20 seconds after the last one.
    ///
    /// # Errors
    /// Fails if the filter or the routing rules cannot be read.
    pub fn diversion(&mut self, now: Instant) -> Result<Option<Diversion>, OverlayError> {
        let destinations = self.filter.diverted(now)?;
        if destinations.is_empty() {
            return Ok(None);
        }
        let of_docker = !destinations.iter().any(|ip| TUNNEL_RANGE.contains(*ip));
        let rules = self.netlink.preceding_rules(of_docker).doing("list", || "rules".into())?;
        Ok(Some(Diversion { destinations, rules }))
    }

    /// Returns the links that have the qdisc `ingress` in place of `clsact`, as traffic shapers set it up. The kernel takes a filter
    /// for their outgoing packets as one for incoming packets.
    ///
    /// # Errors
    /// Fails if links or qdiscs cannot be listed.
    pub fn links_without_egress_filters(&mut self) -> Result<BTreeSet<String>, OverlayError> {
        let indexes = self.netlink.ingress_qdiscs().doing("list", || "qdiscs".into())?;
        Ok(self
            .links()?
            .into_iter()
            .filter(|link| indexes.contains(&link.index))
            .map(|link| link.name)
            .collect())
    }

    /// Returns the private ranges to which the node's own routes lead, read some seconds ago at most.
    ///
    /// # Errors
    /// Fails if links cannot be listed.
    pub fn ranges(&mut self) -> Result<Vec<Ipv4Network>, OverlayError> {
        if self.ranges.is_due() {
            let links = self.links()?;
            self.ranges.read(&mut self.netlink, &links);
        }
        Ok(self.ranges.get().to_vec())
    }

    pub(super) fn links(&mut self) -> Result<Vec<Link>, OverlayError> {
        self.netlink.links().doing("list", || "links".into())
    }

    pub(super) fn refresh(&mut self) -> Result<Underlay, OverlayError> {
        let (links, addresses) = self.dump()?;
        Ok(self.observe(&links, &addresses))
    }

    pub(super) fn dump(&mut self) -> Result<(Vec<Link>, Vec<Address>), OverlayError> {
        let links = self.links()?;
        let addresses = self.netlink.addresses();
        Ok((links, addresses.doing("list", || "addresses".into())?))
    }

    /// Updates the MTU and the problems from the current links and addresses.
    pub(super) fn observe(&mut self, links: &[Link], addresses: &[Address]) -> Underlay {
        let seen = Underlay::new(links, addresses, &self.config);
        // If the underlay address disappears for a moment, the MTU stays.
        self.plain_mtu = seen.mtu.unwrap_or(self.plain_mtu);
        self.tunnel_mtu = seen.tunnel_mtu.unwrap_or(self.tunnel_mtu);
        let encrypts = self.tunnel.setting.stage.encrypts();
        self.mtu = if encrypts { self.encrypted_mtu() } else { self.plain_mtu };
        self.problems.clone_from(&seen.problems);
        self.port_taken = seen.port_taken;
        self.filter.has_bridge |= links.iter().any(|link| link.kind == netlink::Kind::Bridge);
        seen
    }

    pub(super) fn mtus(&self) -> Mtus {
        Mtus::new(self.mtu, self.tunnel.setting.stage.encrypts())
    }

    /// Creates the gate if the fast path can use it, and repairs it. It stays, because flows may pass it.
    fn follow_gate(&mut self, links: &[Link], forwards: bool) -> Option<GateLinks> {
        let is_wanted = gate::find(links).is_some() || (forwards && self.filter.has_fast_path);
        let is_clean = self.subnets.as_ref().is_some_and(BTreeSet::is_empty);
        let subnet = self.known.get(&INGRESS_VNI).filter(|_| is_wanted && !is_clean)?.subnet;
        let mtus = self.mtus();
        let gate = self.gate.ensure(&mut self.netlink, links, (subnet, self.ranges.get()), mtus);
        gate.map_err(|error| self.follow_errors.push(format!("the gate: {error}"))).ok()
    }
}
