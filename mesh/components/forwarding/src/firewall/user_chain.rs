//! Writes the [`UserChain`] in a thread of its own, so that a hanging `iptables` delays no ban and no lease.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use portolan_netfilter::{Error, Reading, UserChain};

use super::Port;

/// How long the caller waits for a write. A healthy one is then done, and the relay refuses no client of a new port.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the caller checks on a slower write.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The wait after a failure. Even a failed write may change the ruleset, which must not start the next one.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The chain, and the state of its last write.
#[derive(Default)]
pub(super) struct Writer {
    /// Empty during a write, whose thread owns the chain.
    chain: UserChain,
    running: Option<Receiver<(UserChain, Result<(), Error>)>>,
    /// The input of the last write.
    desired: Option<(BTreeSet<Port>, Arc<Reading>)>,
    /// The error of the last write that has ended, and the time of the next attempt.
    failure: Option<(Error, Instant)>,
}

impl Writer {
    /// Starts a write if one is due. Returns those of the ports whose packets pass the chain by now.
    pub(super) fn update(
        &mut self,
        ports: BTreeSet<Port>,
        reading: &Arc<Reading>,
    ) -> BTreeSet<Port> {
        self.wait(Duration::ZERO);
        let is_same = (self.desired.as_ref())
            .is_some_and(|(desired, known)| *desired == ports && Arc::ptr_eq(known, reading));
        let is_due = self.failure.as_ref().map_or(!is_same, |(_, retry)| *retry <= Instant::now());
        if is_due && self.running.is_none() {
            self.start(ports.clone(), Arc::clone(reading));
            self.wait(if self.failure.is_some() { Duration::ZERO } else { WRITE_TIMEOUT });
        }

        match (&self.failure, &self.running) {
            (Some(_), _) => BTreeSet::new(),
            (None, Some(_)) => &UserChain::ports_in(reading) & &ports,
            (None, None) => ports,
        }
    }

    /// Returns the time after which [`Self::update`] has more to do.
    pub(super) fn next_update(&self) -> Option<Duration> {
        if self.running.is_some() {
            return Some(POLL_INTERVAL);
        }
        self.failure.as_ref().map(|(_, retry)| retry.saturating_duration_since(Instant::now()))
    }

    pub(super) fn error(&self) -> Option<&Error> {
        self.failure.as_ref().map(|(error, _)| error)
    }

    /// Waits until the running write has ended, or for this time.
    pub(super) fn wait(&mut self, time: Duration) {
        let Some(running) = &self.running else { return };
        let (chain, result) = match running.recv_timeout(time) {
            Ok(outcome) => outcome,
            Err(RecvTimeoutError::Timeout) => return,
            Err(RecvTimeoutError::Disconnected) => {
                (UserChain::default(), Err(Error::Other("its thread crashed".to_owned())))
            }
        };
        self.chain = chain;
        self.running = None;
        self.failure = result.err().map(|error| (error, Instant::now() + RETRY_DELAY));
    }

    fn start(&mut self, ports: BTreeSet<Port>, reading: Arc<Reading>) {
        self.desired = Some((ports.clone(), Arc::clone(&reading)));
        let mut chain = std::mem::take(&mut self.chain);
        let (done, running) = mpsc::channel();
        base::spawn(c"user-chain", move || {
            let result = chain.install(&ports, &reading);
            // The agent may have ended.
            drop(done.send((chain, result)));
        });
        self.running = Some(running);
    }
}
