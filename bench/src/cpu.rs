//! The CPU time of agents.

use std::{fs, thread, time::Duration};

use anyhow::Result;
use nix::{time::clock_getcpuclockid, unistd::Pid};

/// The unit of CPU times in `/proc`, on all supported architectures.
const TICK: Duration = Duration::from_millis(10);

/// Returns the time that a process has used. The ticks in `/proc` are too coarse for an idle agent.
pub(crate) fn of(pid: u32) -> Result<Duration> {
    Ok(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?.into())
}

/// Like [`of`], with the programs that the process has run.
pub(crate) fn with_children(pid: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // Their user and system times are the fields 16 and 17 (`proc_pid_stat(5)`).
    let ticks = stat.split(' ').skip(15).take(2).map(str::parse::<u32>).sum::<Result<u32, _>>()?;
    Ok(of(pid)? + TICK * ticks)
}

#[expect(clippy::disallowed_methods, reason = "the time is what is measured over")]
pub(crate) fn rest(time: Duration) {
    thread::sleep(time);
}
