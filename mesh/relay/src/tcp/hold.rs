//! Keeps an accepted client waiting while no task accepts its connection.

use std::{net::IpAddr, pin::pin, sync::atomic::Ordering, time::Duration};

use futures_util::future::OptionFuture;
use portolan_plane::Hold;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    connect::{Connected, to_backend},
    stream::Stream,
};
use crate::{
    engine::Engine,
    flows::Flows,
    served::{FrontendCounters, Refusal, Served, lock},
};

/// The time for which a refusal may only be ahead of the news of its task's end. At a virtual address the client chooses the
/// port, so most refusals there are meant.
const PUBLISHED_NEWS_TIMEOUT: Duration = Duration::from_secs(3);
const VIP_NEWS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a held client is tried again at the end of the hold. The new task may be slow to answer, and one failed
/// attempt would reset all held clients at once.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two attempts for one client.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two held clients at the end of a hold. All at once would overflow the task's backlog.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// A client that counts as waiting until this is dropped.
struct Waiting<'a> {
    counters: &'a FrontendCounters,
    flows: &'a Flows,
    key: u64,
    /// Cancelled if the node's firewall has begun to drop the client.
    cut_off: CancellationToken,
}

/// Connects to a backend, and waits for one as long as the frontend's [`Hold`] says.
pub(super) async fn until_connected(
    engine: &Engine,
    served: &Served,
    (client, peer): (&Stream, IpAddr),
    port: u16,
) -> Result<Connected, Refusal> {
    let news_timeout =
        if served.frontend.is_published() { PUBLISHED_NEWS_TIMEOUT } else { VIP_NEWS_TIMEOUT };
    let mut waiting = None;
    let (mut turn, mut first_release) = (None, None);
    let mut retries_end = Instant::now() + news_timeout;
    loop {
        // This comes before the route is read, so that no update is missed.
        let mut updated = pin!(served.updated.notified());
        let hold = served.route().spec.policy.hold_at(port);
        let mut pause = left(hold);
        if waiting.is_some() && hold == Hold::Armed {
            let turn = *turn.get_or_insert_with(|| next_turn(served));
            pause = turn.duration_since(Instant::now());
            // Only the first release counts, so that a task that keeps crashing does not renew the time.
            retries_end = *first_release.get_or_insert(turn) + RELEASE_TIMEOUT;
        }
        if pause.is_zero() {
            let may_retry = hold == Hold::Armed && Instant::now() < retries_end;
            match to_backend(engine, served, peer, port, || client.local_addr().ok(), may_retry)
                .await
            {
                Err(Refusal::NotAllowed) if served.frontend.is_published() => {
                    return Err(Refusal::NotAllowed);
                }
                Err(_)
                    if may_retry || !left(served.route().spec.policy.hold_at(port)).is_zero() => {}
                result => return result,
            }
            (pause, turn) = (RETRY_INTERVAL, None);
        } else {
            waiting.get_or_insert_with(|| Waiting::new(&engine.flows, served, peer));
        }
        let cut_off = waiting.as_ref().map(|held| held.cut_off.cancelled());
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(cut_off) => return Err(Refusal::NotAllowed),
            () = client.broken() => return Err(Refusal::NoBackend),
            _ = timeout(pause, &mut updated) => {}
        }
    }
}

/// Returns the time at which a held client may go to the new task.
fn next_turn(served: &Served) -> Instant {
    let mut last = lock(&served.last_release);
    *last = Instant::now().max(*last + RELEASE_INTERVAL);
    *last
}

fn left(hold: Hold) -> Duration {
    let Hold::Until(_) = hold else { return Duration::ZERO };
    let now = clock_gettime(ClockId::Monotonic);
    let now_ms = (now.tv_sec * 1000 + now.tv_nsec / 1_000_000).cast_unsigned();
    Duration::from_millis(hold.left_ms(now_ms))
}

impl<'a> Waiting<'a> {
    fn new(flows: &'a Flows, served: &'a Served, client: IpAddr) -> Self {
        let cut_off = CancellationToken::new();
        let key = flows.hold(served, client, cut_off.clone());
        let counters = &served.counters;
        counters.held.fetch_add(1, Ordering::Relaxed);
        counters.waiting.fetch_add(1, Ordering::Relaxed);
        Self { counters, flows, key, cut_off }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.flows.release(self.key);
        self.counters.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
