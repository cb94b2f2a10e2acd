//! Writes the bans. The programs drop new flows of banned clients, and the sweep ends their open ones.

use std::{collections::BTreeMap, sync::Arc};

use ipnetwork::IpNetwork;
use portolan_plane::{BanList, OpError};

use super::{
    EbpfPlane,
    allow::{key, network_of},
    life::MS,
};
use crate::{
    error::Doing,
    layout::{Flow, Tuple, read_address},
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
        let mut old = match self.bans.take() {
            Some(written) => written.prefixes().clone(),
            None => self.read_bans()?,
        };
        let key = |prefix: IpNetwork| key(if prefix.is_ipv4() { 4 } else { 6 }, prefix);
        // In these orders, an exempt prefix is there for as long as the range around it.
        for (prefix, end) in bans.prefixes().iter().rev() {
            if old.remove(prefix) != Some(*end) {
                self.maps
                    .bans
                    .insert(&key(*prefix), end.saturating_mul(MS), 0)
                    .doing(format_args!("ban {prefix}"))?;
            }
        }
        for prefix in old.into_keys() {
            self.maps.bans.remove(&key(prefix)).doing(format_args!("lift the ban of {prefix}"))?;
        }
        self.bans = Some(Arc::clone(bans));
        self.sweep.hurry();
        Ok(())
    }

    /// Returns true if the entry of a flow at its client's node belongs to a banned client.
    pub(super) fn is_banned(&self, tuple: &Tuple, flow: &Flow) -> bool {
        flow.macs == [0; 12]
            && self.bans.as_ref().is_some_and(|it| it.contains(read_address(tuple.saddr)))
    }

    fn read_bans(&self) -> Result<BTreeMap<IpNetwork, u64>, OpError> {
        let all = self.maps.bans.iter().collect::<Result<Vec<_>, _>>().doing("read the bans")?;
        Ok(all.iter().filter_map(|(key, end)| Some((network_of(key)?, end / MS))).collect())
    }
}
