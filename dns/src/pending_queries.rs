//! The queries of containers that have just started. Such a container asks before the engine has reported it, so its queries
//! wait until the agent has caught up with the engine.

use std::{
    collections::HashMap,
    hash::Hash,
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
/// How long a wait that did not help is not repeated, and how many such waits of each kind are remembered.
const MISSING_TTL: Duration = Duration::from_secs(10);
const MAX_MISSING: usize = 1024;
/// How long failed lookups do not wait after a round has timed out, unless another round succeeds.
const TIMEOUT_TTL: Duration = Duration::from_secs(60);

/// The waiting queries. Each has a number.
#[derive(Debug)]
pub(crate) struct Held {
    asked: watch::Sender<u64>,
    released: watch::Sender<Round>,
    places: Arc<Shares<IpAddr>>,
    /// When each task's name was still missing after a wait.
    missing_names: Missing<(IpAddr, Name)>,
    /// When each container was still no task after a wait.
    missing_tasks: Missing<IpAddr>,
}

type Missing<K> = Mutex<HashMap<K, Instant>>;

/// An attempt of the agent to catch up with the engine.
#[derive(Debug, Default)]
struct Round {
    /// The number of the last query that it released.
    last: u64,
    timed_out: Option<Instant>,
}

/// The means to release waiting queries. Queries wait only while it exists.
#[derive(Debug)]
pub struct PendingQueries {
    asked: watch::Receiver<u64>,
    released: watch::Sender<Round>,
}

impl Held {
    pub(crate) fn new() -> Self {
        let (asked, released, missing_names, missing_tasks) = Default::default();
        Self { asked, released, places: Shares::new(MAX_HELD, 1), missing_names, missing_tasks }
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

    /// Like [`Self::wait`], after a known task's lookup has failed.
    pub(crate) async fn wait_for_name(
        &self,
        client: IpAddr,
        name: &Name,
        asked: Instant,
        is_known: impl Fn() -> bool,
    ) {
        let key = (client, name.clone());
        self.wait_after_failure(&self.missing_names, key, client, asked, is_known).await;
    }

    /// Like [`Self::wait`], after the lookup of a container that is no known task has failed.
    pub(crate) async fn wait_for_task(
        &self,
        client: IpAddr,
        asked: Instant,
        is_task: impl Fn() -> bool,
    ) {
        self.wait_after_failure(&self.missing_tasks, client, client, asked, is_task).await;
    }

    /// Most failed lookups have nothing to do with new containers. So they wait only now and then, and not for an engine
    /// that hangs.
    async fn wait_after_failure<K: Hash + Eq>(
        &self,
        missing: &Missing<K>,
        key: K,
        client: IpAddr,
        asked: Instant,
        has_helped: impl Fn() -> bool,
    ) {
        let missing = || missing.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = |since: &Instant| since.elapsed() < MISSING_TTL;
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

        let timed_out = self.released.borrow().timed_out;
        if timed_out.is_some_and(|since| since.elapsed() < TIMEOUT_TTL) {
            // This finds out whether the engine is back.
            self.request_round();
        } else {
            self.wait(client, asked).await;
        }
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
    /// Waits for a query. Then runs `catch_up` for as long as queries may wait, and releases those that came before it began.
    pub async fn release_after(&mut self, catch_up: impl Future<Output = ()>) {
        if self.asked.changed().await.is_err() {
            return std::future::pending().await;
        }
        let last = *self.asked.borrow_and_update();
        let timed_out = timeout(HOLD, catch_up).await.is_err().then(Instant::now);
        self.released.send_replace(Round { last, timed_out });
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

    #[tokio::test]
    async fn a_task_does_not_wait_again_for_a_missing_name() {
        let held = Held::new();
        let mut pending_queries = held.pending_queries();
        let [db, cache] = ["db.", "cache."].map(|name| name.parse::<Name>().unwrap());
        let wait = |name| held.wait_for_name(CLIENT, name, Instant::now(), || false);
        tokio::join!(wait(&db), pending_queries.release_after(async {}));

        assert!(wait(&db).now_or_never().is_some());
        assert!(wait(&cache).now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_container_waits_again_only_if_its_address_had_become_a_tasks() {
        for is_task in [false, true] {
            let held = Held::new();
            let mut pending_queries = held.pending_queries();
            let wait = || held.wait_for_task(CLIENT, Instant::now(), || is_task);
            tokio::join!(wait(), pending_queries.release_after(async {}));

            assert_eq!(wait().now_or_never().is_none(), is_task);
        }
    }

    #[tokio::test]
    async fn failed_lookups_do_not_wait_while_the_engine_hangs() {
        let held = Held::new();
        let mut pending_queries = held.pending_queries();
        let wait = |host| held.wait_for_task([172, 17, 0, host].into(), Instant::now(), || false);
        tokio::join!(wait(2), pending_queries.release_after(std::future::pending()));
        assert!(wait(3).now_or_never().is_some());

        let asked_again = pending_queries.release_after(async {}).now_or_never();
        assert!(asked_again.is_some());
        assert!(wait(4).now_or_never().is_none());
    }

    #[tokio::test]
    async fn all_waits_of_a_query_share_one_deadline() {
        let held = Held::new();
        let _silent = held.pending_queries();
        let (asked, name) = (Instant::now() - HOLD, "db.".parse::<Name>().unwrap());
        let waits = async {
            held.wait(CLIENT, asked).await;
            held.wait_for_start(CLIENT, asked, || false).await;
            held.wait_for_name(CLIENT, &name, asked, || false).await;
            held.wait_for_task(CLIENT, asked, || false).await;
        };
        timeout(HOLD - Duration::from_millis(100), waits).await.unwrap();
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
