//! Measures the fast path with 10,000 services of 10 tasks each: the time to fill the maps and to change one task, or with the
//! argument `packets` that of a packet. Prints a table of `bench/README.md`. `make bench ARGS='changes packets'` runs it.

#![allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a benchmark that fails may panic, and prints what it measured"
)]

#[path = "../../tests/fast_path/cluster.rs"]
mod cluster;
mod maps;
mod packets;
mod world;

use std::time::Duration;

use anyhow::Result;
use rustix::time::{ClockId, clock_gettime};

fn main() -> Result<()> {
    // Cargo passes its own flags to every benchmark.
    if std::env::args().any(|it| it == "packets") {
        return packets::measure();
    }
    println!("<!-- bench:changes -->\n| CPU time | median | longest |\n|---|---|---|");
    maps::measure()?;
    println!("<!-- /bench -->");
    Ok(())
}

/// The durations of an action in processor time of this thread, which other work on the machine does not lengthen.
#[derive(Default)]
struct Times(Vec<Duration>);

impl Times {
    fn of<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let used = processor();
        let result = work();
        self.0.push(processor().saturating_sub(used));
        result
    }

    /// Prints the median and the maximum.
    fn row(mut self, what: &str) {
        self.0.sort_unstable();
        let ms = |index: usize| self.0[index].as_secs_f64() * 1e3;
        println!("| {what} | {:.1} ms | {:.1} ms |", ms(self.0.len() / 2), ms(self.0.len() - 1));
    }
}

fn processor() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec as u32)
}
