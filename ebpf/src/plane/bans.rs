//! Writes the bans and the block lists. The programs drop new flows of banned clients, and the sweep ends their open ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use aya::maps::lpm_trie::Key;
use ipnetwork::IpNetwork;
use portolan_plane::{BanList, Clients, OpError};

use super::{
    EbpfPlane,
    allow::{key, network_of},
    life::MS,
};
use crate::{
    error::Doing,
    layout::{Flow, Listed, Tuple, read_address},
};

impl EbpfPlane {
    /// Replaces the bans for published ports. Until the first call, those of an earlier agent apply.
    ///
    /// # Errors
    /// The map has a part of the change. The next call repairs it.
    pub fn set_bans(&mut self, bans: &Arc<BanList>) -> Result<(), OpError> {
        if self.bans.as_ref().is_some_and(|written| Arc::ptr_eq(written, bans)) {
            return Ok(());
        }
        let written = self.bans.take();
        let mut old = match &written {
            Some(written) => written.prefixes().clone(),
            None => self.read_bans()?,
        };
        // In these orders, an exempt prefix is there for as long as the range around it.
        for (prefix, end) in bans.prefixes().iter().rev() {
            if old.remove(prefix) != Some(*end) {
                self.maps
                    .bans
                    .insert(&ban_key(*prefix), end.saturating_mul(MS), 0)
                    .doing(format_args!("ban {prefix}"))?;
            }
        }
        for prefix in old.into_keys() {
            self.maps
                .bans
                .remove(&ban_key(prefix))
                .doing(format_args!("lift the ban on {prefix}"))?;
        }
        self.set_listed(written.as_ref().map(|it| it.listed()), bans.listed())?;
        self.bans = Some(Arc::clone(bans));
        self.sweep.hurry();
        Ok(())
    }

    /// Returns true if the entry of a flow at its client's node belongs to a banned client.
    pub(super) fn is_banned(&self, tuple: &Tuple, flow: &Flow) -> bool {
        flow.macs == [0; 12]
            && self.bans.as_ref().is_some_and(|it| it.contains(read_address(tuple.saddr)))
    }

    /// Replaces the clients on block lists. `written` are those in the map, if that is known.
    fn set_listed(
        &mut self,
        written: Option<&Arc<Clients>>,
        listed: &Arc<Clients>,
    ) -> Result<(), OpError> {
        if written == Some(listed) {
            return Ok(());
        }
        let map = &mut self.maps.block_lists;
        let old: BTreeSet<IpNetwork> = if let Some(written) = written {
            written.prefixes().into_iter().collect()
        } else {
            let keys = map.keys().collect::<Result<Vec<_>, _>>().doing("read the block lists")?;
            keys.iter().filter_map(network_of).collect()
        };
        for step in steps(old, listed) {
            match step {
                Step::Block(prefix) => {
                    map.insert(&ban_key(prefix), 1, 0).doing(format_args!("block {prefix}"))?;
                }
                Step::Unblock(prefix) => {
                    map.remove(&ban_key(prefix)).doing(format_args!("unblock {prefix}"))?;
                }
            }
        }
        Ok(())
    }

    fn read_bans(&self) -> Result<BTreeMap<IpNetwork, u64>, OpError> {
        let all = self.maps.bans.iter().collect::<Result<Vec<_>, _>>().doing("read the bans")?;
        Ok(all.iter().filter_map(|(key, end)| Some((network_of(key)?, end / MS))).collect())
    }
}

/// One change of the map of block lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Block(IpNetwork),
    Unblock(IpNetwork),
}

impl Step {
    const fn prefix(self) -> IpNetwork {
        match self {
            Self::Block(prefix) | Self::Unblock(prefix) => prefix,
        }
    }

    /// Returns the change in the number of the map's entries.
    const fn growth(self) -> isize {
        match self {
            Self::Block(_) => 1,
            Self::Unblock(_) => -1,
        }
    }
}

/// Returns the changes that lead from some prefixes to those of `listed`.
///
/// Among prefixes that overlap, the new ones come first, so that a client on both versions never gets in. The map has no room
/// for two full lists, so the groups of such prefixes that free entries come before those that take some.
fn steps(mut old: BTreeSet<IpNetwork>, listed: &Clients) -> Vec<Step> {
    let new = listed.prefixes().into_iter().filter(|prefix| !old.remove(prefix));
    let mut steps: Vec<Step> = new.map(Step::Block).collect();
    steps.extend(old.into_iter().map(Step::Unblock));
    // In this order, a prefix is followed by those inside it.
    steps.sort_by_key(|step| (step.prefix().ip(), step.prefix().prefix()));

    let mut groups: Vec<&mut [Step]> = Vec::new();
    let mut rest = steps.as_mut_slice();
    while let Some(outer) = rest.first().map(|step| step.prefix()) {
        let inside = rest.iter().skip(1).take_while(|step| outer.contains(step.prefix().ip()));
        let size = 1 + inside.count();
        let (group, after) = rest.split_at_mut(size);
        group.sort_by_key(|step| matches!(step, Step::Unblock(_)));
        groups.push(group);
        rest = after;
    }
    groups.sort_by_cached_key(|group| group.iter().map(|step| step.growth()).sum::<isize>());
    groups.into_iter().flatten().map(|step| *step).collect()
}

fn ban_key(prefix: IpNetwork) -> Key<Listed> {
    key(if prefix.is_ipv4() { 4 } else { 6 }, prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_list_needs_little_more_room_and_lets_no_client_of_both_in() {
        let prefixes = |text: &str| -> BTreeSet<IpNetwork> {
            text.split(' ').map(|prefix| prefix.parse().unwrap()).collect()
        };
        let clients = |all: &BTreeSet<IpNetwork>| all.iter().copied().collect::<Clients>();
        let versions = [
            "1.0.0.0/24 2.0.0.1 2.0.0.3 2.0.0.5 9.0.0.1 2001:db8::/32",
            "1.0.0.0 1.0.0.2 1.0.0.4 2.0.0.0/24 9.0.0.1 2001:db8::1",
            "0.0.0.1 0.0.0.3 0.0.0.5 0.0.0.7 0.0.0.9 ::1",
        ]
        .map(prefixes);
        for old in &versions {
            for new in &versions {
                let both = clients(old).and(&clients(new));
                let mut map = old.clone();
                for step in steps(old.clone(), &clients(new)) {
                    assert!(match step {
                        Step::Block(prefix) => map.insert(prefix),
                        Step::Unblock(prefix) => map.remove(&prefix),
                    });
                    assert!(map.len() <= old.len() + 1, "{map:?}");
                    assert!(both.less(&clients(&map)).is_empty(), "{map:?}");
                }
                assert_eq!(map, *new);
            }
        }
    }
}
