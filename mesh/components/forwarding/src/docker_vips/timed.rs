//! Gives a blocking request to the kernel a time limit.

use std::{
    io,
    sync::mpsc::{self, Receiver, RecvTimeoutError, TryRecvError},
    thread,
    time::Duration,
};

/// Runs one request at a time, on a thread of its own.
pub(super) struct TimedReader<T> {
    /// The answer of a request that has missed its limit. No other one starts until that has ended.
    late: Option<Receiver<T>>,
}

impl<T: Send + 'static> TimedReader<T> {
    pub(super) const fn new() -> Self {
        Self { late: None }
    }

    /// Returns the answer of a request. Fails at once while an earlier request hangs.
    pub(super) fn read(
        &mut self,
        limit: Duration,
        request: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let hung = || io::Error::new(io::ErrorKind::TimedOut, "the kernel is not responding");
        if self
            .late
            .as_ref()
            .is_some_and(|late| matches!(late.try_recv(), Err(TryRecvError::Empty)))
        {
            return Err(hung());
        }
        self.late = None;
        let (sender, answer) = mpsc::sync_channel(1);
        thread::Builder::new().spawn(move || drop(sender.send(request())))?;
        answer.recv_timeout(limit).map_err(|error| match error {
            RecvTimeoutError::Timeout => {
                self.late = Some(answer);
                hung()
            }
            RecvTimeoutError::Disconnected => io::Error::other("the reader thread panicked"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_request_is_an_error_until_it_ends_and_its_answer_is_dropped() {
        let mut reader = TimedReader::new();
        let (release, released) = mpsc::channel();
        assert!(reader.read(Duration::ZERO, move || released.recv().unwrap()).is_err());
        assert!(reader.read(Duration::MAX, || "new").is_err());
        release.send("stale").unwrap();
        let mut answers =
            (0..100_000_000).filter_map(|_| reader.read(Duration::MAX, || "new").ok());
        assert_eq!(answers.next(), Some("new"));
    }
}
