//! The limits and counts of the clients of published ports (see `bpf/client_table.h`).

use std::{collections::BTreeMap, net::IpAddr};

use portolan_model::{ClientLimits, ClientRate};
use portolan_plane::{CLIENT_REFUSALS, ClientStats, LastMinute, OpError};
use zerocopy::transmute;

use super::{EbpfPlane, life::MS, sweep::now};
use crate::{
    error::Doing,
    layout::{BY_BAN, BY_RATE, Client, ClientKey, Limits, RefusalKey, number},
    maps::{read, read_live},
};

impl EbpfPlane {
    /// Returns the recent clients of the published ports, with their open flows as of the last sweep.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn clients(&self) -> Result<Vec<ClientStats>, OpError> {
        let frontends = self
            .served
            .iter()
            .map(|(it, served)| ((served.id, it.port.to_be_bytes(), number(it.protocol)), it));
        let (frontends, now_ms): (BTreeMap<_, _>, _) = (frontends.collect(), now() / MS);
        let all = self.known_clients()?.into_iter().filter_map(|(key, client)| {
            let sum = |counts| LastMinute { quarter: client.quarter.into(), counts }.sum(now_ms);
            Some(ClientStats {
                frontend: (*frontends.get(&(key.frontend, key.port, key.proto))?).clone(),
                client: address_of(&key),
                open: self.sweep.open_flows(&key).into(),
                attempts: sum(client.attempts),
                refused: sum(client.refused),
            })
        });
        Ok(all.filter(|it| it.open + it.attempts > 0).collect())
    }

    /// Gives the programs the last sweep's counts for the clients with a limit, because flows also vanish without an end.
    pub(super) fn correct_open_flows(&mut self) -> Result<(), OpError> {
        let limited = self.served.values().filter(|it| it.spec.policy.limits.connections.is_some());
        let limited: std::collections::BTreeSet<u32> = limited.map(|it| it.id).collect();
        if limited.is_empty() {
            return Ok(());
        }
        for (key, client) in self.known_clients()? {
            let open = self.sweep.open_flows(&key);
            if client.open != open && limited.contains(&key.frontend) {
                let client = self.maps.clients.get(&key, 0).unwrap_or(client);
                self.maps
                    .clients
                    .insert(key, Client { open, ..client }, 0)
                    .doing("correct the flows of a client")?;
            }
        }
        Ok(())
    }

    /// Returns the entries in the map, and empty ones for evicted clients that have several flows.
    fn known_clients(&self) -> Result<BTreeMap<ClientKey, Client>, OpError> {
        let open = self
            .sweep
            .clients
            .iter()
            .filter(|(_, flows)| **flows > 1)
            .map(|(key, _)| (*key, Client::default()));
        let mut all: BTreeMap<_, _> = open.collect();
        all.extend(read_live(&self.maps.clients, "the clients")?);
        Ok(all)
    }

    pub(super) fn write_limits(&mut self, id: u32, limits: ClientLimits) -> Result<(), OpError> {
        if limits.is_none() {
            // The entry may not exist.
            let _ = self.maps.client_limits.remove(&id);
            return Ok(());
        }
        let (count, period_s) = limits.rate.map_or((0, 0), |it| (it.count, it.period_s));
        let value = Limits { connections: limits.connections.unwrap_or(0), count, period_s };
        self.maps.client_limits.insert(id, value, 0).doing("write the limits of clients")
    }

    pub(super) fn read_limits(&self, id: u32) -> ClientLimits {
        let Limits { connections, count, period_s } =
            self.maps.client_limits.get(&id, 0).unwrap_or_default();
        ClientLimits {
            connections: (connections > 0).then_some(connections),
            rate: (count > 0).then_some(ClientRate { count, period_s }),
        }
    }

    /// Returns the refusals of each frontend by its id. Counters that cannot be read are missing until the next reading.
    pub(super) fn refusals(&self) -> BTreeMap<u32, Vec<(&'static str, u64)>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (key, count) in read(&self.maps.refusals, "the refusals").unwrap_or_default() {
            let name = (BY_BAN..).zip(CLIENT_REFUSALS).find(|(refusal, _)| *refusal == key.refusal);
            all.entry(key.frontend).or_default().extend(name.map(|(_, name)| (name, count)));
        }
        all
    }

    /// Removes the limits and refusals of a frontend, as far as it has any.
    pub(super) fn forget_limits(&mut self, frontend: u32) {
        let _ = self.maps.client_limits.remove(&frontend);
        for refusal in BY_BAN..=BY_RATE {
            let _ = self.maps.refusals.remove(&RefusalKey { frontend, refusal });
        }
    }
}

fn address_of(key: &ClientKey) -> IpAddr {
    match key.prefix {
        [[0, 0, 0, 0], v4] => v4.into(),
        [first, second] => {
            let octets: [u8; 16] = transmute!([first, second, [0; 4], [0; 4]]);
            octets.into()
        }
    }
}
