//! The overlay's packet filter, the table `inet portolan_overlay`. [`senders`] adds a tc filter to each task's link.
//!
//! The filter keeps networks apart where routing cannot: a node accepts packets to any of its own addresses, whichever
//! link they come through. The `nft` program changes it in one transaction, and only if the rules differ.

pub(crate) mod exclusive;
pub(crate) mod ingress;
pub(crate) mod internal;
mod mask;
pub(crate) mod rules;
mod senders;
pub(crate) mod tunnel;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::Path,
    time::Instant,
};

use ipnetwork::IpNetwork;
use portolan_firewall::{GATE, Link, Traffic};
use portolan_model::{Ports, TaskId};
use portolan_netfilter::{
    Desired, Error, Exceptions, FIREWALLD_TABLE, Patch, Table, UNLOCK_FIREWALLD, Watch,
    is_firewalld_locked, removal,
};

use crate::{
    OverlayError,
    netlink::{self, Netlink},
    packet_filter::{ingress::Inherited, rules::Rules, senders::SenderFilter, tunnel::DropHistory},
};

const TABLE: &str = "inet portolan_overlay";
const NON_MEMBER: &str = "non_member";
const MISDIRECTED: &str = "misdirected";
const FORGED_SOURCE: &str = "forged_source";
const ISOLATED: &str = "isolated";
const CLEAR_TEXT: &str = "clear_text";
/// The set of the addresses to which a packet in clear text was dropped lately.
const DIVERTED: &str = "diverted";
/// The key of a datagram's flow in a set, the key of its replies, and their type.
const FLOW: &str = "ip saddr . udp sport . ip daddr . udp dport";
const REVERSE_FLOW: &str = "ip daddr . udp dport . ip saddr . udp sport";
const FLOW_TYPE: &str = "ipv4_addr . inet_service . ipv4_addr . inet_service";

/// The shortest time for which a packet filter remembers a UDP flow after its last packet, in seconds.
pub(crate) const FLOW_SECONDS: u32 = 60;

/// Returns the seconds for which a packet filter remembers a UDP flow with this idle timeout. The margin covers the time
/// that a plane needs to notice an idle flow.
pub(crate) fn flow_seconds(idle_ms: u32) -> u32 {
    FLOW_SECONDS.max(idle_ms.div_ceil(1000) + 30)
}

/// Returns the condition of `nft` for a packet's destination port. It is empty for [`Ports::ALL`].
pub(crate) fn ports(ports: Ports) -> String {
    let protocol = ports
        .protocol
        .map_or_else(|| "meta l4proto { tcp, udp } th".to_owned(), |it| it.to_string());
    match (ports.first, ports.last) {
        _ if ports == Ports::ALL => String::new(),
        (first, last) if first == last => format!("{protocol} dport {first}"),
        (first, last) => format!("{protocol} dport {first}-{last}"),
    }
}

/// The packets that the packet filter has dropped since its table was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// VXLAN packets from addresses that belong to no member, and from containers of this node.
    pub non_member_packets: u64,
    /// Packets to an address of a network through a link of another network, packets from tasks to addresses on none of
    /// their networks, and packets to the node address that do not come from a container.
    pub misdirected_packets: u64,
    /// Packets of tasks whose source address is not the task's, and packets on a network whose source address does
    /// not belong to the network.
    pub forged_source_packets: u64,
    /// VXLAN packets that should have taken the tunnel, and were about to leave the node in clear text.
    pub clear_text_packets: u64,
    /// Packets of forbidden calls between tasks on `ingress`.
    pub isolated_packets: u64,
}

/// The packet filter, as it was last programmed.
#[derive(Debug)]
pub(crate) struct PacketFilter {
    table: Table,
    /// The isolation of `ingress` that the table already has.
    pub(crate) inherited: Inherited,
    exceptions: Exceptions,
    /// The DNS server's address for containers.
    node_address: Option<Ipv4Addr>,
    /// The rules that were last applied, and true if all other rules were removed.
    applied: Option<(Rules, bool)>,
    sender_filter: SenderFilter,
    /// The tables inside tasks that correct the source of UDP answers.
    pub(crate) in_tasks: BTreeMap<TaskId, Table>,
    counters: Counters,
    drops: DropHistory,
    /// True once the node has had a bridge.
    pub(crate) has_bridge: bool,
    /// True if the fast path's programs are on the tasks' links. They lead packets past `br_netfilter`.
    pub(crate) has_fast_path: bool,
    /// Docker's bridges while the node has a gate, and `None` otherwise.
    gate: Option<Vec<Link>>,
    /// The error of the kernel if it has no TPROXY.
    no_tproxy: Option<String>,
}

impl PacketFilter {
    /// Creates a packet filter that is not yet programmed.
    pub(crate) fn new(watch: Watch, node_address: Option<Ipv4Addr>) -> Self {
        let table = Table::new(&[TABLE]);
        let inherited = Inherited::read(&table);
        Self {
            table,
            inherited,
            exceptions: Exceptions::new(watch),
            node_address,
            applied: None,
            sender_filter: SenderFilter::default(),
            in_tasks: BTreeMap::new(),
            counters: Counters::default(),
            drops: DropHistory::default(),
            has_bridge: false,
            has_fast_path: false,
            gate: None,
            no_tproxy: None,
        }
    }

    /// Programs the filter. If `complete` is false, it only adds to the rules in the kernel. If the kernel has no TPROXY,
    /// only the virtual addresses are missing.
    pub(crate) fn apply(&mut self, mut rules: Rules, complete: bool) -> Result<(), OverlayError> {
        if self.no_tproxy.is_some() {
            rules.vip_sockets = None;
        }
        let Err(error) = self.program(rules.clone(), complete) else { return Ok(()) };
        let without = Rules { vip_sockets: None, ..rules.clone() };
        // An `nft` that hangs says nothing about the kernel's modules.
        let may_lack_tproxy = rules.vip_sockets.is_some() && !matches!(error, Error::Hung(_));
        if !may_lack_tproxy || self.program(without, complete).is_err() {
            return Err(filter_error(error));
        }
        // The first error may have had another reason, which has passed.
        match self.program(rules, complete) {
            Err(error @ Error::Hung(_)) => return Err(filter_error(error)),
            done => self.no_tproxy = done.err().map(|error| filter_error(error).to_string()),
        }
        Ok(())
    }

    fn program(&mut self, rules: Rules, complete: bool) -> Result<(), Error> {
        let was_complete = self.was_complete();
        let patch = match &self.applied {
            Some((applied, _)) if *applied == rules && (was_complete || !complete) => return Ok(()),
            Some((applied, _)) if !complete => {
                let mut added = rules.clone();
                added.networks.retain(|vni, _| !applied.networks.contains_key(vni));
                Some(added.definition(false).script_in_place())
            }
            _ if complete && !was_complete && self.table.is_harmful() => {
                Some(removal(TABLE) + &rules.definition(true).script_in_place())
            }
            _ => None,
        };
        let table = rules.definition(complete);
        let desired = Desired::in_place(move || vec![table.clone()]);
        self.table.write(desired, patch.map(Patch::Script))?;
        self.applied = Some((rules, complete));
        Ok(())
    }

    /// Returns true if the filter was programmed at least once. Without it, nothing keeps the networks apart.
    pub(crate) fn is_in_force(&self) -> bool {
        self.applied.is_some()
    }

    /// Returns true if the kernel still has a complete set of rules after a failed update.
    pub(crate) fn has_earlier_rules(&self) -> bool {
        self.was_complete() && self.table.exists() && !self.table.is_damaged()
    }

    fn was_complete(&self) -> bool {
        self.applied.as_ref().is_some_and(|(_, is_complete)| *is_complete)
    }

    /// Adds the networks of `rules`. If nothing was programmed yet, also the other rules.
    pub(crate) fn add_networks(&mut self, rules: Rules) -> Result<(), OverlayError> {
        let Some((mut applied, complete)) = self.applied.clone() else {
            return self.apply(rules, false);
        };
        applied.vnis.extend(rules.vnis);
        applied.networks.extend(rules.networks);
        applied.elsewhere.extend(rules.elsewhere);
        applied.open.resolvers.extend(rules.open.resolvers);
        applied.open.vips.extend(rules.open.vips);
        self.apply(applied, complete)
    }

    /// Lets each task send only from its own address. [`Self::problems`] reports a failure.
    pub(crate) fn allow_senders(&mut self, netlink: &mut Netlink, links: &[netlink::Link]) {
        self.sender_filter.update(netlink, links);
    }

    /// Does the same for one task. Call this for a new link before it goes up.
    pub(crate) fn allow_sender(&mut self, netlink: &mut Netlink, link: u32, address: Ipv4Addr) {
        self.sender_filter.allow(netlink, link, address);
    }

    /// Updates the node's addresses outside the overlay. Packets may reach them through any link.
    pub(crate) fn spare(&mut self, elsewhere: &BTreeSet<Ipv4Addr>) -> Result<(), OverlayError> {
        let Some((rules, complete)) = self.applied.clone() else {
            return Ok(());
        };
        self.apply(rules.sparing(elsewhere), complete)
    }

    /// Makes virtual addresses work for tasks if `br_netfilter` is loaded.
    pub(crate) fn follow_bridge_filters(&mut self) -> Result<(), OverlayError> {
        let Some((rules, complete)) = self.applied.clone() else {
            return Ok(());
        };
        self.apply(Rules { bridge_filters: self.has_bridge_filters(), ..rules }, complete)
    }

    /// Returns true if `br_netfilter` handles the packets of tasks. It does so from the node's first bridge on.
    pub(crate) fn has_bridge_filters(&self) -> bool {
        self.has_bridge && !self.has_fast_path && Path::new("/proc/sys/net/bridge").exists()
    }

    /// Returns the counters. If they cannot be read, returns the last ones.
    pub(crate) fn counters(&mut self, netlink: &mut Netlink) -> Counters {
        let counted =
            self.table.packets([NON_MEMBER, MISDIRECTED, FORGED_SOURCE, CLEAR_TEXT, ISOLATED]);
        if let Ok(
            [non_member_packets, misdirected_packets, forged, clear_text_packets, isolated_packets],
        ) = counted
            && let Ok(of_tasks) = self.sender_filter.forged_packets(netlink)
        {
            let forged_source_packets = forged + of_tasks;
            self.counters = Counters {
                non_member_packets,
                misdirected_packets,
                forged_source_packets,
                clear_text_packets,
                isolated_packets,
            };
        }
        self.counters
    }

    /// Returns the addresses to which packets keep bypassing the tunnel. Runs no program.
    pub(crate) fn diverted(&mut self, now: Instant) -> Result<BTreeSet<Ipv4Addr>, OverlayError> {
        if self.applied.as_ref().is_none_or(|(rules, _)| rules.tunnel.is_none()) {
            return Ok(BTreeSet::new());
        }
        let elements = portolan_netfilter::counters(TABLE, [DIVERTED.to_owned()])
            .map_err(|error| OverlayError::Filter(error.to_string()))?;
        if !self.drops.continue_at(elements.iter().map(|(_, packets)| packets).sum(), now) {
            return Ok(BTreeSet::new());
        }
        Ok(elements.iter().filter_map(|(key, _)| Some((*key.first_chunk::<4>()?).into())).collect())
    }

    /// Asks for the gate's exceptions while its link exists. Their places depend on Docker's bridges.
    pub(crate) fn follow_gate(&mut self, links: &[netlink::Link], addresses: &[netlink::Address]) {
        let bridges = links
            .iter()
            .filter(|link| link.name.starts_with("docker") || link.name.starts_with("br-"));
        let bridges = bridges.map(|link| {
            let own = addresses.iter().filter(|address| address.link == link.index);
            let own = own.filter(
                |address| !matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local()),
            );
            let subnets = own.filter_map(|address| IpNetwork::new(address.ip, address.prefix).ok());
            Link { name: link.name.clone(), clients: subnets.collect() }
        });
        self.gate = links.iter().any(|link| link.name == GATE).then(|| bridges.collect());
    }

    /// Looks at what other programs have changed. Creates the exceptions again if they are gone, for example
    /// because a firewall was reloaded.
    pub(crate) fn follow(&mut self) -> Result<(), OverlayError> {
        // Docker may load `br_netfilter` at any time.
        let followed = self.follow_bridge_filters();
        let Some((rules, _)) = &self.applied else { return followed };
        let networks = rules.networks.values().flatten();
        let traffic = Traffic {
            resolver: self.node_address,
            networks: Some(networks.map(|range| IpNetwork::V4(*range).into()).collect()),
            has_gate: self.gate.is_some(),
            containers: self.gate.clone().unwrap_or_default(),
        };
        if self.exceptions.are_due(&traffic) {
            // The planes report that the rules cannot be listed.
            drop(self.exceptions.replace(traffic));
        }
        followed
    }

    /// Removes the tables, and the overlay's exceptions in the chains of other programs.
    pub(crate) fn remove(&mut self) -> Result<(), OverlayError> {
        self.applied = None;
        let removed = self.table.remove().and(self.sender_filter.remove());
        let traffic = Traffic { resolver: self.node_address, ..Traffic::default() };
        match (removed.and(self.exceptions.replace(traffic)), self.exceptions.refusals().last()) {
            (Ok(()), Some((chain, error))) => {
                Err(OverlayError::Filter(format!("chain {chain}: {error}")))
            }
            (Ok(()) | Err(Error::Missing(_)), _) => Ok(()),
            (Err(error), _) => Err(OverlayError::Filter(error.to_string())),
        }
    }

    /// Returns problems of this filter and of other programs' filters, worded for the user.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let is_locked = |chain: &str| chain.starts_with(FIREWALLD_TABLE) && is_firewalld_locked();
        let (locked, others): (Vec<_>, Vec<_>) =
            self.exceptions.refusals().iter().partition(|(chain, _)| is_locked(chain));
        let lock = (!locked.is_empty()).then(|| {
            format!(
                "firewalld drops task traffic and has locked its table against Portolan's exceptions: run `{UNLOCK_FIREWALLD}`"
            )
        });
        let blocking_chains = others.into_iter().map(|(chain, error)| {
            format!(
                "the firewall's chain {chain} drops task traffic and cannot be changed ({error}): accept traffic on the interfaces ptbr+ and ptvx"
            )
        });
        let no_tproxy = self.no_tproxy.iter().map(|error| {
            format!(
                "virtual addresses do not work where the relay serves them, because the kernel refuses TPROXY: {error}; install the kernel module nft_tproxy and restart the agent"
            )
        });
        lock.into_iter().chain(blocking_chains).chain(no_tproxy).chain(self.sender_filter.problem())
    }
}

fn filter_error(error: Error) -> OverlayError {
    match error {
        Error::Missing(_) => OverlayError::NoNft,
        error => OverlayError::Filter(error.to_string()),
    }
}
