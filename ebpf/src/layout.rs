//! The layouts of the maps. `build.rs` translates them from the headers in `bpf`, which also document them. Addresses and
//! ports are bytes in network order, so they need no conversion.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use portolan_model::Protocol;

pub(crate) use translated::{
    Backend as BackendValue, ConnectTimes as ConnectTimesValue, Frontend as FrontendValue, *,
};

/// `struct address`: an IPv6 address, or an IPv4 address in its mapped form. All zero means none.
pub(crate) type Address = [u8; 16];

#[expect(
    dead_code,
    clippy::unreadable_literal,
    clippy::unnecessary_cast,
    reason = "generated from whole headers"
)]
mod translated {
    use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

    use super::Address;

    /// Declares a struct, which does not compile if it has padding. If only C adds padding, the sizes differ,
    /// and no map or event can be read.
    macro_rules! layout {
        ($name:ident { $($field:ident: $type:ty,)* }) => {
            #[repr(C)]
            #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, FromBytes, IntoBytes, Immutable, KnownLayout)]
            pub(crate) struct $name { $(pub(crate) $field: $type,)* }

            impl Default for $name {
                fn default() -> Self {
                    Self::new_zeroed()
                }
            }

            // SAFETY: the derives above show that it is plain bytes without padding.
            #[expect(unsafe_code, reason = "aya's marker for what may go into a map")]
            unsafe impl aya::Pod for $name {}
        };
    }

    include!(concat!(env!("OUT_DIR"), "/layouts.rs"));
}

const _: () = assert!(CONNECT_BOUNDS as usize == portolan_plane::ConnectTimes::BOUNDS.len());

/// Returns an array that begins with as many of these items as fit, and their number. The rest is zero.
pub(crate) fn array<T: Default + Copy, const N: usize>(
    items: impl IntoIterator<Item = T>,
) -> ([T; N], u32) {
    let (mut array, mut count) = ([T::default(); N], 0);
    for (place, item) in array.iter_mut().zip(items) {
        *place = item;
        count += 1;
    }
    (array, count)
}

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
    // The last byte stays zero.
    array(from.bytes().take(from.floor_char_boundary(N.saturating_sub(1)))).0
}

/// Reads the text that [`text`] wrote.
pub(crate) fn read_text(place: &[u8]) -> String {
    let bytes = place.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests;
