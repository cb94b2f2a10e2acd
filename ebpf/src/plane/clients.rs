//! The limits and counts of the clients of published ports (see `bpf/client_table.h`).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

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
        let before = std::mem::take(&mut self.sweep.clients_before);
        for (key, client) in self.limited_clients()? {
            let counted = self.sweep.open_flows(&key);
            if client.open == counted {
                continue;
            }
            let client = self.maps.clients.get(&key, 0).unwrap_or(client);
            let open = corrected(&before.get(&key).copied().unwrap_or_default(), &client, counted);
            if open != client.open {
                self.maps
                    .clients
                    .insert(key, Client { open, ..client }, 0)
                    .doing("correct a client's flow count")?;
            }
        }
        Ok(())
    }

    /// Returns the clients of the ports that limit their open flows.
    pub(super) fn limited_clients(&self) -> Result<BTreeMap<ClientKey, Client>, OpError> {
        let limited =
            self.served.values().filter(|served| served.spec.policy.limits.connections.is_some());
        let limited: BTreeSet<u32> = limited.map(|served| served.id).collect();
        let mut all = if limited.is_empty() { BTreeMap::new() } else { self.known_clients()? };
        all.retain(|key, _| limited.contains(&key.frontend));
        Ok(all)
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
        self.maps.client_limits.insert(id, value, 0).doing("write the client limits")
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

/// Returns a client's open flows from its entries before and after a sweep, and the flows that the sweep has counted. The sweep
/// may have missed each flow that began meanwhile, and counted each that ended. Within that margin, the programs are right.
fn corrected(before: &Client, after: &Client, counted: u32) -> u32 {
    let admitted = |client: &Client, quarters: usize| -> i64 {
        let each = client.attempts.iter().zip(client.refused).take(quarters);
        each.map(|(attempts, refused)| i64::from(*attempts) - i64::from(refused)).sum()
    };
    let quarters = after.quarter.saturating_sub(before.quarter) as usize + 1;
    let earlier = if quarters <= after.attempts.len() { admitted(before, 1) } else { 0 };
    let [open_before, open] = [before, after].map(|client| i64::from(client.open.cast_signed()));
    // A connection is charged at the end of its handshake, which may have begun before the sweep.
    let begun = (admitted(after, quarters) - earlier).max(open - open_before).max(0);
    let ended = open_before + begun - open;
    let counted = i64::from(counted);
    u32::try_from(open.clamp(counted - ended, counted + begun)).unwrap_or(0)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_corrects_only_what_cannot_have_changed_while_it_ran() {
        let client = |open, attempts| Client {
            open,
            quarter: 9,
            attempts: [attempts, 0, 0, 0],
            ..Client::default()
        };
        for (case, before, after, counted, open) in [
            ("a new client", Client::default(), client(3, 3), 0, 3),
            ("handshakes end", client(0, 3), client(3, 3), 1, 3),
            ("a flow is replaced", client(3, 3), client(3, 4), 2, 3),
            ("flows end", client(3, 3), client(0, 3), 3, 0),
            ("flows have vanished", client(3, 3), client(3, 3), 1, 1),
            ("the same for a busy client", client(50, 70), client(50, 72), 10, 12),
            ("the entry was evicted", Client::default(), Client::default(), 3, 3),
            (
                "two CPUs have released the last flow",
                client(u32::MAX, 1),
                client(u32::MAX, 1),
                0,
                0,
            ),
        ] {
            assert_eq!(corrected(&before, &after, counted), open, "{case}");
        }
    }
}
