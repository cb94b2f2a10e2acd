//! Clients that start requests at a steady rate, whatever became of the earlier ones.

use std::{
    iter,
    panic::resume_unwind,
    sync::{
        Mutex, PoisonError,
        mpsc::{RecvTimeoutError, channel},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_testbed::wait_until;

use crate::{netns::Netns, world::CHANGE_TIMEOUT};

const INTERVAL: Duration = Duration::from_millis(100);
/// The number of answers in a row by which a port counts as steady, before and after a change.
const STEADY_ANSWERS: usize = 20;

/// A request that is sent ten times a second.
pub(crate) trait Request: Sync + std::fmt::Debug {
    type Reply: Send;

    /// Sends the request once. Any error means that it was lost.
    fn send(&self) -> Result<Self::Reply>;

    /// Returns false if the request may stay unanswered.
    fn needs_reply(&self) -> bool {
        true
    }
}

/// The replies to one request, in the order of their arrival. `None` stands for a lost request.
pub(crate) type Replies<R> = Vec<Option<<R as Request>::Reply>>;

/// Sends all requests, from before a change until their replies are steady again. Returns the replies to each.
pub(crate) fn during<R: Request>(
    client: &Netns,
    requests: &[R],
    change: impl FnOnce() -> Result<()>,
) -> Result<Vec<Replies<R>>> {
    let log = Log { requests, replies: Mutex::new(requests.iter().map(|_| Vec::new()).collect()) };
    let rounds = iter::repeat(requests.iter().enumerate());
    let send = |(index, request): (usize, &R)| {
        let reply = request.send().ok();
        log.with(|replies| replies.get_mut(index).map(|ended| ended.push(reply)));
    };

    let before = send_during(client, rounds, send, || {
        log.wait_steady()?;
        let before = log.lengths();
        change()?;
        log.wait_steady()?;
        Ok(before)
    })?;

    let mut replies = log.replies.into_inner().unwrap_or_else(PoisonError::into_inner);
    for (ended, warm_up) in replies.iter_mut().zip(before) {
        ended.drain(..warm_up);
    }
    Ok(replies)
}

/// Starts a round of requests ten times a second while `work` runs. Returns once all requests have ended.
pub(crate) fn send_during<R: Send, T>(
    client: &Netns,
    rounds: impl Iterator<Item: IntoIterator<Item = R>> + Send,
    send: impl Fn(R) + Sync,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (stop, stopped) = channel::<()>();
    let send = &send;
    // Threads inherit the network namespace of the one that starts them.
    let send_rounds = move || {
        thread::scope(|scope| {
            for round in rounds {
                for request in round {
                    scope.spawn(move || send(request));
                }
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        });
        Ok(())
    };

    thread::scope(|scope| {
        let sender = scope.spawn(|| client.enter(send_rounds));
        let result = work();
        drop(stop);
        sender.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        result
    })
}

/// The requests that have ended so far.
struct Log<'a, R: Request> {
    requests: &'a [R],
    replies: Mutex<Vec<Replies<R>>>,
}

impl<R: Request> Log<'_, R> {
    fn with<T>(&self, work: impl FnOnce(&mut Vec<Replies<R>>) -> T) -> T {
        work(&mut self.replies.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lengths(&self) -> Vec<usize> {
        self.with(|replies| replies.iter().map(Vec::len).collect())
    }

    /// Waits until the latest requests of each kind, all ended after this call, were answered.
    fn wait_steady(&self) -> Result<()> {
        let earlier = self.lengths();
        wait_until(CHANGE_TIMEOUT, "all ports answer steadily", || {
            self.with(|replies| {
                for ((request, ended), earlier) in self.requests.iter().zip(replies).zip(&earlier) {
                    let latest = ended.iter().skip(*earlier).rev();
                    let answered = latest.take_while(|reply| reply.is_some()).count();
                    ensure!(answered >= STEADY_ANSWERS || !request.needs_reply(), "{request:?}");
                }
                Ok(Some(()))
            })
        })
    }
}
