//! The threads and the clock of the agent's process.

use std::{
    ffi::CStr,
    thread::{self, JoinHandle},
    time::{SystemTime, UNIX_EPOCH},
};

/// Starts a thread with a name, which `top -H` and debuggers show.
pub fn spawn<T: Send + 'static>(
    name: &'static CStr,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    thread::spawn(move || {
        // Without its name, the thread works as well.
        let _ = rustix::thread::set_name(name);
        work()
    })
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the machine's monotonic clock in milliseconds. Nobody can set it, and the eBPF programs read it too.
pub fn monotonic_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    (now.tv_sec * 1000 + now.tv_nsec / 1_000_000).cast_unsigned()
}
