//! Follows the node's rules.

pub(crate) mod reading;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        mpsc::{self, TryRecvError},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{Reading, run::Limit};

/// The shortest pause after a check or a reading of the rules.
const PAUSE: Duration = Duration::from_millis(500);

/// The rules of one network namespace. Clones share them, so that all threads together list them once for each change.
#[derive(Debug, Clone, Default)]
pub struct Watch(Arc<Mutex<Option<Arc<Reading>>>>);

impl Watch {
    /// Returns the current rules without the elements of named sets, which can take minutes to list.
    pub(crate) fn chains(&self, limit: Limit) -> Arc<Reading> {
        // The lock is free while the programs run, so a thread with a long limit holds up no other.
        let last = self.shared().clone();
        if let Some(current) = last.clone().filter(|last| !last.is_outdated()) {
            return current;
        }
        let reading = Arc::new(Reading::of_chains(last.as_deref(), limit));
        *self.shared() = Some(Arc::clone(&reading));
        reading
    }

    /// Makes the next call of [`Self::chains`] list the rules, whatever their fingerprint is.
    pub(crate) fn forget(&self) {
        self.shared().take();
    }

    fn shared(&self) -> MutexGuard<'_, Option<Arc<Reading>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a reading with the elements of sets up to date, without blocking its caller.
#[derive(Debug)]
pub struct Reader {
    watch: Watch,
    reading: Arc<Reading>,
    paused_at: Instant,
    /// The next reading. A separate thread makes it, because it takes seconds if there are many rules.
    next: Option<mpsc::Receiver<Arc<Reading>>>,
}

impl Reader {
    /// Makes the first reading, and waits for it.
    pub fn start(watch: Watch) -> Self {
        let reading = watch.chains(Limit::Usual).completed(None, Limit::Usual);
        Self { watch, reading, paused_at: Instant::now(), next: None }
    }

    /// Returns the last reading.
    pub const fn reading(&self) -> &Arc<Reading> {
        &self.reading
    }

    /// Starts to read the rules if they have changed. Call this every second.
    pub fn check(&mut self) {
        if self.is_reading() || self.paused_at.elapsed() < PAUSE {
            return;
        }
        self.paused_at = Instant::now();
        if self.reading.is_outdated() {
            let (watch, before) = (self.watch.clone(), Arc::clone(&self.reading));
            let (done, next) = mpsc::channel();
            let read = move || {
                drop(done.send(watch.chains(Limit::Long).completed(Some(&before), Limit::Long)));
            };
            // Without a thread, the next check tries again.
            self.next =
                thread::Builder::new().name("firewall".into()).spawn(read).ok().map(|_| next);
        }
    }

    /// Returns true while the rules are being read. Call [`Self::finish`] soon then.
    pub const fn is_reading(&self) -> bool {
        self.next.is_some()
    }

    /// Takes the new rules if they have been read, and returns true then. Does not wait.
    pub fn finish(&mut self) -> bool {
        match self.next.as_ref().map(mpsc::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return false,
            Some(Ok(reading)) => self.reading = reading,
            // The next check tries again.
            Some(Err(TryRecvError::Disconnected)) => {}
        }
        (self.next, self.paused_at) = (None, Instant::now());
        true
    }
}
