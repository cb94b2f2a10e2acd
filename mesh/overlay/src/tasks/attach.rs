//! Attaches a task's network namespace to its networks, and detaches it.
//!
//! A task has a veth pair on each network. The node's end is a port of the network's bridge. Its alias names the task,
//! so the overlay finds attachments after a restart without a file. The task's end is created directly in the task's
//! namespace, under a name that no other program uses: Docker numbers its own links `eth0`, `eth1` and so on, and could
//! not create the next one if the name was taken. The task's address has the subnet's prefix length, but only the
//! gateway is on the link. All other addresses, on this node and on others, are behind the gateway.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::Ipv4Addr,
    os::fd::AsFd,
};

use ipnetwork::Ipv4Network;
use portolan_model::{INGRESS_NETWORK, MacAddress, NetworkName, Protocol, TaskId, UdpTimeout};

use super::{
    configure,
    delivery::{self, Delivery, DeliveryRequest, IngressEnd, Outcome},
};
use crate::{
    OverlayError,
    alias::{Alias, Answers, End},
    error::Doing,
    names,
    netlink::{Kind, Link, Neighbour, Netlink, NewLink, Peer, ignore_gone},
    netns::{Netns, NetnsRef, if_present},
    networks::{desired::DesiredNetwork, links},
    packet_filter::PacketFilter,
    packet_sizes::Mtus,
};

/// A request to attach a network namespace to networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The task, or another name for the owner of the namespace.
    pub id: TaskId,
    /// The namespace.
    pub netns: NetnsRef,
    /// The endpoint on each network, ingress first. The links are created in this order.
    pub endpoints: Vec<AttachEndpoint>,
}

/// An endpoint: a task's address on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachEndpoint {
    /// The network.
    pub network: NetworkName,
    /// The network's VNI.
    pub vni: u32,
    /// The network's subnet.
    pub subnet: Ipv4Network,
    /// The range of the nodes' own addresses on the network, if they are not in the subnet.
    pub own_range: Option<Ipv4Network>,
    /// The node's gateway on the network.
    pub gateway: Ipv4Addr,
    /// The task's address.
    pub address: Ipv4Addr,
    /// The task's Ethernet address.
    pub mac: MacAddress,
    /// The UDP ports at which the task serves clients outside, if the network is `ingress`.
    pub udp: BTreeSet<PortRange>,
    /// The time after which the planes forget an idle flow to these ports.
    pub udp_timeout: UdpTimeout,
    /// How clients outside should arrive, if the network is `ingress`.
    pub delivery: DeliveryRequest,
    /// The ports on which the task serves IPv6 clients outside. If there are any, and the network is `ingress`, the
    /// task also gets its IPv6 address ([`portolan_model::ipv6_of`]).
    pub ipv6: BTreeSet<PortRange>,
}

/// A range of ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { protocol, first, last } = self;
        write!(f, "ipproto {protocol} sport {first}-{last}")
    }
}

impl AttachEndpoint {
    /// Returns true if the endpoint needs an IPv6 address.
    pub(crate) fn has_ipv6(&self) -> bool {
        !self.ipv6.is_empty() && self.network.as_str() == INGRESS_NETWORK
    }
}

impl Attachment {
    fn on_ingress(&self) -> Option<&AttachEndpoint> {
        self.endpoints.iter().find(|endpoint| endpoint.network.as_str() == INGRESS_NETWORK)
    }
}

/// The result of an attachment.
pub(crate) struct Attached {
    /// All addresses that the links in the task's namespace list.
    pub(crate) addresses: BTreeSet<Ipv4Addr>,
    pub(crate) delivery: Outcome,
}

/// Creates the missing parts of an attachment. `kept` is the task's delivery, which this call may replace. After an error it
/// removes the veth pairs that this call created.
pub(crate) fn attach(
    netlink: &mut Netlink,
    filter: &mut PacketFilter,
    mtus: Mtus,
    request: &Attachment,
    known: &BTreeMap<u32, DesiredNetwork>,
    kept: &mut Option<Delivery>,
) -> Result<Attached, OverlayError> {
    let netns = open(request)?;
    // The task may lose the link that these tables name.
    filter.in_tasks.remove(&request.id);
    let ingress = request.on_ingress();
    kept.take_if(|delivery| ingress.is_none_or(|it| !delivery.is_at(&netns, it.address)));

    let mut task = Task {
        id: &request.id,
        netns: &netns,
        known,
        mtus,
        inside: netns.netlink().map_err(OverlayError::Open)?,
        kept,
        delivery: Outcome::Overlay,
        made: Vec::new(),
    };
    let addresses = match attach_all(netlink, filter, request, &mut task) {
        Ok(addresses) => addresses,
        Err(error) => {
            // Return the first error. The next call repairs or removes the remains.
            if let Err(error) = undo(netlink, &mut task, ingress) {
                tracing::debug!(%error, task = %request.id, "cannot undo a failed attachment");
            }
            return Err(error);
        }
    };
    let joined: Vec<String> = request
        .endpoints
        .iter()
        .map(|endpoint| names::host_end(&request.id, &endpoint.network))
        .collect();
    detach_except(netlink, &request.id, &joined)?;
    Ok(Attached { addresses, delivery: task.delivery })
}

/// Returns true if the request's namespace exists, and has all links of the task.
pub(crate) fn has_all_links(request: &Attachment) -> Result<bool, OverlayError> {
    let inside = Netns::open_unchecked(&request.netns).and_then(|netns| netns.netlink());
    let Some(mut inside) = if_present(inside).map_err(OverlayError::Open)? else {
        return Ok(false);
    };
    let links = inside.links().doing("list", || "links".into())?;
    Ok(request.endpoints.iter().all(|endpoint| configure::find(&links, endpoint.mac).is_some()))
}

/// Removes the veth pairs of a failed attachment, and the delivery that belongs to them.
fn undo(
    netlink: &mut Netlink,
    task: &mut Task<'_>,
    ingress: Option<&AttachEndpoint>,
) -> Result<(), OverlayError> {
    let mut first = Ok(());
    let is_new = |it: &&AttachEndpoint| task.made.contains(&names::host_end(task.id, &it.network));
    if let Some(ingress) = ingress.filter(is_new)
        && task.kept.take().is_some()
    {
        first = delivery::remove(task.netns, &mut task.inside, ingress.address);
    }
    for name in &task.made {
        first = first.and(remove(netlink, name));
    }
    first
}

fn attach_all(
    netlink: &mut Netlink,
    filter: &mut PacketFilter,
    request: &Attachment,
    task: &mut Task<'_>,
) -> Result<BTreeSet<Ipv4Addr>, OverlayError> {
    for endpoint in &request.endpoints {
        join(netlink, filter, task, endpoint)?;
    }
    let links = netlink.links().doing("list", || "links".into())?;
    let turned = links.iter().filter_map(Alias::of).any(|alias| {
        let end = alias.end.filter(|_| alias.task == request.id);
        end.is_some_and(|end| end.answers == Answers::Turned)
    });
    let is_hidden = task.delivery == Outcome::Engine;
    let way = |is_turned| match (is_hidden, is_turned) {
        (true, _) => Answers::Engine,
        (false, true) => Answers::Turned,
        (false, false) => Answers::Straight,
    };
    let of_node = configure::addresses(netlink)?;
    let table = configure::route_answers(
        task.netns,
        &mut task.inside,
        &request.endpoints,
        way(turned),
        &of_node,
    )?;
    let answers = way(table.is_some());
    filter.in_tasks.extend(table.map(|table| (request.id.clone(), table)));
    for endpoint in &request.endpoints {
        let is_listed = is_hidden && endpoint.network.as_str() != INGRESS_NETWORK;
        let answers = if is_listed { Answers::Straight } else { answers };
        let alias = Alias {
            task: request.id.clone(),
            network: endpoint.network.clone(),
            end: Some(End {
                address: endpoint.address,
                mac: endpoint.mac,
                answers,
                netns: Some(request.netns.path()),
            }),
        };
        let name = names::host_end(&request.id, &endpoint.network);
        let link = links.iter().find(|link| link.name == name);
        let link = link.ok_or(OverlayError::LinkGone(name))?;
        set_alias(netlink, link, &alias)?;
    }
    configure::addresses(&mut task.inside)
}

pub(crate) fn set_alias(
    netlink: &mut Netlink,
    link: &Link,
    alias: &Alias,
) -> Result<(), OverlayError> {
    let text = alias.to_string();
    if link.alias.as_ref() == Some(&text) {
        return Ok(());
    }
    netlink.set_alias(link.index, &text).doing("set", || format!("alias of link {}", link.name))
}

fn open(request: &Attachment) -> Result<Netns, OverlayError> {
    for (at, endpoint) in request.endpoints.iter().enumerate() {
        let mut others = request.endpoints.iter().skip(at + 1);
        if others.any(|other| other.network == endpoint.network) {
            return Err(OverlayError::NetworkTwice {
                task: request.id.clone(),
                network: endpoint.network.clone(),
            });
        }
    }
    let no_namespace = |source| OverlayError::NoNamespace {
        task: request.id.clone(),
        namespace: request.netns.to_string(),
        source,
    };
    let netns = Netns::open(&request.netns).map_err(no_namespace)?;
    if netns.is_current().map_err(no_namespace)? {
        return Err(OverlayError::OwnNamespace(request.id.clone()));
    }
    Ok(netns)
}

struct Task<'a> {
    id: &'a TaskId,
    netns: &'a Netns,
    /// The networks by VNI.
    known: &'a BTreeMap<u32, DesiredNetwork>,
    inside: Netlink,
    kept: &'a mut Option<Delivery>,
    delivery: Outcome,
    mtus: Mtus,
    /// The node's ends of the pairs that this attachment has created.
    made: Vec<String>,
}

impl Task<'_> {
    /// Configures the task's end of a pair. Returns true if it hides its address.
    fn configure(&mut self, endpoint: &AttachEndpoint) -> Result<bool, OverlayError> {
        let known = self.known.get(&endpoint.vni);
        let link = configure::bring_up(self.netns, &mut self.inside, self.mtus.link, endpoint)?;
        if endpoint.network.as_str() == INGRESS_NETWORK {
            let ranges =
                known.map_or_else(|| [endpoint.subnet].into(), DesiredNetwork::used_ranges);
            let mtus = self.mtus;
            let end =
                IngressEnd { netns: self.netns, link: &link, endpoint, mtus, ranges: &ranges };
            self.delivery = delivery::ensure(&mut self.inside, &end, self.kept)?;
            if self.delivery == Outcome::Engine {
                return Ok(true);
            }
        }
        configure::list_address(&mut self.inside, &link, endpoint, known).map(|()| false)
    }
}

fn join(
    netlink: &mut Netlink,
    filter: &mut PacketFilter,
    task: &mut Task<'_>,
    endpoint: &AttachEndpoint,
) -> Result<(), OverlayError> {
    let (mtu, host_mtu) = (task.mtus.link, task.mtus.host_end(&endpoint.network));
    let name = names::host_end(task.id, &endpoint.network);
    let name = name.as_str();
    let present = netlink.links().doing("list", || "links".into())?;
    let bridge = names::bridge(endpoint.vni);
    let bridge = present
        .iter()
        .find(|link| link.name == bridge)
        .map(|link| link.index)
        .ok_or(OverlayError::LinkGone(bridge))?;
    let theirs = task.inside.links().doing("list", || "links".into())?;
    let old = present.iter().find(|link| link.name == name);
    let peer = configure::find(&theirs, endpoint.mac);
    // If the pair's other end is not in the namespace, the link belongs to an earlier namespace of the same task.
    let stale = old.filter(|_| peer.is_none());
    if let Some(old) = stale {
        remove_end(netlink, old)?;
    }
    let host_end = match old {
        Some(old) if stale.is_none() => old.clone(),
        _ => {
            task.made.push(name.to_owned());
            netlink
                .add_link(&NewLink {
                    name,
                    mtu,
                    mac: None,
                    bridge: Some(bridge),
                    peer: Some(Peer {
                        name: &free_name(&theirs),
                        mac: endpoint.mac,
                        netns: Some(task.netns.as_fd()),
                    }),
                    kind: Kind::Veth,
                })
                .doing("add", || {
                    format!("link {name} for task {} on {}", task.id, endpoint.network)
                })?;
            links::by_name(netlink, name)?
        }
    };
    configure_host_end(netlink, filter, host_mtu, &host_end, bridge, task.id, endpoint)?;
    if host_mtu != mtu {
        // The bridge may have taken the MTU of its only port.
        netlink.set_mtu(bridge, mtu).doing("set", || format!("MTU of the bridge of {name}"))?;
    }
    let is_hidden = task.configure(endpoint)?;
    // The bridge has a carrier as soon as its first port has one.
    for link in [host_end.index, bridge] {
        netlink.settle(link).doing("settle", || format!("link {name}"))?;
    }
    let neighbour = Neighbour { link: bridge, ip: endpoint.address.into(), mac: endpoint.mac };
    if is_hidden {
        let set = netlink.set_neighbour(&neighbour);
        return set.doing("set", || format!("neighbour {}", endpoint.address));
    }
    // A task of the plugin may have a permanent neighbour entry.
    let known = task.known.get(&endpoint.vni);
    if known.is_some_and(|network| network.apart.contains_key(&endpoint.address)) {
        return Ok(());
    }
    // Packets for the address's last owner may have begun an ARP search. The task's first clients would wait for its next
    // attempt, or fail with its last one.
    ignore_gone(netlink.resolve_neighbour(&neighbour))
        .doing("set", || format!("neighbour {}", endpoint.address))
}

/// Configures the node's end of a pair.
pub(crate) fn configure_host_end(
    netlink: &mut Netlink,
    filter: &mut PacketFilter,
    mtu: u32,
    link: &Link,
    bridge: u32,
    task: &TaskId,
    endpoint: &AttachEndpoint,
) -> Result<(), OverlayError> {
    let name = &link.name;
    let end = Alias::of(link).and_then(|alias| alias.end);
    if !link.up || end.is_none_or(|end| end.address != endpoint.address) {
        filter.allow_sender(netlink, link.index, endpoint.address);
    }
    // Set the owner first. If a later step fails, the link can still be found.
    if owner(link).as_ref() != Some(task) {
        let alias = Alias { task: task.clone(), network: endpoint.network.clone(), end: None };
        set_alias(netlink, link, &alias)?;
    }
    if link.mtu != mtu {
        netlink.set_mtu(link.index, mtu).doing("set", || format!("MTU of link {name}"))?;
    }
    connect(netlink, link, bridge, endpoint.mac)
}

/// Returns true if a node's end of a pair needs no [`connect`].
pub(crate) fn is_connected(link: &Link, bridge: u32) -> bool {
    link.master == Some(bridge) && link.isolated && link.up
}

/// Connects a node's end of a pair to its bridge. `mac` is the task's Ethernet address.
pub(crate) fn connect(
    netlink: &mut Netlink,
    link: &Link,
    bridge: u32,
    mac: MacAddress,
) -> Result<(), OverlayError> {
    let name = &link.name;
    if link.master != Some(bridge) {
        ignore_gone(netlink.set_bridge(link.index, bridge))
            .doing("set", || format!("bridge of link {name}"))?;
    }
    if link.master != Some(bridge) || !link.isolated {
        // Tasks on one bridge reach one another only through the gateway, where the filters see their packets.
        ignore_gone(netlink.isolate_port(link.index, mac))
            .doing("isolate", || format!("bridge port {name}"))?;
    }
    if !link.up {
        ignore_gone(netlink.set_up(link.index)).doing("bring up", || format!("link {name}"))?;
    }
    Ok(())
}

/// Returns the first name for a task's end that is free in the task's namespace.
fn free_name(links: &[Link]) -> String {
    (0..=links.len())
        .map(names::task_end)
        .find(|name| links.iter().all(|link| link.name != *name))
        .unwrap_or_else(|| names::task_end(0))
}

/// Removes all links of a task. Does nothing if it has none.
pub(crate) fn detach(netlink: &mut Netlink, task: &TaskId) -> Result<(), OverlayError> {
    detach_except(netlink, task, &[])
}

fn detach_except(
    netlink: &mut Netlink,
    task: &TaskId,
    stay: &[String],
) -> Result<(), OverlayError> {
    let links = netlink.links().doing("list", || "links".into())?;
    let mut first = Ok(());
    for link in
        links.iter().filter(|link| owner(link).as_ref() == Some(task) && !stay.contains(&link.name))
    {
        first = first.and(remove_end(netlink, link));
    }
    first
}

/// Returns the task to which the node's end of a veth pair belongs.
pub(crate) fn owner(link: &Link) -> Option<TaskId> {
    Some(Alias::of(link)?.task)
}

/// Removes a node's end of a pair. The task's end disappears with it. Rules and filters in the task's namespace are
/// removed too.
pub(crate) fn remove_end(netlink: &mut Netlink, link: &Link) -> Result<(), OverlayError> {
    // Clean up the namespace first: the link proves that the path still leads to the same namespace.
    let alias = Alias::of(link);
    let mut left = alias.as_ref().map_or(Ok(()), configure::clean_up);
    if let Some((end, bridge)) = alias.as_ref().and_then(Alias::hidden_end).zip(link.master) {
        let removed = ignore_gone(netlink.remove_neighbour(bridge, end.address.into()));
        left = left.and(removed.doing("remove", || format!("neighbour {}", end.address)));
    }
    ignore_gone(netlink.remove_link(link.index))
        .doing("remove", || format!("link {}", link.name))
        .and(left)
}

fn remove(netlink: &mut Netlink, name: &str) -> Result<(), OverlayError> {
    let link = netlink.link(name).doing("read", || format!("link {name}"))?;
    link.map_or(Ok(()), |link| remove_end(netlink, &link))
}
