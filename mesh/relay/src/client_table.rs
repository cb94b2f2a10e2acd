//! Counts the flows of each client of a published port, and applies the service's limits.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use portolan_model::{ClientLimits, shares::source};
use portolan_plane::{ClientStats, Frontend, LastMinute};

use crate::served::{Refusal, lock};

/// The number of entries from which the quieter half of the clients without flows is forgotten.
const CAPACITY: usize = 14_000;

type Key = (Frontend, IpAddr);

/// The clients of all published ports.
#[derive(Debug, Default)]
pub(crate) struct ClientTable(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    all: HashMap<Key, Client>,
    /// The number of entries after the last eviction.
    kept: usize,
}

#[derive(Debug, Default)]
struct Client {
    open: u32,
    /// The time at which the client's token bucket is full again.
    refilled: Duration,
    attempts: LastMinute,
    refused: LastMinute,
}

/// One open flow of a client, which counts until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    table: Arc<ClientTable>,
    key: Key,
    is_counted: AtomicBool,
}

impl ClientTable {
    /// Counts an attempt, and charges the client if it may begin a flow. `limits` is `None` for a banned client.
    pub(crate) fn admit(
        self: &Arc<Self>,
        frontend: &Frontend,
        client: IpAddr,
        limits: Option<ClientLimits>,
        now_ms: u64,
    ) -> Result<Charge, Refusal> {
        let key = (frontend.clone(), source(client));
        let mut entries = lock(&self.0);
        entries.make_room(now_ms);
        let client = entries.all.entry(key.clone()).or_default();
        client.attempts.add(now_ms);
        let charged = limits
            .map_or(Err(Refusal::Banned), |it| client.charge(it, Duration::from_millis(now_ms)));
        charged.inspect_err(|_| client.refused.add(now_ms))?;
        Ok(Charge { table: Arc::clone(self), key, is_counted: AtomicBool::new(true) })
    }

    /// Returns the clients that have flows, or made an attempt in the last minute.
    pub(crate) fn stats(&self, now_ms: u64) -> Vec<ClientStats> {
        let entries = lock(&self.0);
        let all = entries.all.iter().map(|((frontend, client), it)| ClientStats {
            frontend: frontend.clone(),
            client: *client,
            open: it.open.into(),
            attempts: it.attempts.sum(now_ms),
            refused: it.refused.sum(now_ms),
        });
        all.filter(|it| it.open + it.attempts > 0).collect()
    }
}

impl Entries {
    fn make_room(&mut self, now_ms: u64) {
        if self.all.len() < CAPACITY.max(self.kept * 2) {
            return;
        }
        let mut attempts: Vec<u64> = self.all.values().map(|it| it.attempts.sum(now_ms)).collect();
        let median = *attempts.select_nth_unstable(self.all.len() / 2).1;
        self.all.retain(|_, it| it.open > 0 || it.attempts.sum(now_ms) > median);
        self.kept = self.all.len();
    }
}

impl Client {
    fn charge(&mut self, limits: ClientLimits, now: Duration) -> Result<(), Refusal> {
        if limits.connections.is_some_and(|most| self.open >= most) {
            return Err(Refusal::ClientConnections);
        }
        if let Some(rate) = limits.rate {
            let period = Duration::from_secs(rate.period_s.into());
            // A debt of more than two periods is left over from another limit.
            let debt = Some(self.refilled.saturating_sub(now)).filter(|debt| *debt <= period * 2);
            let debt = debt.unwrap_or_default() + period / rate.count.max(1);
            if debt > period {
                return Err(Refusal::ClientRate);
            }
            self.refilled = now + debt;
        }
        self.open += 1;
        Ok(())
    }
}

impl Charge {
    /// Stops counting the flow against its client, or counts it again.
    pub(crate) fn set_counted(&self, is_counted: bool) {
        if self.is_counted.swap(is_counted, Ordering::Relaxed) == is_counted {
            return;
        }
        let all = &mut lock(&self.table.0).all;
        if is_counted {
            all.entry(self.key.clone()).or_default().open += 1;
        } else if let Some(client) = all.get_mut(&self.key) {
            client.open -= 1;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set_counted(false);
    }
}

#[cfg(test)]
mod tests {
    use portolan_model::Protocol;
    use portolan_plane::FrontendAddress;

    use super::*;

    #[test]
    fn many_passing_clients_evict_neither_a_busy_one_nor_an_open_flow() {
        let table = Arc::<ClientTable>::default();
        let frontend =
            Frontend { address: FrontendAddress::Node, port: 53, protocol: Protocol::Udp };
        let admit = |ip: u32| {
            table.admit(&frontend, ip.to_be_bytes().into(), Some(ClientLimits::default()), 0)
        };
        let _open = admit(0);
        [1; 5].into_iter().chain(2..50_000).for_each(|ip| drop(admit(ip)));
        let all = table.stats(59_999);
        assert!(all.len() <= CAPACITY && all.iter().any(|it| it.attempts == 5));
        assert!(matches!(table.stats(60_000)[..], [ClientStats { open: 1, attempts: 0, .. }]));
    }
}
