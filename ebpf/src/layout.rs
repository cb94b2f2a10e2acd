//! The layouts of the maps, as `bpf/layout.h` defines them in C. A test compares the two. Addresses and ports are bytes
//! in network order, so they need no conversion. Times are nanoseconds of the monotonic clock.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use portolan_model::Protocol;
use portolan_plane::ConnectTimes;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// `MAX_SOURCES` of `bpf/sockets.h`.
pub(crate) const MAX_SOURCES: usize = 16;

/// `MAX_OVERLAYS` of `bpf/docker_vips.h`.
pub(crate) const MAX_OVERLAYS: usize = 32;
/// `MAX_TASKS` of `bpf/docker_vips.h`.
pub(crate) const MAX_VIP_TASKS: usize = 256;

/// Declares layouts. A type does not compile if it has padding, or if some bytes are no valid value of it.
macro_rules! layouts {
    ($($(#[$doc:meta])* $name:ident = $c:literal { $($field:ident: $type:ty,)* })*) => {
        $(
            $(#[$doc])*
            #[repr(C)]
            #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable, KnownLayout)]
            pub(crate) struct $name { $(pub(crate) $field: $type,)* }

            impl Default for $name {
                fn default() -> Self {
                    <Self as zerocopy::FromZeros>::new_zeroed()
                }
            }

            // SAFETY: the derives above show that it is plain bytes without padding.
            #[expect(unsafe_code, reason = "aya's marker for what may go into a map")]
            unsafe impl aya::Pod for $name {}
        )*

        /// Returns all layouts: the name in C, the size, and the fields with their offsets and sizes.
        #[cfg(test)]
        pub(crate) fn all() -> Vec<(&'static str, usize, Vec<(&'static str, usize, usize)>)> {
            vec![$((
                $c,
                size_of::<$name>(),
                vec![$((stringify!($field), std::mem::offset_of!($name, $field), size_of::<$type>()),)*],
            ),)*]
        }
    };
}

/// `struct address`: an IPv6 address, or an IPv4 address in its mapped form. All zero means none.
pub(crate) type Address = [u8; 16];

layouts! {
    /// The source and the destination of a packet.
    Tuple = "tuple" {
        saddr: Address,
        daddr: Address,
        sport: [u8; 2],
        dport: [u8; 2],
        proto: u8,
        pad: [u8; 3],
    }
    /// A flow, as one of its two nodes knows it.
    Flow = "flow" {
        created: u64,
        seen: u64,
        bytes_in: u64,
        bytes_out: u64,
        packets_in: u32,
        packets_out: u32,
        ip: Address,
        port: [u8; 2],
        client_port: [u8; 2],
        kind: u32,
        state: u32,
        node: u32,
        network: u32,
        ifindex: u32,
        backend: u32,
        generation: u32,
        frontend: u32,
        idle_ms: u32,
        ack_in: [u8; 4],
        ack_out: [u8; 4],
        opens: [u8; 4],
        fin: [u8; 4],
        ip_delta: u32,
        port_delta: u32,
        macs: [u8; 12],
        waits_ms: u32,
        direct: u32,
        sent: u32,
    }
    /// The address of a frontend. No address means every address of the node.
    FrontendKey = "frontend_key" {
        ip: Address,
        port: [u8; 2],
        proto: u8,
        pad: u8,
    }
    /// A frontend, with the generation and the number of its slots.
    FrontendValue = "frontend" {
        id: u32,
        generation: u32,
        slots: u32,
        network: u32,
        flags: u32,
        idle_ms: u32,
        table: u32,
        list: u32,
    }
    /// A client or a prefix of clients on a list. `frontend` is the list's number.
    Listed = "listed" {
        frontend: u32,
        ip: Address,
    }
    /// The key of a piece of a frontend's Maglev table.
    ChunkKey = "chunk_key" {
        frontend: u32,
        generation: u32,
        number: u32,
    }
    /// A piece of a Maglev table.
    Chunk = "chunk" {
        backends: [u32; 64],
    }
    /// The key of one turn of round robin.
    SlotKey = "slot_key" {
        frontend: u32,
        generation: u32,
        slot: u32,
    }
    /// A backend of one frontend.
    BackendValue = "backend" {
        ejected: u64,
        answered: u64,
        ip: Address,
        ip6: Address,
        port: [u8; 2],
        draining: u16,
        node: u32,
        ifindex: u32,
        macs: [u8; 12],
        generation: u32,
        network: u32,
        weight: u32,
        others: u32,
    }
    /// The counters of a backend.
    BackendCounters = "backend_counters" {
        flows: u64,
        bytes_in: u64,
        bytes_out: u64,
        failures: u64,
    }
    /// A histogram of the time that tasks took to accept connections.
    ConnectTimesValue = "connect_times" {
        within: [u64; ConnectTimes::BOUNDS.len()],
        count: u64,
        sum: u64,
    }
    /// A task of this node.
    TaskValue = "task" {
        ifindex: u32,
        macs: [u8; 12],
        network: u32,
        bridge: u32,
    }
    /// The properties of a backend that only the agent needs.
    BackendLabel = "backend_label" {
        node: [u8; 16],
        task: [u8; 64],
        name: [u8; 128],
        frontend: u32,
        weight: u16,
        local: u8,
        draining: u8,
    }
    /// The properties of a frontend that only the agent needs.
    FrontendLabel = "frontend_label" {
        service: [u8; 64],
        name: [u8; 128],
        network: [u8; 64],
        tcp_idle_ms: u32,
        udp_idle_ms: u32,
        local_first: u32,
    }
    /// The node's addresses for connections of its processes to tasks of a network.
    Sources = "sources" {
        count: u32,
        ip: [[u8; 4]; MAX_SOURCES],
    }
    /// The agent's network namespace and its settings.
    HostValue = "host" {
        netns: u64,
        direct_return: u32,
        handover: u32,
        underlay_link: u32,
        tunnel_port: [u8; 2],
        pad: u16,
        uplinks: u64,
    }
    /// The number of flows that began lately.
    Pace = "pace" {
        slice: u64,
        flows: u32,
        before: u32,
        calm: u32,
        asked: u32,
    }
    /// A network of this node.
    NetworkValue = "network" {
        ifindex: u32,
        vni: u32,
        subnet: [u8; 4],
        mask: [u8; 4],
        underlay: u32,
        mtu: u32,
        gateway: [u8; 4],
        prefix: [u8; 12],
    }
    /// A range of a network's addresses that belong to somebody.
    Ranged = "ranged" {
        vni: u32,
        ip: [u8; 4],
    }
    /// The selection of packets that are traced.
    Traced = "traced" {
        until: u64,
        client: Address,
        frontend: Address,
        client_port: [u8; 2],
        frontend_port: [u8; 2],
        proto: u8,
        pad: [u8; 3],
    }
    /// One packet, seen by one program.
    Event = "event" {
        time: u64,
        before: Tuple,
        after: Tuple,
        cpu: u32,
        ifindex: u32,
        length: u32,
        node: u32,
        backend: u32,
        frontend: u32,
        program: u8,
        action: u8,
        reason: u8,
        leg: u8,
        what: u8,
        tcp: u8,
        first: u8,
        pad: u8,
    }
    /// The overlay networks of Docker that a container is on.
    ContainerValue = "container" {
        count: u32,
        pad: u32,
        overlays: [u64; MAX_OVERLAYS],
    }
    /// An address on an overlay network of Docker.
    OverlayIp = "overlay_ip" {
        overlay: u64,
        ip: [u8; 4],
        pad: u32,
    }
    /// The tasks behind a VIP of Docker.
    VipValue = "vip" {
        turn: u32,
        count: u32,
        tasks: [[u8; 4]; MAX_VIP_TASKS],
    }
}

/// `FRONTEND_LISTED`: only the clients on the frontend's list may begin flows.
pub(crate) const LISTED: u32 = 1;
/// `FRONTEND_LEAST`: new flows go to the backend with the fewest flows.
pub(crate) const LEAST: u32 = 2;
/// `FRONTEND_SOURCE`: the client's address decides which backend it gets.
pub(crate) const SOURCE: u32 = 4;

/// `FRONTEND_IPV6`: all backends that take flows have IPv6 addresses.
pub(crate) const IPV6: u32 = 8;

/// `HANDOVER_DONE`: this build's programs serve everything.
pub(crate) const HANDOVER_DONE: u32 = 0;
/// `HANDOVER_PREPARED`: another build's programs serve everything.
pub(crate) const HANDOVER_PREPARED: u32 = 1;
/// `HANDOVER_RUNNING`: another build's programs serve the flows that are not copied yet.
pub(crate) const HANDOVER_RUNNING: u32 = 2;
/// `FLOW_ENTRY`: at the client's node.
pub(crate) const FLOW_ENTRY: u32 = 1;
/// `FLOW_TASK`: at the task's node.
pub(crate) const FLOW_TASK: u32 = 2;
/// `ESTABLISHED`: both ends know the flow.
pub(crate) const ESTABLISHED: u32 = 1;
/// `CLOSED`: neither end will send data.
pub(crate) const CLOSED: u32 = 8;
/// `REFUSED`: the task refused the flow.
pub(crate) const REFUSED: u32 = 16;
/// `SETTLED`: the entry is in `flows`.
pub(crate) const SETTLED: u32 = 128;

/// Returns the number of a protocol in the IP header.
pub(crate) const fn number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}

/// Returns the protocol with this number, or `None` if the fast path does not carry it.
pub(crate) const fn protocol(number: u8) -> Option<Protocol> {
    match number {
        6 => Some(Protocol::Tcp),
        17 => Some(Protocol::Udp),
        _ => None,
    }
}

/// Converts an address to a number in host order, as the tunnel's helpers expect it.
pub(crate) const fn host_order(ip: Ipv4Addr) -> u32 {
    u32::from_be_bytes(ip.octets())
}

/// Converts an address to its form in the maps.
pub(crate) fn address(ip: impl Into<IpAddr>) -> Address {
    match ip.into() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Converts an address back from its form in the maps.
pub(crate) fn read_address(address: Address) -> IpAddr {
    Ipv6Addr::from(address).to_canonical()
}

/// Reads an address with its port.
pub(crate) fn read_end(ip: Address, port: [u8; 2]) -> SocketAddr {
    (read_address(ip), u16::from_be_bytes(port)).into()
}

/// Copies text into a field of fixed size. Cuts off what does not fit.
pub(crate) fn text<const N: usize>(from: &str) -> [u8; N] {
    let mut place = [0; N];
    // The last byte stays zero.
    let mut end = from.len().min(N.saturating_sub(1));
    while !from.is_char_boundary(end) {
        end -= 1;
    }
    for (to, byte) in place.iter_mut().zip(from.as_bytes().iter().take(end)) {
        *to = *byte;
    }
    place
}

/// Reads the text that [`text`] wrote.
pub(crate) fn read_text(place: &[u8]) -> String {
    let bytes = place.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests;
