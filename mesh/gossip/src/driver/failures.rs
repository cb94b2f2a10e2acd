//! Keeps the [`crate::Failures`] up to date.

use std::{net::SocketAddr, time::SystemTime};

use super::{Driver, StreamError};
use crate::failure::{Failure, FailureKind};

impl Driver {
    /// Notes the failure of a stream that this node has opened. If the list is full, its oldest entry goes.
    pub(super) fn note_failure(&self, to: SocketAddr, error: &StreamError) {
        let failure = Failure { kind: FailureKind::of(error), at: SystemTime::now() };
        self.failures.send_modify(|failures| {
            failures.insert(to, failure);
            if failures.len() > self.max_heard
                && let Some((&oldest, _)) = failures.iter().min_by_key(|(_, failure)| failure.at)
            {
                failures.remove(&oldest);
            }
        });
    }

    /// Forgets the failure at an address that has answered a stream.
    pub(super) fn forget_failure(&self, at: SocketAddr) {
        self.failures.send_if_modified(|failures| failures.remove(&at).is_some());
    }

    /// Forgets a refusal by an address from which an authentic datagram has come.
    pub(super) fn forget_refusal(&self, from: SocketAddr) {
        if self.failures.borrow().get(&from).is_some_and(|failure| failure.kind.is_refusal()) {
            self.forget_failure(from);
        }
    }
}
