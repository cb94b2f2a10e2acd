//! An overloaded node: its agent and the agent's programs share one CPU with busy loops.

use std::fs;

use anyhow::Result;
use portolan_testbed::{Namespace, Process};
use rustix::{
    io::Errno,
    process::{Pid, getpriority_process, setpriority_pgrp},
    thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity},
};

const LOOPS: usize = 6;
/// A busy loop that also ends if the test is killed.
const LOOP: &str = r#"while [ -d "/proc/$PPID" ]; do :; done"#;
/// The loops and the starved agent are this much nicer than the test, so that the other nodes keep their CPU time.
const NICENESS: i32 = 10;

/// A starved agent with its busy loops, which end when this is dropped.
pub(crate) struct Starvation {
    agent: u32,
    loops: Vec<Process>,
}

impl Starvation {
    pub(crate) fn begin(machine: &Namespace, agent: u32) -> Result<Self> {
        let start = |_| machine.spawn(machine.command("sh").args(["-c", LOOP]));
        let loops: Vec<Process> = (0..LOOPS).map(start).collect::<Result<_>>()?;

        let mut one = CpuSet::new();
        one.set(sched_getcpu());
        let niceness = getpriority_process(None)? + NICENESS;
        for pid in loops.iter().map(Process::pid).chain([agent]) {
            schedule(pid, &one, niceness)?;
        }
        Ok(Self { agent, loops })
    }

    /// Gives the agent the CPUs and the priority of the test again.
    pub(crate) fn end(self) -> Result<()> {
        drop(self.loops);
        schedule(self.agent, &sched_getaffinity(None)?, getpriority_process(None)?)
    }
}

/// Sets the CPUs and the priority of all threads of a process, which leads its own group. New programs inherit both.
fn schedule(pid: u32, cpus: &CpuSet, niceness: i32) -> Result<()> {
    setpriority_pgrp(Pid::from_raw(pid.try_into()?), niceness)?;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let id: i32 = thread?.file_name().to_string_lossy().parse()?;
        match sched_setaffinity(Pid::from_raw(id), cpus) {
            // The thread has just ended.
            Err(Errno::SRCH) => {}
            result => result?,
        }
    }
    Ok(())
}
