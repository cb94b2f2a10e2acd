//! Lets tasks wait for changes of the node's links and addresses.

use std::io;

use portolan_overlay::Changes;
use tokio::io::{Interest, unix::AsyncFd};

/// The kernel's notifications about links and addresses.
pub struct LinkChanges(AsyncFd<Changes>);

impl LinkChanges {
    /// Subscribes to the notifications.
    pub fn listen() -> io::Result<Self> {
        // SAFETY: the socket is closed when this is dropped, and not before.
        #[expect(unsafe_code, reason = "tokio cannot check who owns a descriptor")]
        let socket =
            unsafe { AsyncFd::register_with_interest(Changes::listen()?, Interest::READABLE) }?;
        Ok(Self(socket))
    }

    /// Waits for a change since the last call. Cancelling it loses no change.
    pub async fn next(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            let has_changed = ready.get_inner().clear();
            ready.clear_ready();
            if has_changed {
                return Ok(());
            }
        }
    }
}
