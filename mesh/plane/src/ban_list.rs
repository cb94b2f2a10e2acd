//! The banned clients, in the forms that the planes and the packet filter need.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr, sync::Arc};

use ipnetwork::IpNetwork;
use portolan_firewall::Clients;

/// The banned clients. Ends are in milliseconds of the machine's monotonic clock, and `u64::MAX` is never.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BanList {
    prefixes: BTreeMap<IpNetwork, u64>,
    ranges: Vec<([IpAddr; 2], u64)>,
    /// The clients on block lists. They are many and change rarely, so versions of the list share them.
    listed: Arc<Clients>,
}

/// The end that marks an exempt prefix.
const EXEMPT: u64 = 0;

impl BanList {
    /// Combines bans with their ends. Where bans overlap, the latest end counts. `exempt` clients are never banned.
    pub fn new(bans: impl IntoIterator<Item = (IpNetwork, u64)>, exempt: &Clients) -> Self {
        let exempt = exempt.prefixes().into_iter().map(|prefix| (prefix, EXEMPT));
        let mut all: Vec<_> =
            bans.into_iter().filter(|(_, end)| *end != EXEMPT).chain(exempt).collect();
        // In this order, each prefix follows the prefixes that contain it.
        all.sort_by_cached_key(|(prefix, end)| {
            (prefix.network(), prefix.prefix(), *end != EXEMPT, Reverse(*end))
        });
        let mut outer: Vec<(IpNetwork, u64)> = Vec::new();
        let mut holes: BTreeMap<IpNetwork, Vec<IpNetwork>> = BTreeMap::new();
        let mut list = Self::default();
        for (prefix, end) in all {
            while outer.pop_if(|(last, _)| !last.contains(prefix.network())).is_some() {}
            if let Some(&(parent, parent_end)) = outer.last() {
                if parent_end == EXEMPT || (end != EXEMPT && end <= parent_end) {
                    continue;
                }
                holes.entry(parent).or_default().push(prefix);
            }
            if end != EXEMPT || !outer.is_empty() {
                list.prefixes.insert(prefix, end);
            }
            outer.push((prefix, end));
        }
        for (prefix, end) in list.prefixes.iter().filter(|(_, end)| **end != EXEMPT) {
            let holes = holes.remove(prefix).into_iter().flatten().collect();
            list.ranges
                .extend(Clients::from(*prefix).less(&holes).ranges().map(|range| (range, *end)));
        }
        list.ranges.sort_unstable();
        list
    }

    /// Adds the clients on block lists, from which the caller has removed the exempt ones.
    #[must_use]
    pub fn with_listed(self, listed: Arc<Clients>) -> Self {
        Self { listed, ..self }
    }

    /// Returns the clients on block lists. [`Self::prefixes`] and [`Self::ranges`] do not have them.
    pub const fn listed(&self) -> &Arc<Clients> {
        &self.listed
    }

    /// Returns true if the list has a client. Ignores the ends, because a running agent replaces the list at each end.
    pub fn contains(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let at = self.ranges.partition_point(|([_, last], _)| *last < client);
        self.ranges.get(at).is_some_and(|([first, _], _)| *first <= client)
            || self.listed.contains(client)
    }

    /// Returns the ends for a longest prefix match. Exempt prefixes have the end 0.
    pub const fn prefixes(&self) -> &BTreeMap<IpNetwork, u64> {
        &self.prefixes
    }

    /// Returns disjoint ranges, each with its first and last address and its end.
    pub fn ranges(&self) -> &[([IpAddr; 2], u64)] {
        &self.ranges
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn prefix() -> impl Strategy<Value = IpNetwork> {
        (0..64_u8, 26..=32_u8).prop_map(|(host, bits)| {
            IpNetwork::new([192, 0, 2, host >> (32 - bits) << (32 - bits)].into(), bits).unwrap()
        })
    }

    proptest! {
        #[test]
        fn all_forms_give_each_client_the_latest_end_of_its_bans(
            bans in prop::collection::vec((prefix(), 1..5_u64), 0..12),
            exempt in prop::collection::vec(prefix(), 0..3),
        ) {
            let exempt: Clients = exempt.into_iter().collect();
            let list = BanList::new(bans.clone(), &exempt);
            for ip in (0..65).map(|host| IpAddr::from([192, 0, 2, host])) {
                let own = bans.iter().filter(|ban| ban.0.contains(ip) && !exempt.contains(ip));
                let end = own.map(|ban| ban.1).max();
                let longest = list.prefixes().iter().filter(|it| it.0.contains(ip)).max_by_key(|it| it.0.prefix());
                let ranges = list.ranges().iter().filter(|([first, last], _)| (*first..=*last).contains(&ip));
                prop_assert_eq!(longest.map_or(0, |it| *it.1), end.unwrap_or(0));
                prop_assert_eq!(ranges.map(|it| it.1).collect::<Vec<_>>(), Vec::from_iter(end));
                prop_assert_eq!(list.contains(ip), end.is_some());
            }
        }
    }
}
