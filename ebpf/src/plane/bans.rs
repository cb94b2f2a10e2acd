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
                .doing(format_args!("lift the ban of {prefix}"))?;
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
        let mut old: BTreeSet<IpNetwork> = if let Some(written) = written {
            written.prefixes().into_iter().collect()
        } else {
            let keys = map.keys().collect::<Result<Vec<_>, _>>().doing("read the block lists")?;
            keys.iter().filter_map(network_of).collect()
        };
        // The new entries come first, so that a client on both versions never gets in.
        for prefix in listed.prefixes().into_iter().filter(|prefix| !old.remove(prefix)) {
            map.insert(&ban_key(prefix), 1, 0).doing(format_args!("block {prefix}"))?;
        }
        for prefix in old {
            map.remove(&ban_key(prefix)).doing(format_args!("unblock {prefix}"))?;
        }
        Ok(())
    }

    fn read_bans(&self) -> Result<BTreeMap<IpNetwork, u64>, OpError> {
        let all = self.maps.bans.iter().collect::<Result<Vec<_>, _>>().doing("read the bans")?;
        Ok(all.iter().filter_map(|(key, end)| Some((network_of(key)?, end / MS))).collect())
    }
}

fn ban_key(prefix: IpNetwork) -> Key<Listed> {
    key(if prefix.is_ipv4() { 4 } else { 6 }, prefix)
}
