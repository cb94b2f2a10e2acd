//! The [`Overlay`] of a node, and its state between two passes.

mod deliveries;
pub(crate) mod leftovers;
mod observe;
mod reconcile;
mod tasks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use ipnetwork::Ipv4Network;
use portolan_model::{NodeId, TaskId};
use portolan_netfilter::Watch;

use crate::{
    Config, Counters, OverlayError, Tunnel, TunnelPeer,
    gate::Gate,
    host::{
        ranges::Ranges,
        underlay::{FALLBACK_MTU, FALLBACK_TUNNEL_MTU, OVERHEAD_V4},
    },
    netlink::{Link, LinkTable, Netlink},
    networks::{desired::DesiredNetwork, links::Settings},
    packet_filter::PacketFilter,
    packet_sizes::IPV6_MIN_MTU,
    sysctl,
    tasks::attach,
    tunnel::{TunnelLink, docker::DockerRoutes},
};

/// The overlay of this node.
#[derive(Debug)]
pub struct Overlay {
    config: Config,
    netlink: Netlink,
    link_table: LinkTable,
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
    docker_routes: DockerRoutes,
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
    deliveries: deliveries::Deliveries,
}

impl Overlay {
    /// Opens the overlay in the calling thread's network namespace. It finds attachments of an earlier run and changes
    /// nothing. `watch` lists the rules of that namespace.
    ///
    /// # Errors
    /// Fails without root or `CAP_NET_ADMIN`, or if the kernel does not list its links.
    pub fn open(config: Config, watch: Watch) -> Result<Self, OverlayError> {
        let link_table = LinkTable::open().map_err(OverlayError::Open)?;
        let mut overlay = Self {
            netlink: Netlink::with_table(link_table.clone()).map_err(OverlayError::Open)?,
            link_table,
            filter: PacketFilter::new(watch, config.node_address),
            mtu: FALLBACK_MTU,
            plain_mtu: FALLBACK_MTU,
            tunnel_mtu: FALLBACK_TUNNEL_MTU,
            tunnel: Tunnel::default(),
            tunnel_link: TunnelLink::default(),
            docker_routes: DockerRoutes::default(),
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
            deliveries: deliveries::Deliveries::default(),
            config,
        };
        overlay.refresh()?;
        let links = overlay.links()?;
        (overlay.attached, overlay.tunnel_link) = (count(&links), TunnelLink::adopt(&links));
        Ok(overlay)
    }

    /// Returns the table of the node's links, for other threads.
    pub const fn link_table(&self) -> &LinkTable {
        &self.link_table
    }

    /// Tells the overlay whether the fast path's programs handle all packets of tasks. From the next pass on, the packet
    /// filter then needs one hook less.
    pub const fn set_fast_path(&mut self, is_complete: bool) {
        self.filter.has_fast_path = is_complete;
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

    /// Returns the packets that the packet filter has dropped.
    pub fn counters(&mut self) -> Counters {
        self.filter.counters(&mut self.netlink)
    }

    /// Returns the largest packet that the overlay's links carry, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Returns why tasks cannot have IPv6 addresses on this node, worded for the user, or `None` if they can.
    pub fn no_ipv6(&self) -> Option<String> {
        let short = (self.mtu < IPV6_MIN_MTU)
            .then(|| format!("the overlay's MTU of {} is too small for IPv6", self.mtu));
        short.or_else(sysctl::no_ipv6)
    }

    /// Returns the problems that disturb the overlay, worded for the user.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.problems.iter().chain(&self.follow_errors).cloned();
        problems.chain(self.filter.problems()).chain(self.deliveries.problems()).collect()
    }

    fn settings(&self) -> Settings {
        let Config { underlay, public_address, data_path_port: port, .. } = self.config;
        let announced = public_address.unwrap_or(underlay);
        let has_strict_arp = sysctl::has_strict_arp("default");
        Settings { underlay, announced, port, mtu: self.mtu, has_strict_arp }
    }
}

/// Counts the links of each task.
fn count(links: &[Link]) -> BTreeMap<TaskId, usize> {
    let mut tasks = BTreeMap::new();
    for task in links.iter().filter_map(attach::owner) {
        *tasks.entry(task).or_insert(0) += 1;
    }
    tasks
}
