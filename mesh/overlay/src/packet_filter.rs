//! The overlay's packet filter, the table `inet portolan_overlay`. [`senders`] programs a second table.
//!
//! The filter keeps networks apart where routing cannot: a node accepts packets to any of its own addresses, whichever
//! link they come through. The `nft` program changes it in one transaction, and only if the rules differ.

mod exceptions;
pub(crate) mod exclusive;
mod legacy_tables;
mod mask;
pub(crate) mod nft;
pub(crate) mod rules;
pub(crate) mod senders;
pub(crate) mod tunnel;

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr},
    path::Path,
    time::{Duration, Instant},
};

use ipnetwork::IpNetwork;
use portolan_firewall::{GATE, Link, Traffic};

use crate::{
    OverlayError, netlink,
    packet_filter::{
        rules::Rules,
        senders::{SenderFilter, Senders},
    },
};

const TABLE: &str = "inet portolan_overlay";
/// The table in which earlier versions had the rules for virtual addresses.
const FORMER_RELAY_TABLE: &str = "inet portolan_relay";
const NON_MEMBER: &str = "non_member";
const MISDIRECTED: &str = "misdirected";
const FORGED_SOURCE: &str = "forged_source";

/// The shortest interval between two looks at what other programs have changed.
const FRESH: Duration = Duration::from_secs(2);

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
}

/// The packet filter, as it was last programmed.
#[derive(Debug)]
pub(crate) struct PacketFilter {
    /// The name of the `nft` program.
    program: &'static str,
    /// The DNS server's address for containers.
    node_address: Option<Ipv4Addr>,
    /// The rules that were last applied, and true if all other rules were removed.
    applied: Option<(Rules, bool)>,
    sender_filter: SenderFilter,
    /// The rules as `nft` listed them when they were programmed.
    listed: Option<String>,
    last_look: Option<Instant>,
    counters: Counters,
    /// Chains of other programs that drop the overlay's packets and refuse an exception, with the error.
    blocking_chains: Vec<(String, String)>,
    /// The fingerprint of all rules at the last look that found nothing wrong.
    fingerprint: Option<u64>,
    /// The error of the attempt to create the overlay's table again after another program removed it.
    restore_error: Option<String>,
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
    pub(crate) fn new(program: &'static str, node_address: Option<Ipv4Addr>) -> Self {
        Self {
            program,
            node_address,
            applied: None,
            sender_filter: SenderFilter::default(),
            listed: None,
            last_look: None,
            counters: Counters::default(),
            blocking_chains: Vec::new(),
            fingerprint: None,
            restore_error: None,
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
        if rules.vip_sockets.is_none() || self.program(without, complete).is_err() {
            return Err(error);
        }
        // The first error may have had another reason, which has passed.
        self.no_tproxy = self.program(rules, complete).err().map(|error| error.to_string());
        Ok(())
    }

    fn program(&mut self, rules: Rules, complete: bool) -> Result<(), OverlayError> {
        let mut script = rules.clone();
        if let Some((applied, whole)) = &self.applied {
            if *applied == rules && (*whole || !complete) {
                return Ok(());
            }
            if !complete {
                script.networks.retain(|vni, _| !applied.networks.contains_key(vni));
            }
        }
        match nft::run(self.program, &["-f", "-"], &script.script(complete)) {
            Ok(_) => {
                self.restore_error = None;
                self.applied = Some((rules, complete));
                self.listed = None;
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Err(OverlayError::NoNft),
            Err(error) => Err(OverlayError::Filter(error.to_string())),
        }
    }

    /// Returns true if the filter was programmed at least once. Without it, nothing keeps the networks apart.
    pub(crate) fn is_in_force(&self) -> bool {
        self.applied.is_some()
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
    pub(crate) fn allow_senders(&mut self, senders: Senders) {
        self.sender_filter.update(self.program, senders);
    }

    /// Does the same for one task. Call this for a new link before it goes up.
    pub(crate) fn allow_sender(&mut self, link: &str, address: Ipv4Addr) {
        self.sender_filter.allow(self.program, link, address);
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
    pub(crate) fn counters(&mut self) -> Counters {
        if let Ok(text) = self.list_counters() {
            self.counters = Counters {
                non_member_packets: packets(&text, NON_MEMBER),
                misdirected_packets: packets(&text, MISDIRECTED),
                forged_source_packets: packets(&text, FORGED_SOURCE),
            };
        }
        self.counters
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
        let gate = links.iter().any(|link| link.name == GATE).then(|| bridges.collect());
        if self.gate != gate {
            (self.gate, self.fingerprint, self.last_look) = (gate, None, None);
        }
    }

    /// Looks at what other programs have changed. Creates the tables again if they are gone, for example because a
    /// firewall was reloaded.
    pub(crate) fn follow(&mut self) {
        if self.applied.is_none() || self.last_look.is_some_and(|last| last.elapsed() < FRESH) {
            return;
        }
        // Docker may load `br_netfilter` at any time. The next pass reports an error.
        let _ = self.follow_bridge_filters();
        let fingerprint = nft::fingerprint().ok();
        if fingerprint.is_some() && self.fingerprint == fingerprint {
            return;
        }
        self.last_look = Some(Instant::now());
        if self.list_counters().is_err_and(|error| error.kind() != ErrorKind::TimedOut)
            && let Some((rules, complete)) = self.applied.take()
        {
            let restored = self.apply(rules.clone(), complete);
            if restored.is_err() {
                self.applied = Some((rules, complete));
            }
            self.restore_error = restored.err().map(|error| error.to_string());
            self.sender_filter.renew(self.program);
        }
        if self.listed.is_none() && self.applied.is_some() {
            self.listed = self.list().ok();
        }
        let networks = self.applied.iter().flat_map(|(rules, _)| rules.networks.values());
        let traffic = Traffic {
            resolver: self.node_address,
            networks: Some(networks.flatten().map(|range| IpNetwork::V4(*range).into()).collect()),
            has_gate: self.gate.is_some(),
            containers: self.gate.clone().unwrap_or_default(),
        };
        if let Ok(blocking_chains) = exceptions::replace(self.program, &traffic) {
            let is_well = blocking_chains.is_empty() && self.restore_error.is_none();
            // A reload that removes new exceptions from legacy iptables would bring back the earlier fingerprint.
            self.fingerprint =
                fingerprint.filter(|_| is_well && nft::fingerprint().ok() == fingerprint);
            self.blocking_chains = blocking_chains;
        }
    }

    /// Returns a difference between the table and the rules that were programmed, worded for the user.
    pub(crate) fn difference(&self) -> Option<String> {
        self.applied.as_ref()?;
        match (self.list(), &self.listed) {
            (Err(error), _) if error.kind() != ErrorKind::NotFound => {
                Some(format!("nftables table {TABLE}: {error}"))
            }
            (Ok(now), Some(listed)) if now != *listed => {
                Some(format!("another program has changed the nftables table {TABLE}"))
            }
            _ => None,
        }
    }

    /// Lists the counters of both tables. Fails if a table does not exist.
    fn list_counters(&self) -> io::Result<String> {
        // Two runs, because nft 1.1.3 does not find the first table if it lists two of them in one run.
        let list =
            |table| nft::run(self.program, &["-f", "-"], &format!("list counters table {table}\n"));
        let listed = list(TABLE)?;
        Ok(listed + &self.sender_filter.table().map_or(Ok(String::new()), list)?)
    }

    /// Lists the table without counters and without the elements of sets.
    fn list(&self) -> io::Result<String> {
        nft::run(self.program, &["-s", "-t", "list", "table", "inet", "portolan_overlay"], "")
    }

    /// Removes the table, and the overlay's exceptions in the chains of other programs.
    pub(crate) fn remove(&mut self) -> Result<(), OverlayError> {
        self.applied = None;
        self.sender_filter.remove(self.program);
        let script = remove(TABLE) + &remove(FORMER_RELAY_TABLE);
        let removed = nft::run(self.program, &["-f", "-"], &script).map(drop);
        let traffic = Traffic { resolver: self.node_address, ..Traffic::default() };
        let refused = exceptions::replace(self.program, &traffic).map(|mut refused| refused.pop());
        match removed.and(refused) {
            Ok(Some((chain, error))) => {
                Err(OverlayError::Filter(format!("chain {chain}: {error}")))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(OverlayError::Filter(error.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Returns problems of this filter and of other programs' filters, worded for the user.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let blocking_chains = self.blocking_chains.iter().map(|(chain, error)| {
            format!(
                "the firewall's chain {chain} drops packets of tasks, and cannot be changed ({error}): accept the packets of the links ptbr+ and ptvx, with firewalld by `firewall-cmd --permanent --zone=trusted --add-interface=ptbr+ --add-interface=ptvx+` and `firewall-cmd --reload`"
            )
        });
        let restore_error = self.restore_error.iter().map(|error| {
            format!("another program removed the overlay's packet filter, and it cannot be restored: {error}")
        });
        let no_tproxy = self.no_tproxy.iter().map(|error| {
            format!(
                "virtual addresses do not work where the relay serves them, because the kernel refuses TPROXY: {error}; install the kernel module nft_tproxy, and restart the agent"
            )
        });
        blocking_chains.chain(restore_error).chain(no_tproxy).chain(self.sender_filter.problem())
    }
}

/// Returns the commands that remove a table. Adding the table first avoids an error if it does not exist.
fn remove(table: &str) -> String {
    format!("add table {table}\ndelete table {table}\n")
}

/// Sums a counter over all tables in the output of `nft list counters`, which looks like `counter NAME {`, then
/// `packets N bytes M`.
fn packets(listing: &str, counter: &str) -> u64 {
    let name = format!("counter {counter} {{");
    let counters = listing.split(&name).skip(1);
    let packets = counters.filter_map(|rest| rest.split_whitespace().nth(1)?.parse::<u64>().ok());
    packets.sum()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn counters_are_read_from_the_listing() {
        let listing = "table inet portolan_overlay {\n\tcounter non_member {\n\t\tpackets 7 bytes 700\n\t}\n\
                       \tcounter misdirected {\n\t\tpackets 0 bytes 0\n\t}\n}\n";
        assert_eq!(packets(listing, NON_MEMBER), 7);
        assert_eq!(packets(listing, MISDIRECTED), 0);
        assert_eq!(packets(listing, FORGED_SOURCE), 0);
    }

    #[test]
    fn without_tproxy_only_virtual_addresses_are_missing() {
        let dir = Path::new("/tmp").join(format!("portolan-nft-{}", std::process::id()));
        let script = "#!/bin/sh\n! grep -q tproxy || { echo 'No such file' >&2; exit 1; }\n";
        fs::write(&dir, script).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        let mut filter = PacketFilter::new(dir.to_str().unwrap().to_owned().leak(), None);
        filter.apply(rules::tests::rules(), true).unwrap();
        fs::remove_file(&dir).unwrap();
        assert!(filter.is_in_force());
        let problems: Vec<_> = filter.problems().collect();
        assert!(problems.len() == 1 && problems[0].contains("nft_tproxy"), "{problems:?}");
    }

    #[test]
    fn without_the_program_the_filter_is_not_in_force() {
        let mut filter = PacketFilter::new("portolan-no-such-nft", None);
        let error = filter.apply(rules::tests::rules(), true).unwrap_err();
        assert!(error.to_string().contains("install the package nftables"), "{error}");
        assert!(!filter.is_in_force());
        filter.remove().unwrap();
        assert_eq!(filter.counters(), Counters::default());
    }
}
