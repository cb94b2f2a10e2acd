//! The overlay of one node: links, routes and filters in the node's kernel that connect tasks on different nodes.
//!
//! Each network of the node has a bridge, and the veth pairs of the local tasks are its ports. One VXLAN link carries
//! all networks. Packets are *routed* to it, not bridged. A remote node's slice of the subnet is one route, which
//! contains the other end of the tunnel (underlay address and VNI), and one neighbour, the remote node's gateway. There
//! is no FDB, no flooding and no ARP between nodes.
//!
//! The routes are in the node's main table, because a rule that selects another table would slow down all packets of
//! the node. Packet filters ([`Counters`]) keep the networks apart, protect the node's own addresses, and restrict which
//! addresses a task can reach and send from.
//!
//! With encryption, the other end of the VXLAN tunnel is an address behind a WireGuard link ([`Tunnel`]).
//!
//! The desired state is a pure function of the snapshot. A pass compares it with the kernel and changes only what
//! differs. After a restart an [`Overlay`] therefore adopts the existing objects, and no packet is lost.
//!
//! An [`Overlay`] belongs to the network namespace of the thread that opened it, and must be used on that thread:
//! sockets keep their namespace, but `/proc/sys/net` and child processes follow the thread. Its methods block for
//! milliseconds.
//!
//! This crate does not choose VNIs, slices and addresses (`portolan_model::claims` does), does not serve published
//! ports and VIPs (the planes do), and does not talk to other nodes.

mod alias;
mod attach;
mod changes;
mod config;
mod connections;
mod desired;
mod error;
mod floating;
mod gate;
mod inside;
mod ipsec;
mod left;
mod legacy_tables;
mod links;
mod mtu;
mod names;
mod netlink;
mod netns;
mod nft;
mod node_address;
mod node_network;
mod objects;
mod packet_filter;
mod plug;
mod probe;
mod program;
mod ranges;
mod repair;
mod sandboxes;
mod settings;
mod tasks;
mod tracked;
mod tunnel;
mod underlay;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use ipnetwork::Ipv4Network;
use portolan_model::{Card, NodeId, Snapshot, Stage, TUNNEL_RANGE, TaskId};

pub use crate::{
    attach::{AttachEndpoint, Attachment, PortRange},
    changes::{Changes, Looks},
    config::{Config, DEFAULT_PORT, VipSockets},
    connections::abort_connections,
    error::{Failure, OverlayError},
    floating::{Leases, Misfit, Neighbours, Place},
    left::LeftLink,
    names::{TUNNEL as TUNNEL_LINK, VXLAN as VXLAN_LINK},
    netlink::NetlinkError,
    netns::{NetnsRef, processes},
    nft::{
        fingerprint as filter_fingerprint, run as run_filter_program,
        run_within as run_filter_program_within,
    },
    node_address::outside_addresses,
    node_network::NodeNetwork,
    packet_filter::Counters,
    plug::Plug,
    probe::{PROBE_PORT, probe_socket, vxlan_datagram},
    sandboxes::{DOCKER_SANDBOXES, on_docker_overlays},
    tracked::forget_udp_flows,
    tunnel::{Tunnel, TunnelPeer},
};
use crate::{
    desired::{Desired, DesiredNetwork},
    error::Doing,
    gate::Gate,
    links::Settings,
    netlink::{Address, Link, Netlink},
    packet_filter::{
        PacketFilter,
        exclusive::Exclusive,
        rules::{Open, Rules},
        senders,
        tunnel::TunnelRules,
    },
    ranges::Ranges,
    tunnel::TunnelLink,
    underlay::{FALLBACK_MTU, FALLBACK_TUNNEL_MTU, OVERHEAD_V4, Underlay},
};

/// The minimum MTU of a link that has IPv6 (RFC 8200, section 5).
const IPV6_MIN_MTU: u32 = 1280;

/// The object of a [`Failure`] that concerns the tunnel of encryption.
pub const ENCRYPTION: &str = "encryption";

/// The overlay of this node.
#[derive(Debug)]
pub struct Overlay {
    config: Config,
    netlink: Netlink,
    filter: PacketFilter,
    /// The MTU of the overlay's links.
    mtu: u32,
    /// The same without encryption.
    plain_mtu: u32,
    /// The MTU of the WireGuard link.
    tunnel_mtu: u32,
    /// The tunnel, as it was last requested.
    tunnel: Tunnel,
    tunnel_link: TunnelLink,
    problems: Vec<String>,
    /// Failures to follow a change of the underlay's MTU or of the node's addresses, worded for the user.
    follow_errors: Vec<String>,
    /// The networks by VNI, as they were last requested.
    known: BTreeMap<u32, DesiredNetwork>,
    /// The number of links of each task. A task that has fewer links in the kernel has lost its namespace.
    attached: BTreeMap<TaskId, usize>,
    /// The same for the links that the kernel had at the last look.
    present: BTreeMap<TaskId, usize>,
    /// The VNIs of the networks that the last pass has set up.
    programmed: BTreeSet<u32>,
    needs_repair: bool,
    /// True if another program's VXLAN link holds the UDP port.
    port_taken: bool,
    /// The addresses in the namespaces of the tasks that this [`Overlay`] attached. Tasks of an earlier run are
    /// missing.
    addresses: BTreeMap<TaskId, BTreeSet<Ipv4Addr>>,
    /// The task whose addresses were read last.
    last_read: Option<TaskId>,
    ranges: Ranges,
    gate: Gate,
    /// The subnets of the node's networks, or `None` until a synced snapshot has been programmed.
    subnets: Option<BTreeSet<Ipv4Network>>,
    /// The parts of the ingress network to which the tasks have routes.
    task_routes: BTreeSet<Ipv4Network>,
}

impl Overlay {
    /// Opens the overlay in the calling thread's network namespace. It finds attachments of an earlier run and changes
    /// nothing.
    ///
    /// # Errors
    /// Fails without root or `CAP_NET_ADMIN`, or if the kernel does not list its links.
    pub fn open(config: Config) -> Result<Self, OverlayError> {
        let mut overlay = Self {
            netlink: Netlink::open().map_err(OverlayError::Open)?,
            filter: PacketFilter::new(nft::PROGRAM, config.node_address),
            mtu: FALLBACK_MTU,
            plain_mtu: FALLBACK_MTU,
            tunnel_mtu: FALLBACK_TUNNEL_MTU,
            tunnel: Tunnel::default(),
            tunnel_link: TunnelLink::default(),
            problems: Vec::new(),
            follow_errors: Vec::new(),
            known: BTreeMap::new(),
            attached: BTreeMap::new(),
            present: BTreeMap::new(),
            programmed: BTreeSet::new(),
            needs_repair: false,
            port_taken: false,
            addresses: BTreeMap::new(),
            last_read: None,
            ranges: Ranges::default(),
            gate: Gate::default(),
            subnets: None,
            task_routes: BTreeSet::new(),
            config,
        };
        overlay.refresh()?;
        let links = overlay.links()?;
        (overlay.attached, overlay.tunnel_link) = (count(&links), TunnelLink::adopt(&links));
        Ok(overlay)
    }

    /// Programs the kernel as the snapshot requests. Removes nothing until the snapshot is synced.
    ///
    /// Each failure names its object and operation. The other operations are still carried out. The next call retries
    /// the failed ones.
    pub fn reconcile(&mut self, snapshot: &Snapshot) -> Vec<Failure> {
        let (links, addresses) = match self.dump() {
            Ok(seen) => seen,
            Err(error) => return vec![failure("overlay", error)],
        };
        let mut desired = Desired::new(snapshot);
        self.tunnel.clone_from(&desired.tunnel);
        let underlay = self.observe(&links, &addresses);
        self.gate.doubt();
        // Links that an earlier version of Portolan created occupy the UDP port. They forward packets until the
        // snapshot is complete. Then one pass replaces them.
        if underlay.outdated && !snapshot.synced {
            return Vec::new();
        }
        let mut failures: Vec<_> = desired
            .remove_conflicts(&underlay.addresses)
            .into_iter()
            .map(|conflict| {
                let object = conflict.network.to_string();
                failure(&object, OverlayError::from(conflict))
            })
            .collect();
        // A network that is no longer wanted stays while tasks are on it.
        let stays = |(vni, in_use): (&u32, &bool)| (*in_use || !snapshot.synced).then_some(*vni);
        let vnis: BTreeSet<u32> = desired
            .networks
            .keys()
            .copied()
            .chain(underlay.networks.iter().filter_map(stays))
            .collect();
        self.known.extend(desired.networks.clone());
        if let Err(error) = links::set_groups(&mut self.netlink, &links) {
            failures.push(failure("links", error));
        }
        // Program the filter before the networks, so that none is unprotected for a moment.
        let mut rules = self.filter_rules(vnis);
        rules.members.extend(&desired.members);
        (rules.lasting, rules.exclusive) =
            (desired::lasting_flows(snapshot), Exclusive::of(snapshot));
        let processes = desired.networks.values().flat_map(|network| &network.processes);
        rules.open.processes.extend(processes);
        let rules = rules.sparing(&underlay.addresses);
        if let Err(error) = self.filter.apply(rules, snapshot.synced) {
            failures.push(failure("overlay", error));
            if !self.filter.is_in_force() {
                return failures;
            }
        }
        self.filter.allow_senders(senders::attached(&links));
        let wanted = self.config.node_address;
        if let Err(error) = node_address::ensure(&mut self.netlink, &links, &addresses, wanted) {
            failures.push(failure("node address", error));
        }
        if let Err(error) = settings::allow_route_lookups(true) {
            failures.push(failure("routes of the node", error));
        }
        // The tunnel comes before the routes that lead into it, and goes after them.
        let has_tunnel = self.tunnel.setting.stage.has_tunnel();
        if has_tunnel {
            let (kernel, wanted) = ((&*links, &*addresses), (&self.tunnel, self.tunnel_mtu));
            let ensured =
                self.tunnel_link.ensure(&mut self.netlink, kernel, wanted, snapshot.synced);
            failures.extend(ensured.err().map(|error| failure(ENCRYPTION, error)));
        }
        let settings = self.settings();
        failures.extend(self.upsert(&links, &desired));
        self.programmed = desired.networks.keys().copied().collect();
        let links = match self.links() {
            Ok(links) => links,
            Err(error) => {
                failures.push(failure("overlay", error));
                return failures;
            }
        };
        if let Err(error) = repair::ports(&mut self.netlink, &links, &self.known) {
            failures.push(failure("bridges", error));
        }
        if snapshot.synced {
            let known = desired.networks.keys().filter_map(|vni| self.known.get(vni));
            let subnets = known.flat_map(DesiredNetwork::subnets);
            self.subnets = Some(subnets.chain(has_tunnel.then_some(TUNNEL_RANGE)).collect());
            failures.extend(self.set_rules().err().map(|error| failure("routing rules", error)));
            failures.extend(program::remove(&mut self.netlink, &links, settings, &desired));
            failures.extend(self.update_task_routes());
            if !has_tunnel {
                let removed = self.tunnel_link.remove(&mut self.netlink, &links);
                failures.extend(removed.err().map(|error| failure(ENCRYPTION, error)));
            }
        }
        failures
    }

    /// Tells the overlay whether the fast path's programs handle all packets of tasks. From the next pass on, the packet
    /// filter then needs one hook less.
    pub const fn set_fast_path(&mut self, is_complete: bool) {
        self.filter.has_fast_path = is_complete;
    }

    /// Returns the differences between the kernel and what the snapshot requests, worded for the user. Changes nothing.
    ///
    /// # Errors
    /// Fails if the kernel's objects cannot be listed.
    pub fn differences(&mut self, snapshot: &Snapshot) -> Result<Vec<String>, OverlayError> {
        let underlay = self.refresh()?;
        let mut desired = Desired::new(snapshot);
        // `reconcile` reports the conflicts.
        drop(desired.remove_conflicts(&underlay.addresses));
        let settings = self.settings();
        let mut differences = program::compare(&mut self.netlink, settings, &desired)?;
        differences.extend(self.filter.difference());
        differences.extend(tunnel::compare(&self.links()?, &desired.tunnel)?);
        Ok(differences)
    }

    /// Returns the public key of the node's WireGuard link, while it has one.
    pub const fn tunnel_key(&self) -> Option<[u8; 32]> {
        self.tunnel_link.key
    }

    /// Returns the largest packet that the overlay's links carry with encryption, in bytes.
    pub const fn encrypted_mtu(&self) -> u32 {
        self.tunnel_mtu - OVERHEAD_V4
    }

    /// Tries other endpoints of nodes that do not answer in the tunnel, and returns the state of the way to each node.
    /// Call this every few seconds while the node has a [`Self::tunnel_key`].
    ///
    /// # Errors
    /// Fails if the link cannot be read or changed.
    pub fn follow_tunnel(&mut self) -> Result<BTreeMap<NodeId, TunnelPeer>, OverlayError> {
        self.tunnel_link.follow(&self.tunnel)
    }

    /// Returns true if another program had changed the overlay's links or addresses at the last call of
    /// [`Self::node_network`]. [`Self::reconcile`] repairs them.
    pub fn needs_repair(&self) -> bool {
        self.needs_repair
    }

    /// Reads the node's links and addresses. The result contains networks from the first
    /// [`Self::reconcile`] or [`Self::attach`] on, and tasks from the start.
    ///
    /// This call also adapts the overlay to changes of the node. If the MTU of the underlay has changed, all links of
    /// the overlay get the new one, including those in the tasks. If another program has removed the packet filter, it
    /// is created again. So call this when [`Looks`] says so. [`Self::problems`] lists the changes that failed, and the
    /// next call retries them.
    ///
    /// # Errors
    /// Fails if links or addresses cannot be listed.
    pub fn node_network(&mut self) -> Result<NodeNetwork, OverlayError> {
        let (mut links, addresses) = self.dump()?;
        let seen = self.observe(&links, &addresses);
        let (followed, errors) = mtu::follow(&mut self.netlink, &links, self.mtu);
        self.follow_errors = errors;
        self.filter.follow_gate(&links, &addresses);
        self.filter.follow();
        let spared = self.filter.spare(&seen.addresses);
        let routed = self.set_rules();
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
        // Only the kernel knows which packets have passed IPsec.
        if self.tunnel.setting.stage == Stage::On || ipsec::protects_incoming().unwrap_or(true) {
            node_network.tunnel = None;
        }
        node_network.encryption.clone_from(&self.tunnel);
        node_network.resolver = self.config.node_address;
        let subnets = node_address::container_subnets(&links, &addresses, self.config.underlay);
        node_network.containers.extend(subnets);
        node_network.read_cards(&links, &addresses, self.config.underlay);
        let forwards = node_network.cards.values().any(Card::forwards);
        node_network.gate = self.follow_gate(&links, forwards);
        self.read_next(&links);
        node_network.addresses.clone_from(&self.addresses);
        Ok(node_network)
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

    /// Returns the packets that the packet filter has dropped.
    pub fn counters(&mut self) -> Counters {
        self.filter.counters()
    }

    /// Removes all objects of the overlay from the kernel, including attachments.
    ///
    /// # Errors
    /// Returns all errors. Everything else is removed.
    pub fn clean(&mut self) -> Result<(), Vec<OverlayError>> {
        let mut errors = Vec::from_iter(floating::clean(self.config.underlay).err());
        match self.dump() {
            Ok((links, addresses)) => {
                for link in links.iter().filter(|link| names::is_host_end(&link.name)) {
                    errors.extend(attach::remove_end(&mut self.netlink, link).err());
                }
                errors.extend(gate::remove(&mut self.netlink, &links).err());
                let removed = node_address::ensure(&mut self.netlink, &links, &addresses, None);
                errors.extend(removed.err());
            }
            Err(error) => errors.push(error),
        }
        self.attached.clear();
        self.addresses.clear();
        self.subnets = Some(BTreeSet::new());
        errors.extend(self.set_rules().err());
        let settings = self.settings();
        match self.links() {
            Ok(links) => {
                let nothing = Desired::default();
                let failures = program::remove(&mut self.netlink, &links, settings, &nothing);
                errors.extend(failures.into_iter().map(|failure| failure.error));
                errors.extend(self.tunnel_link.remove(&mut self.netlink, &links).err());
            }
            Err(error) => errors.push(error),
        }
        errors.extend(settings::allow_route_lookups(false).err());
        errors.extend(self.filter.remove().err());
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Returns the largest packet that the overlay's links carry, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Returns why tasks cannot have IPv6 addresses on this node, worded for the user, or `None` if they can.
    pub fn no_ipv6(&self) -> Option<String> {
        let short = (self.mtu < IPV6_MIN_MTU)
            .then(|| format!("the overlay's MTU of {} is too small for IPv6", self.mtu));
        short.or_else(settings::no_ipv6)
    }

    /// Returns the problems that disturb the overlay, worded for the user.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.problems.iter().chain(&self.follow_errors).cloned();
        problems.chain(self.filter.problems()).collect()
    }

    /// Returns the packet filter for networks that are known. Other members and the node's own processes are missing.
    fn filter_rules(&self, vnis: BTreeSet<u32>) -> Rules {
        let known = || vnis.iter().filter_map(|vni| Some((*vni, self.known.get(vni)?)));
        let gateways = known().map(|(_, network)| network.gateway);
        let stage = self.tunnel.setting.stage;
        Rules {
            port: if self.port_taken { 0 } else { self.config.data_path_port },
            node_address: self.config.node_address,
            members: self.tunnel.addresses().chain([self.config.underlay]).collect(),
            tunnel: stage.has_tunnel().then_some(TunnelRules {
                gossip_port: self.config.gossip_port,
                is_required: stage == Stage::On,
            }),
            networks: known().map(|(vni, network)| (vni, network.subnets().collect())).collect(),
            elsewhere: BTreeSet::new(),
            lasting: BTreeMap::new(),
            exclusive: Exclusive::default(),
            resolver_port: self.config.resolver_port,
            vip_sockets: self.config.vip_sockets,
            bridge_filters: self.filter.has_bridge_filters(),
            open: Open {
                resolvers: gateways.chain(self.config.node_address).collect(),
                vips: known().flat_map(|(_, network)| network.vips.iter().copied()).collect(),
                processes: BTreeSet::new(),
            },
            vnis,
        }
    }

    /// Makes the main routing table decide about the networks' packets. Other programs can add rules at any time.
    fn set_rules(&mut self) -> Result<(), OverlayError> {
        let Some(subnets) = &self.subnets else { return Ok(()) };
        self.netlink.prefer_main_table(subnets).doing("set", || "rules".into())
    }

    fn settings(&self) -> Settings {
        let Config { underlay, public_address, data_path_port: port, .. } = self.config;
        Settings { underlay, announced: public_address.unwrap_or(underlay), port, mtu: self.mtu }
    }

    fn links(&mut self) -> Result<Vec<Link>, OverlayError> {
        self.netlink.links().doing("list", || "links".into())
    }

    fn upsert(&mut self, links: &[Link], desired: &Desired) -> Vec<Failure> {
        let settings = self.settings();
        let mut failures = program::upsert(&mut self.netlink, links, settings, desired);
        self.filter.has_bridge |= !desired.networks.is_empty();
        let followed = self.filter.follow_bridge_filters();
        failures.extend(followed.err().map(|error| failure("packet filter", error)));
        failures
    }

    fn refresh(&mut self) -> Result<Underlay, OverlayError> {
        let (links, addresses) = self.dump()?;
        Ok(self.observe(&links, &addresses))
    }

    fn dump(&mut self) -> Result<(Vec<Link>, Vec<Address>), OverlayError> {
        let links = self.links()?;
        let addresses = self.netlink.addresses();
        Ok((links, addresses.doing("list", || "addresses".into())?))
    }

    /// Updates the MTU and the problems from the current links and addresses.
    fn observe(&mut self, links: &[Link], addresses: &[Address]) -> Underlay {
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
}

fn failure(object: &str, error: OverlayError) -> Failure {
    Failure { object: object.to_owned(), error }
}

/// Counts the links of each task.
fn count(links: &[Link]) -> BTreeMap<TaskId, usize> {
    let mut tasks = BTreeMap::new();
    for task in links.iter().filter_map(attach::owner) {
        *tasks.entry(task).or_insert(0) += 1;
    }
    tasks
}
