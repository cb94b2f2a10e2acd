//! A timer of the kernel (`timerfd_create(2)`). Tokio's own timers wake the thread twice if they last longer than 64 ms,
//! and these wakeups were a large part of an idle agent's work.

use std::{io, os::fd::OwnedFd};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    time::Instant,
};

pub(super) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    pub(super) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the descriptor is closed when the alarm is dropped, and not before.
        #[expect(unsafe_code, reason = "tokio cannot check who owns a descriptor")]
        let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE) }?;
        Ok(Self(timer))
    }

    /// Waits until a time, or for ever. The future may be dropped at any point.
    pub(super) async fn until(&self, at: Option<Instant>) -> io::Result<()> {
        let Some(at) = at else { return std::future::pending().await };
        // Other tasks get their turn even if the time has always passed already.
        tokio::task::consume_budget().await;
        // The timer may still be ready from a call that was dropped.
        while let Some(left) =
            at.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())
        {
            let it_value = left.try_into().map_err(io::Error::other)?;
            let once = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
            self.0.readable().await?.clear_ready();
        }
        Ok(())
    }
}
