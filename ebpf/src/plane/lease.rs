//! The lease of the programs (`bpf/lease.h`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use portolan_plane::{Frontend, OpError};

use super::{EbpfPlane, served::published_bit, sweep::now};
use crate::{
    error::Doing,
    layout::{Host, PORT_WORDS},
};

/// The time for which the programs take all new flows, and what they need to know afterwards.
#[derive(Debug, Clone, Copy)]
pub struct Lease<'a> {
    /// The time from now.
    pub time: Duration,
    /// A port at 127.0.0.1 on which only the relay listens. While it does, listeners on published ports count as its own.
    pub relay_port: u16,
    /// The frontends that Swarm's own mesh serves too.
    pub shared: &'a BTreeSet<Frontend>,
}

impl EbpfPlane {
    /// Renews the lease. Programs that never had one take all flows for ever.
    ///
    /// # Errors
    /// The maps cannot be written.
    pub fn renew(&mut self, lease: Lease<'_>) -> Result<(), OpError> {
        let host = self.maps.host.get(&0, 0).doing("read the lease")?;
        let until = now().saturating_add(u64::try_from(lease.time.as_nanos()).unwrap_or(u64::MAX));
        let renewed = Host { lease: until, relay_port: lease.relay_port.to_be_bytes(), ..host };
        self.maps.host.set(0, renewed, 0).doing("renew the lease")?;
        let mut words = BTreeMap::<u32, u64>::new();
        for (word, bit) in lease.shared.iter().filter_map(published_bit) {
            *words.entry(word).or_default() |= bit;
        }
        if self.shared_ports.as_ref() != Some(&words) {
            for word in 0..2 * PORT_WORDS {
                let bits = words.get(&word).copied().unwrap_or(0);
                self.maps
                    .shared_ports
                    .set(word, bits, 0)
                    .doing("write the ports of Swarm's mesh")?;
            }
            self.shared_ports = Some(words);
        }
        Ok(())
    }
}
