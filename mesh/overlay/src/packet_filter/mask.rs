//! A single comparison that tells most other addresses from those of the overlay. A lookup in a set costs three times as
//! much, and each packet of the node would pay for it.

use ipnetwork::Ipv4Network;

/// The bits that some IPv4 addresses have in common. Other addresses may have them too, and so may the same bytes of an IPv6
/// header. So further rules have to check the packets that match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AddressMask {
    mask: u32,
    bits: u32,
}

impl AddressMask {
    /// Returns the bits that all addresses in these ranges have in common, or `None` if there are no such bits.
    pub(super) fn of(ranges: impl Iterator<Item = Ipv4Network>) -> Option<Self> {
        let ends = ranges.map(|range| (range.network().to_bits(), range.broadcast().to_bits()));
        let (in_all, in_any) =
            ends.reduce(|(all, any), (first, last)| (all & first, any | last))?;
        let mask = !(in_all ^ in_any);
        (mask != 0).then_some(Self { mask, bits: in_all })
    }

    /// Returns the condition of `nft` for a packet's source address, followed by a space.
    pub(super) fn source(self) -> String {
        self.at(96)
    }

    /// Returns the same for the destination address.
    pub(super) fn destination(self) -> String {
        self.at(128)
    }

    /// Reads the header directly, because `ip daddr` would first check the packet's family. Sets the other bits instead of
    /// clearing them, because nft 1.1.3 lists `&` as another condition, and users save and restore what it lists.
    fn at(self, offset: u32) -> String {
        format!("@nh,{offset},32 | {:#x} == {:#x} ", !self.mask, self.bits | !self.mask)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn of(ranges: &[&str]) -> Option<AddressMask> {
        AddressMask::of(ranges.iter().map(|range| range.parse().unwrap()))
    }

    #[test]
    fn the_default_addresses_match_and_the_usual_private_ones_do_not() {
        let AddressMask { mask, bits } =
            of(&["10.208.0.0/12", "10.224.1.0/24", "169.254.77.53/32"]).unwrap();
        let matches = |ip: &str| ip.parse::<Ipv4Addr>().unwrap().to_bits() & mask == bits;
        for ip in ["10.208.0.0", "10.223.255.255", "10.224.1.7", "169.254.77.53"] {
            assert!(matches(ip), "{ip}");
        }
        for ip in ["10.0.0.2", "10.128.0.2", "127.0.0.1", "172.17.0.2", "192.168.1.1"] {
            assert!(!matches(ip), "{ip}");
        }
    }

    #[test]
    fn without_common_bits_there_is_no_condition() {
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["10.0.0.0/8", "245.0.0.0/8"]), None);
    }
}
