//! Messages to systemd, if it started the agent.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::shared::Shared;

/// The time after which systemd gives up unless the agent says again that it waits.
const EXTENDED_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Tells systemd what the agent waits for, and asks for more time.
pub(crate) fn report_waiting(what: &str) {
    let extension = u32::try_from(EXTENDED_START_TIMEOUT.as_micros()).unwrap_or(u32::MAX);
    send(&[
        NotifyState::Status(what),
        NotifyState::ExtendTimeoutUsec(extension),
        NotifyState::Watchdog,
    ]);
}

/// Tells systemd when the agent is ready, and that it is alive while the runner sends heartbeats.
pub(super) async fn notify(
    shared: Shared,
    mut beat: watch::Receiver<()>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut watchdog_usec = 0;
    let watchdog = sd_notify::watchdog_enabled(false, &mut watchdog_usec);
    let mut look = tokio::time::interval(Duration::from_millis(100));
    let mut ready = false;
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = beat.changed(), if ready => {
                changed?;
                if watchdog {
                    send(&[NotifyState::Watchdog]);
                }
            }
            _ = look.tick(), if !ready => {
                if shared.starting().is_empty() {
                    ready = true;
                    tracing::info!("ready");
                    send(&[NotifyState::Ready, NotifyState::Status("")]);
                }
            }
        }
    }
}

/// Sends a state to systemd if systemd started the agent.
pub(super) fn send(state: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(false, state) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}
