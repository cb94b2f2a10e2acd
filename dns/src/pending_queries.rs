//! The queries of containers that have just started. Such a container asks before the engine has reported it, so its queries
//! wait until the agent has caught up with the engine.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_server::proto::rr::Name;
use portolan_model::shares::Shares;
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};

/// The longest that a query waits in all. Docker's resolver gives up after 4 s.
const HOLD: Duration = Duration::from_secs(3);
/// The maximum number of waiting queries. One client can have half of them.
const MAX_HELD: usize = 256;
/// How long a wait that did not help is not repeated, and how many such waits are remembered.
const MISSING_TTL: Duration = Duration::from_secs(10);
const MAX_MISSING: usize = 1024;
/// How often a round that times out is repeated without a new query.
const MAX_RETRIES: u8 = 20;

/// The waiting queries. Each has a number.
#[derive(Debug)]
pub(crate) struct Held {
    asked: watch::Sender<u64>,
    released: watch::Sender<Round>,
    places: Arc<Shares<IpAddr>>,
    /// When each client last waited for a name in vain.
    missing: Mutex<HashMap<(IpAddr, Name), Instant>>,
}

/// An attempt of the agent to catch up with the engine.
#[derive(Debug, Clone, Copy, Default)]
struct Round {
    /// The number of the last query that it released.
    last: u64,
    /// The number of rounds that may still follow without a new query. It is 0 unless this one timed out.
    retries: u8,
}

/// The means to release waiting queries. Queries wait only while it exists.
#[derive(Debug)]
pub struct PendingQueries {
    asked: watch::Receiver<u64>,
    released: watch::Sender<Round>,
}

impl Held {
    pub(crate) fn new() -> Self {
        let (asked, released) = Default::default();
        Self { asked, released, places: Shares::new(MAX_HELD, 1), missing: Mutex::default() }
    }

    pub(crate) fn pending_queries(&self) -> PendingQueries {
        PendingQueries { asked: self.asked.subscribe(), released: self.released.clone() }
    }

    /// Waits until the agent knows every container that ran at the time of the call, or the time of a query from `asked`
    /// is over. Returns false if the query could not wait, or its time is over.
    pub(crate) async fn wait(&self, client: IpAddr, asked: Instant) -> bool {
        let Some(_place) = self.places.take(client).filter(|_| !self.asked.is_closed()) else {
            return false;
        };
        let number = self.request_round();
        let mut released = self.released.subscribe();
        timeout_at(asked + HOLD, released.wait_for(|round| round.last >= number)).await.is_ok()
    }

    /// Like [`Self::wait`], but goes on until `is_known`, for a container that has not started yet.
    pub(crate) async fn wait_for_start(
        &self,
        client: IpAddr,
        asked: Instant,
        is_known: impl Fn() -> bool,
    ) {
        while !is_known() && self.wait(client, asked).await {}
        // A name may appear in the middle of a round, before its address is served.
        self.wait(client, asked).await;
    }

    /// Like [`Self::wait`], after a lookup has failed. Most of those have nothing to do with new containers. So a client waits
    /// for the same name only now and then, and not for an engine that hangs.
    pub(crate) async fn wait_for_name(
        &self,
        client: IpAddr,
        name: Name,
        asked: Instant,
        has_helped: impl Fn() -> bool,
    ) {
        if self.released.borrow().retries > 0 {
            // This keeps the rounds going until the engine is back.
            self.request_round();
            return;
        }

        let missing = || self.missing.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = |since: &Instant| since.elapsed() < MISSING_TTL;
        let key = (client, name);
        {
            let mut missing = missing();
            if missing.get(&key).is_some_and(is_recent) {
                return;
            }
            missing.retain(|_, since| is_recent(since));
            if missing.len() >= MAX_MISSING {
                return;
            }
        }

        self.wait(client, asked).await;
        if !has_helped() {
            missing().insert(key, Instant::now());
        }
    }

    /// Returns the number of a new query.
    fn request_round(&self) -> u64 {
        let mut number = 0;
        self.asked.send_modify(|last| {
            *last += 1;
            number = *last;
        });
        number
    }
}

impl PendingQueries {
    /// Waits for a query, unless the last round timed out. Then runs `catch_up` for as long as queries may wait, and releases
    /// those that came before it began.
    pub async fn release_after(&mut self, catch_up: impl Future<Output = ()>) {
        let before = *self.released.borrow();
        if before.retries == 0 && self.asked.changed().await.is_err() {
            return std::future::pending().await;
        }
        let last = *self.asked.borrow_and_update();
        let retries = match timeout(HOLD, catch_up).await {
            Ok(()) => 0,
            Err(_) if last > before.last => MAX_RETRIES,
            Err(_) => before.retries.saturating_sub(1),
        };
        self.released.send_replace(Round { last, retries });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));

    #[tokio::test]
    async fn a_query_waits_for_a_round_that_began_after_it() {
        let held = Held::new();
        assert!(
            held.wait(CLIENT, Instant::now()).now_or_never().is_some(),
            "nobody would release it"
        );
        let mut pending_queries = held.pending_queries();
        let (mut early, mut late) = (
            Box::pin(held.wait(CLIENT, Instant::now())),
            Box::pin(held.wait(CLIENT, Instant::now())),
        );
        let (end, ended) = oneshot::channel::<()>();
        let mut round = Box::pin(pending_queries.release_after(ended.map(drop)));
        assert!((&mut early).now_or_never().is_none());
        assert!((&mut round).now_or_never().is_none());
        assert!((&mut late).now_or_never().is_none());
        drop(end);
        round.await;
        assert!(early.now_or_never().is_some() && (&mut late).now_or_never().is_none());
        pending_queries.release_after(async {}).await;
        assert!(late.now_or_never().is_some());
    }

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn a_client_does_not_wait_again_for_a_name_unless_that_helped() {
        for has_helped in [false, true] {
            let held = Held::new();
            let mut pending_queries = held.pending_queries();
            let wait = |text| held.wait_for_name(CLIENT, name(text), Instant::now(), || has_helped);
            tokio::join!(wait("db."), pending_queries.release_after(async {}));

            assert_eq!(wait("db.").now_or_never().is_none(), has_helped);
            assert!(wait("cache.").now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn failed_lookups_do_not_wait_while_the_engine_hangs() {
        let held = Held::new();
        let mut pending_queries = held.pending_queries();
        let wait = |text| held.wait_for_name(CLIENT, name(text), Instant::now(), || false);
        tokio::join!(wait("a."), pending_queries.release_after(std::future::pending()));

        assert!(wait("b.").now_or_never().is_some());
    }

    #[tokio::test]
    async fn failed_lookups_wait_again_once_the_engine_is_back() {
        let held = Held::new();
        let mut pending_queries = held.pending_queries();
        let wait = |text| held.wait_for_name(CLIENT, name(text), Instant::now(), || false);
        tokio::join!(wait("a."), pending_queries.release_after(std::future::pending()));

        assert!(pending_queries.release_after(async {}).now_or_never().is_some());
        assert!(pending_queries.release_after(async {}).now_or_never().is_none());
        assert!(wait("b.").now_or_never().is_none());
    }

    #[tokio::test]
    async fn all_waits_of_a_query_share_one_deadline() {
        let held = Held::new();
        let _silent = held.pending_queries();
        let asked = Instant::now() - HOLD;
        let waits = async {
            held.wait(CLIENT, asked).await;
            held.wait_for_start(CLIENT, asked, || false).await;
            held.wait_for_name(CLIENT, name("db."), asked, || false).await;
        };
        timeout(HOLD.saturating_sub(Duration::from_millis(100)), waits).await.unwrap();
    }

    #[tokio::test]
    async fn a_silent_engine_holds_few_queries_and_none_for_ever() {
        let held = Held::new();
        let _silent = held.pending_queries();
        let mut waits: Vec<_> = (0..MAX_HELD)
            .map(|_| Box::pin(tokio::task::unconstrained(held.wait(CLIENT, Instant::now()))))
            .collect();
        waits.retain_mut(|wait| wait.now_or_never().is_none());
        assert_eq!(waits.len(), MAX_HELD / 2);
        timeout(10 * HOLD, waits.remove(0)).await.unwrap();
    }
}
