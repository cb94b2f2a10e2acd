//! Sets of client addresses.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use ipnetwork::{IpNetwork, IpNetworkError};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A set of client addresses, IPv4 and IPv6.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Clients {
    v4: Ranges,
    v6: Ranges,
}

/// Inclusive ranges of numbers. They are sorted, disjoint and never adjacent, so equal sets have equal ranges.
type Ranges = Vec<(u128, u128)>;

impl Clients {
    /// Returns the empty set.
    pub const fn none() -> Self {
        Self { v4: Vec::new(), v6: Vec::new() }
    }

    /// Returns the set of all addresses.
    pub fn all() -> Self {
        Self { v4: vec![(0, u32::MAX.into())], v6: vec![(0, u128::MAX)] }
    }

    /// Returns the addresses from `first` to `last`. The set is empty if `first` is greater than `last`, or if their
    /// families differ.
    pub fn range(first: IpAddr, last: IpAddr) -> Self {
        let mut clients = Self::none();
        let range = vec![(number(first), number(last))];
        match (first, last) {
            _ if number(first) > number(last) => {}
            (IpAddr::V4(_), IpAddr::V4(_)) => clients.v4 = range,
            (IpAddr::V6(_), IpAddr::V6(_)) => clients.v6 = range,
            _ => {}
        }
        clients
    }

    /// Returns true if the set contains no address.
    pub const fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    /// Returns true if the set contains some addresses of an IP version, but not all of them.
    pub(crate) fn is_partial(&self) -> bool {
        let is_partial = |own: &Ranges, last| !own.is_empty() && *own != [(0, last)];
        is_partial(&self.v4, u32::MAX.into()) || is_partial(&self.v6, u128::MAX)
    }

    /// Returns true if the sets have an address in common.
    pub fn meets(&self, other: &Self) -> bool {
        overlap(&self.v4, &other.v4) || overlap(&self.v6, &other.v6)
    }

    /// Returns true if the set contains this address.
    pub fn contains(&self, ip: IpAddr) -> bool {
        overlap(if ip.is_ipv4() { &self.v4 } else { &self.v6 }, &[(number(ip), number(ip))])
    }

    /// Returns the addresses that are in at least one of the two sets.
    #[must_use]
    pub fn or(&self, other: &Self) -> Self {
        Self { v4: union(&self.v4, &other.v4), v6: union(&self.v6, &other.v6) }
    }

    /// Returns the addresses of this set that are not in the other.
    #[must_use]
    pub fn less(&self, other: &Self) -> Self {
        Self { v4: difference(&self.v4, &other.v4), v6: difference(&self.v6, &other.v6) }
    }

    /// Returns the addresses that are in both sets.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        self.less(&self.less(other))
    }

    /// Returns the first and the last address of each range of consecutive addresses.
    pub fn ranges(&self) -> impl Iterator<Item = [IpAddr; 2]> {
        let v4 = self
            .v4
            .iter()
            .map(|&(first, last)| [first, last].map(|ip| Ipv4Addr::from_bits(ip as u32).into()));
        v4.chain(
            self.v6
                .iter()
                .map(|&(first, last)| [first, last].map(|ip| Ipv6Addr::from_bits(ip).into())),
        )
    }

    /// Returns the fewest prefixes that cover exactly this set.
    pub fn prefixes(&self) -> Vec<IpNetwork> {
        let v4 = self.v4.iter().flat_map(|range| blocks(*range, 32));
        let v4 = v4.filter_map(|(first, length)| {
            let ip = Ipv4Addr::from_bits(first as u32);
            IpNetwork::new(ip.into(), length).ok()
        });
        let v6 = self.v6.iter().flat_map(|range| blocks(*range, 128));
        let v6 = v6.filter_map(|(first, length)| {
            IpNetwork::new(Ipv6Addr::from_bits(first).into(), length).ok()
        });
        v4.chain(v6).collect()
    }
}

impl FromStr for Clients {
    type Err = IpNetworkError;

    /// Parses one address or prefix.
    fn from_str(prefix: &str) -> Result<Self, Self::Err> {
        prefix.parse::<IpNetwork>().map(Self::from)
    }
}

impl Serialize for Clients {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.prefixes())
    }
}

impl<'de> Deserialize<'de> for Clients {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Vec::<IpNetwork>::deserialize(deserializer)?.into_iter().collect())
    }
}

impl From<IpNetwork> for Clients {
    fn from(network: IpNetwork) -> Self {
        let last = match network {
            IpNetwork::V4(v4) => v4.broadcast().into(),
            IpNetwork::V6(v6) => v6.broadcast().into(),
        };
        Self::range(network.network(), last)
    }
}

impl From<IpAddr> for Clients {
    fn from(ip: IpAddr) -> Self {
        Self::range(ip, ip)
    }
}

impl<T: Into<Self>> FromIterator<T> for Clients {
    fn from_iter<I: IntoIterator<Item = T>>(parts: I) -> Self {
        let mut all = Self::none();
        for part in parts {
            let part = part.into();
            all.v4.extend(part.v4);
            all.v6.extend(part.v6);
        }
        Self { v4: joined(all.v4), v6: joined(all.v6) }
    }
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Sorts ranges and merges those that overlap or touch.
fn joined(mut ranges: Ranges) -> Ranges {
    #[expect(clippy::stable_sort_primitive, reason = "it merges sorted runs in linear time")]
    ranges.sort();
    let mut all = Ranges::with_capacity(ranges.len());
    for (first, last) in ranges {
        match all.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => all.push((first, last)),
        }
    }
    all
}

fn overlap(many: &Ranges, few: &[(u128, u128)]) -> bool {
    few.iter().any(|(first, last)| {
        let at = many.partition_point(|(_, end)| end < first);
        many.get(at).is_some_and(|(start, _)| start <= last)
    })
}

fn union(a: &Ranges, b: &Ranges) -> Ranges {
    joined(a.iter().chain(b).copied().collect())
}

fn difference(from: &Ranges, taken: &Ranges) -> Ranges {
    let mut left = Ranges::new();
    let mut taken = taken.iter().copied().peekable();
    for &(mut first, last) in from {
        let mut whole = true;
        while let Some(&(start, end)) = taken.peek() {
            if end < first {
                taken.next();
                continue;
            }
            if start > last {
                break;
            }
            if start > first {
                left.push((first, start - 1));
            }
            if end >= last {
                // This taken range may also overlap the next range of `from`.
                whole = false;
                break;
            }
            first = end + 1;
            taken.next();
        }
        if whole {
            left.push((first, last));
        }
    }
    left
}

/// Splits a range into aligned blocks, each with its first number and its prefix length.
fn blocks((first, last): (u128, u128), bits: u32) -> impl Iterator<Item = (u128, u8)> {
    let mut next = Some(first);
    std::iter::from_fn(move || {
        let first = next?;
        // Find the largest block that begins here and does not exceed the last number.
        let size = (0..=first.trailing_zeros().min(bits))
            .rev()
            .find(|size| end_of(first, *size) <= last)?;
        let end = end_of(first, size);
        next = (end < last).then(|| end + 1);
        Some((first, (bits - size) as u8))
    })
}

fn end_of(first: u128, size: u32) -> u128 {
    first | 1_u128.checked_shl(size).map_or(u128::MAX, |block| block - 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(prefixes: &[&str]) -> Clients {
        prefixes.iter().map(|prefix| prefix.parse::<IpNetwork>().unwrap()).collect()
    }

    fn text(clients: &Clients) -> String {
        let all: Vec<String> = clients.prefixes().iter().map(ToString::to_string).collect();
        all.join(" ")
    }

    #[test]
    fn sets_are_written_as_the_fewest_prefixes() {
        assert_eq!(text(&Clients::all()), "0.0.0.0/0 ::/0");
        assert_eq!(text(&set(&["10.0.0.0/25", "10.0.0.128/25", "10.0.0.7/32"])), "10.0.0.0/24");
        let but_one = set(&["0.0.0.0/0"]).less(&set(&["128.0.0.0/2"]));
        assert_eq!(text(&but_one), "0.0.0.0/1 192.0.0.0/2");
        let range = Clients::range("10.0.0.1".parse().unwrap(), "10.0.0.4".parse().unwrap());
        assert_eq!(text(&range), "10.0.0.1/32 10.0.0.2/31 10.0.0.4/32");
        assert_eq!(text(&set(&["::/0"]).less(&set(&["8000::/1"]))), "::/1");
    }

    fn ranges() -> impl Strategy<Value = Vec<(u128, u128)>> {
        let range = (0_u128..64, 0_u128..16).prop_map(|(first, length)| (first, first + length));
        prop::collection::vec(range, 0..6).prop_map(joined)
    }

    proptest! {
        #[test]
        fn operations_agree_with_those_on_single_addresses(a in ranges(), b in ranges()) {
            let has = |set: &Ranges, n| set.iter().any(|(first, last)| (*first..=*last).contains(&n));
            let (either, only) = (union(&a, &b), difference(&a, &b));
            prop_assert_eq!(&joined(only.clone()), &only);
            let prefixes: Vec<_> = only.iter().flat_map(|range| blocks(*range, 32)).collect();
            for n in 0..100 {
                prop_assert_eq!(overlap(&a, &[(n, n)]), has(&a, n));
                prop_assert_eq!(has(&either, n), has(&a, n) || has(&b, n));
                prop_assert_eq!(has(&only, n), has(&a, n) && !has(&b, n));
                let covered = prefixes.iter().any(|(first, length)| *first == n & !((1 << (32 - length)) - 1));
                prop_assert_eq!(has(&only, n), covered);
            }
        }
    }
}
