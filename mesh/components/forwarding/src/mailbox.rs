//! The bounded input of a thread that programs the kernel. The thread may hang for a while, for example in `nft`.
//!
//! A later desired state replaces an earlier one. Requests get an answer, and their senders wait for
//! room.

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc as wakes},
    time::Duration,
};

use tokio::sync::{mpsc, oneshot};

/// The number of requests that can wait for the thread.
const REQUESTS: usize = 64;

/// The end of the senders.
#[derive(Debug)]
pub(super) struct Mailbox<Desired, Request> {
    desired: Arc<Mutex<Desired>>,
    requests: mpsc::Sender<Request>,
    wake: wakes::SyncSender<()>,
}

/// The end of the thread.
pub(super) struct Inbox<Desired, Request> {
    desired: Arc<Mutex<Desired>>,
    requests: mpsc::Receiver<Request>,
    woken: wakes::Receiver<()>,
}

/// Creates both ends.
pub(super) fn mailbox<W: Default, R>() -> (Arc<Mailbox<W, R>>, Inbox<W, R>) {
    let (desired, (requests, received), (wake, woken)) =
        (Arc::default(), mpsc::channel(REQUESTS), wakes::sync_channel(1));
    let mailbox = Mailbox { desired: Arc::clone(&desired), requests, wake };
    (Arc::new(mailbox), Inbox { desired, requests: received, woken })
}

impl<W, R> Mailbox<W, R> {
    /// Changes the desired state.
    pub(super) fn update(&self, change: impl FnOnce(&mut W)) {
        change(&mut self.desired.lock().unwrap_or_else(PoisonError::into_inner));
        self.wake();
    }

    /// Sends a request and waits for its answer. Returns `None` if the thread has ended.
    pub(super) async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> R) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(request(reply)).await.ok()?;
        self.wake();
        answer.await.ok()
    }

    fn wake(&self) {
        // The thread is about to wake up already, or has ended.
        let _ = self.wake.try_send(());
    }
}

impl<W: Default, R> Inbox<W, R> {
    /// Waits for input, at most for `time`. Returns false if no sender is left.
    pub(super) fn wait(&self, time: Duration) -> bool {
        self.woken.recv_timeout(time) != Err(wakes::RecvTimeoutError::Disconnected)
    }

    /// Takes the waiting requests, and the desired state that was set before them.
    pub(super) fn take(&mut self) -> (W, Vec<R>) {
        let requests =
            std::iter::from_fn(|| self.requests.try_recv().ok()).take(REQUESTS).collect();
        (std::mem::take(&mut self.desired.lock().unwrap_or_else(PoisonError::into_inner)), requests)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn input_for_a_thread_that_hangs_does_not_grow() {
        let (mailbox, mut inbox) = mailbox::<Option<usize>, oneshot::Sender<()>>();
        for number in 0..1000 {
            mailbox.update(|update| *update = Some(number));
            assert_eq!(mailbox.ask(|reply| reply).now_or_never(), None);
        }
        let (update, requests) = inbox.take();
        assert_eq!((update, requests.len()), (Some(999), REQUESTS));
        assert!(inbox.take().1.is_empty());
    }
}
