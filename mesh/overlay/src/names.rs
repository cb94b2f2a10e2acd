//! The names of the overlay's objects in the kernel. The overlay finds its objects by these names.
//!
//! | object | name |
//! |---|---|
//! | bridge of a network | `ptbr<vni>` |
//! | VXLAN link of all networks | `ptvx` |
//! | WireGuard link that carries its packets | `ptvxwg` |
//! | group of the bridges and the VXLAN link | [`LINK_GROUP`] |
//! | the gate's veth pair | `ptg0`, and its far end `ptg1` |
//! | node's end of a task's veth pair | `ptv` and 12 hex digits, a hash of task and network |
//! | task's end | `pt` and a number, in the task's namespace. The overlay finds it by its Ethernet address |
//! | alias of the node's end | [`crate::alias::Alias`] |
//! | task's end, until another program moves it | `ptp` and the same digits |
//! | routing table of a task on `ingress`, in its namespace | [`TASK_TABLE_BASE`] + the lower 24 bits of its address |
//! | packet filter in tasks that have a UDP port and other links | `ip portolan_task_…`, `ip6 portolan_task_…`, with the last three numbers of its address |
//! | routing tables and packet filter of a task that gets clients at its engine's address | [`delivery_tables`], `ip portolan_delivery_…` |
//! | routing table of Docker's packets, while they are encrypted | [`DOCKER_TABLE`] |
//! | routes and rules | protocol [`crate::netlink::PROTOCOL`] |

use std::net::{IpAddr, Ipv4Addr};

use portolan_model::{MacAddress, NetworkName, TaskId};
use sha2::{Digest, Sha256};

/// The group of the bridges and the VXLAN link, by which the packet filter recognises them: `pt` in ASCII.
pub(crate) const LINK_GROUP: u32 = 0x7074;
/// The first routing table in a task's namespace. If several tasks share a namespace, each has its own table. The
/// number is far from the small ones that people choose, and from those that other software derives from marks and
/// interface indexes.
const TASK_TABLE_BASE: u32 = 0x7100_0000;
/// The priority of the overlay's rules (ip-rule(8)). They come after the rule for local addresses, 0. They come before
/// the rules of VPNs and of source routing, which would redirect packets to tasks.
pub(crate) const RULE_PRIORITY: u32 = 1120;
/// The priority of the rule that leads Docker's VXLAN packets to [`DOCKER_TABLE`], unless another program's rule would precede it.
pub(crate) const DOCKER_RULE_PRIORITY: u32 = RULE_PRIORITY - 1;
/// The routing table that leads those packets into the tunnel.
pub(crate) const DOCKER_TABLE: u32 = 0x7200_0000;
/// The priority of the rules in a task's namespace. They come before those of VPN software, which start near 100 and
/// would redirect the task's answers.
pub(crate) const TASK_RULE_PRIORITY: u32 = 11;
/// The bases of the two tables of a delivery at the engine's address.
const DELIVERY_TABLE_BASES: [u32; 2] = [0x7300_0000, 0x7400_0000];
/// The priority of that delivery's rules, unless another program's rule would precede them. VPN software starts near 100.
pub(crate) const DELIVERY_RULE_PRIORITY: u32 = 89;
/// The bits of an address that tell the tasks on the ingress network apart.
const TASK_BITS: u32 = 0x00ff_ffff;
/// The metric of the default route in a task's namespace. The kernel prefers any other default route.
pub(crate) const LAST_METRIC: u32 = u32::MAX;

const MAX_VNI: u32 = (1 << 24) - 1;
/// The prefix of the names of bridges.
pub(crate) const BRIDGE: &str = "ptbr";
/// The VXLAN link of all networks.
pub const VXLAN: &str = "ptvx";
/// The ends of the gate: the one to which the kernel forwards packets, and the one with the fast path's program.
pub(crate) const GATE: &str = "ptg0";
pub(crate) const GATE_FAR_END: &str = "ptg1";
/// The metric of the routes to the gate. The routes of networks have their VNI, which is smaller.
pub(crate) const GATE_METRIC: u32 = MAX_VNI + 1;
/// The WireGuard link. Its name begins with that of the VXLAN link, so that the exceptions in other programs' firewalls match it too.
pub const TUNNEL: &str = "ptvxwg";
/// The metric of the route into that link. The next one is that of the route which takes over if the link is down.
pub(crate) const TUNNEL_METRIC: u32 = GATE_METRIC + 1;
const HOST_END: &str = "ptv";
const MOVABLE_END: &str = "ptp";
const TASK_END: &str = "pt";

/// The role of a link in the overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The bridge of the network with this VNI.
    Bridge(u32),
    /// The VXLAN link of all networks.
    Vxlan,
}

/// Returns true for the ends of the gate.
pub(crate) fn is_gate(link: &str) -> bool {
    link == GATE || link == GATE_FAR_END
}

pub(crate) fn bridge(vni: u32) -> String {
    format!("{BRIDGE}{vni}")
}

/// Returns the role of a link, or `None` if the link is not the overlay's.
pub(crate) fn role(link: &str) -> Option<Role> {
    let vni = |digits: &str| digits.parse().ok().filter(|vni| *vni <= MAX_VNI);
    match link.split_at_checked(BRIDGE.len())? {
        (BRIDGE, digits) => vni(digits).map(Role::Bridge),
        (VXLAN, "") => Some(Role::Vxlan),
        _ => None,
    }
}

/// Returns the Ethernet address of a node's VXLAN link. All nodes derive it from that node's underlay address.
pub(crate) fn vxlan_mac(underlay: IpAddr) -> MacAddress {
    match underlay {
        IpAddr::V4(ip) => MacAddress::of_address(ip),
        IpAddr::V6(ip) => {
            // Locally administered unicast address.
            let mut mac = [0x02; 6];
            let digest = Sha256::digest(ip.octets());
            let hash = mac.iter_mut().skip(1).zip(digest);
            hash.for_each(|(to, byte)| *to = byte);
            MacAddress(mac)
        }
    }
}

pub(crate) fn host_end(task: &TaskId, network: &NetworkName) -> String {
    end(HOST_END, task, network)
}

/// Returns the name of the task's end of a pair until another program moves it.
pub(crate) fn movable_end(task: &TaskId, network: &NetworkName) -> String {
    end(MOVABLE_END, task, network)
}

/// Returns the name of a link in a task. No container engine uses such names for its own links.
pub(crate) fn task_end(number: usize) -> String {
    format!("{TASK_END}{number}")
}

/// Returns true if a link in a task has such a name.
pub(crate) fn is_task_end(link: &str) -> bool {
    link.strip_prefix(TASK_END).is_some_and(|number| number.parse::<usize>().is_ok())
}

fn end(prefix: &str, task: &TaskId, network: &NetworkName) -> String {
    let digest = Sha256::digest(format!("{task}\0{network}"));
    let hash = digest.iter().take(6).map(|byte| format!("{byte:02x}"));
    hash.fold(prefix.to_owned(), |name, digits| name + &digits)
}

/// Returns true if a link's name is that of a node's end of a veth pair.
pub(crate) fn is_host_end(link: &str) -> bool {
    link.strip_prefix(HOST_END)
        .is_some_and(|hash| hash.len() == 12 && hash.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Returns the routing table of a task in its namespace. 24 bits are enough for all addresses of the ingress network.
pub(crate) fn task_table(address: Ipv4Addr) -> u32 {
    TASK_TABLE_BASE + (address.to_bits() & TASK_BITS)
}

/// Returns the routing tables of a task that gets its clients at the engine's address. The second one is for replies from an
/// address on the network of Swarm's mesh.
pub(crate) fn delivery_tables(address: Ipv4Addr) -> [u32; 2] {
    DELIVERY_TABLE_BASES.map(|base| base + (address.to_bits() & TASK_BITS))
}

pub(crate) fn is_delivery_table(table: u32) -> bool {
    DELIVERY_TABLE_BASES.contains(&(table & !TASK_BITS))
}

/// Returns the mark of such a task's replies.
pub(crate) fn reply_mark(address: Ipv4Addr) -> u32 {
    let [table, _] = delivery_tables(address);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_the_kernel_and_are_read_back() {
        // IFNAMSIZ is 16, including the terminating zero.
        assert!(bridge(MAX_VNI).len() <= 15);
        assert_eq!(role(&bridge(4096)), Some(Role::Bridge(4096)));
        assert_eq!(role(VXLAN), Some(Role::Vxlan));
        for foreign in ["ptbr", "ptbrx", "ptvx16777216", "br0", "ptv0123456789ab"] {
            assert_eq!(role(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn a_host_end_is_its_task_and_network() {
        let (task, a, b) = ("t1".parse().unwrap(), "a".parse().unwrap(), "b".parse().unwrap());
        assert_eq!(host_end(&task, &a), host_end(&task, &a));
        assert_ne!(host_end(&task, &a), host_end(&task, &b));
        assert!(is_host_end(&host_end(&task, &a)) && host_end(&task, &a).len() <= 15);
        assert!(!is_host_end("ptvx123456789"));
    }
}
