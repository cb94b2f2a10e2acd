//! The agent's log. A thread of its own writes it, so that a reader that stalls or a full disk stops nothing else. Lines
//! that do not fit into the queue are lost and counted.

use std::{
    io::{self, IsTerminal, Write},
    sync::{
        Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use portolan_command::terminal::printable;
use portolan_config::{Config, LogFormat};
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};
use tracing_subscriber::EnvFilter;

/// Log directives that silence libraries. That for DNS logs every query at `info`, and warnings that any client can cause. The
/// others would bury the agent's debug lines. The `log` key can name their crates to show them.
const QUIET: &str = "hickory_server=error,hickory_net=error,hickory_resolver=error,hickory_proto=error,\
    foca=warn,aya=warn,aya_obj=warn";
/// The size of the queue, in bytes.
const ROOM: usize = 1 << 20;
/// The time for which an agent that ends waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static QUEUE: Mutex<Queue> = Mutex::new(Queue { waiting: Vec::new(), is_writing: false });
static CHANGED: Condvar = Condvar::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

struct Queue {
    waiting: Vec<u8>,
    is_writing: bool,
}

/// The end of the queue at which lines enter. Each write is one whole event.
struct Lines;

/// Returns the filter that the configuration asks for, or what is wrong with it.
pub(crate) fn filter(config: &Config) -> Result<EnvFilter, String> {
    EnvFilter::try_new(format!("{QUIET},{}", config.log))
        .map_err(|error| format!("log: {error}; use a level such as info"))
}

/// Starts to log to standard error.
pub(crate) fn start(filter: EnvFilter, format: LogFormat) -> Result<(), String> {
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Lines)
        .log_internal_errors(false);
    let started = match format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    };
    started.map_err(|error| format!("logging: {error}"))?;
    let thread = std::thread::Builder::new().name("log".to_owned()).spawn(write_for_ever);
    thread.map(drop).map_err(|error| format!("logging: cannot start a thread: {error}"))
}

/// Waits until all lines are written, unless the reader stalls. Returns true if they are.
pub(crate) fn flush() -> bool {
    let is_busy = |queue: &mut Queue| queue.is_writing || !queue.waiting.is_empty();
    CHANGED
        .wait_timeout_while(lock(), FLUSH_TIMEOUT, is_busy)
        .is_ok_and(|(_queue, wait)| !wait.timed_out())
}

/// Returns the number of lines that were lost.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let safe = printable(&String::from_utf8_lossy(line));
        let mut queue = lock();
        if queue.waiting.len() + safe.len() <= ROOM {
            queue.waiting.extend_from_slice(safe.as_bytes());
            CHANGED.notify_all();
        } else {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_for_ever() {
    let mut reported = 0;
    loop {
        let text = {
            let mut queue = lock();
            queue.is_writing = false;
            CHANGED.notify_all();
            let mut queue = CHANGED
                .wait_while(queue, |queue| queue.waiting.is_empty())
                .unwrap_or_else(PoisonError::into_inner);
            queue.is_writing = true;
            std::mem::take(&mut queue.waiting)
        };
        let failed =
            text.split_inclusive(|byte| *byte == b'\n').filter(|line| write(line).is_err()).count();
        let dropped = DROPPED.fetch_add(failed as u64, Ordering::Relaxed);
        if failed == 0 && dropped > reported {
            tracing::warn!(
                lines = dropped - reported,
                "some log lines were dropped because they could not be written"
            );
            reported = dropped;
        }
    }
}

/// Writes without the lock of `std`, which a stalled reader would keep from all other threads.
fn write(mut line: &[u8]) -> Result<(), Errno> {
    let stderr = io::stderr();
    while !line.is_empty() {
        match rustix::io::write(&stderr, line) {
            Ok(count) => line = line.get(count.max(1)..).unwrap_or_default(),
            Err(Errno::AGAIN) => drop(poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None)),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn lock() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}
