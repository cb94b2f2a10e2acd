//! Runs the operator's command that leads an address to this node, with a time limit and retries.

use std::{
    ffi::CString,
    io,
    net::IpAddr,
    path::Path,
    process::Stdio,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use portolan_config::{Config, swarm_service::NODE_ROOT};
use rustix::process::{
    Pid, Signal, chdir, chroot, kill_process_group, set_parent_process_death_signal,
};
use tokio::{io::AsyncReadExt, process::Command, task::JoinSet, time::timeout};

use crate::election::CommandState;

/// The time after which a run has failed.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait after the first failure. It doubles up to the second value.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The number of failures after which another node may try, and the time for which this one then stands back.
const FAILURES: u32 = 3;
const BACKOFF_PERIOD: Duration = Duration::from_mins(5);
/// The bytes of the command's error output that are kept. The problem shows the last line of them.
const KEPT: u64 = 4096;

/// The runs of the command for one address.
#[derive(Debug, Default)]
pub(super) struct Runs {
    running: JoinSet<Result<(), String>>,
    due: Option<Instant>,
    has_succeeded: bool,
    /// The failures in a row, and the reason for the last one.
    failures: u32,
    problem: Option<String>,
    failing_since: Option<Instant>,
}

impl Runs {
    /// Continues after an earlier agent whose command has succeeded.
    pub(super) fn succeeded() -> Self {
        Self { has_succeeded: true, ..Self::default() }
    }

    /// Asks for a run. After a failure the retry is soon enough.
    pub(super) fn request(&mut self, now: Instant) {
        self.due.get_or_insert(now);
    }

    /// Ends a run, because the node has given the address up.
    pub(super) fn cancel(&mut self, now: Instant) {
        let failing_since = self.failing_since.filter(|since| now - *since < BACKOFF_PERIOD);
        let problem = self.problem.take().filter(|_| failing_since.is_some());
        *self = Self { problem, failing_since, ..Self::default() };
    }

    /// Takes the result of a run, and starts the next one if it is due.
    pub(super) fn advance(&mut self, config: &Arc<Config>, ip: IpAddr, now: Instant) {
        if let Some(Some(result)) = self.running.join_next().now_or_never() {
            let result = result.unwrap_or_else(|error| Err(error.to_string()));
            self.problem = result.err().map(|error| format!("address_command failed: {error}"));
            if let Some(problem) = &self.problem {
                tracing::warn!(address = %ip, "{problem}; trying again");
                self.due = Some(
                    now + MAX_RETRY_DELAY.min(FIRST_RETRY_DELAY * 2_u32.pow(self.failures.min(8))),
                );
                self.failures += 1;
                if self.failures >= FAILURES && !self.has_succeeded {
                    self.failing_since = Some(now);
                }
            } else {
                (self.has_succeeded, self.failures, self.failing_since) = (true, 0, None);
            }
        }
        if self.running.is_empty()
            && self.due.take_if(|due| *due <= now).is_some()
            && let Some(program) = config.address_command.clone()
        {
            let node = config.name.clone();
            self.running.spawn(async move {
                let result = timeout(RUN_TIMEOUT, run(&program, ip, &node)).await;
                let result = result
                    .map_err(|_| format!("it did not finish within {} s", RUN_TIMEOUT.as_secs()))?;
                result.map_err(|error| error.to_string())
            });
        }
    }

    /// Returns true while a run is going on or planned.
    pub(super) fn is_busy(&self) -> bool {
        !self.running.is_empty() || self.due.is_some()
    }

    pub(super) const fn state(&self) -> CommandState {
        match (self.has_succeeded, self.failing_since) {
            (true, _) => CommandState::Succeeded,
            (false, Some(_)) => CommandState::Failing,
            (false, None) => CommandState::Pending,
        }
    }

    /// Returns why the last run has failed.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.clone()
    }
}

/// Kills a command with its children, unless it has ended.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // The group may be empty by now.
        let _ = self.0.map(|leader| kill_process_group(leader, Signal::KILL));
    }
}

async fn run(program: &Path, ip: IpAddr, node: &str) -> io::Result<()> {
    let mut command = Command::new(program);
    command.arg(ip.to_string()).arg(node).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let root = Path::new(NODE_ROOT).is_dir().then(|| CString::new(NODE_ROOT)).transpose()?;
    let prepare = move || {
        // If it outlived a killed agent, it could take the address from the next holder. Its own children are left to
        // systemd or the container's runtime, which kill the agent's whole cgroup.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if let Some(root) = &root {
            chroot(&**root)?;
            chdir(c"/")?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls, and allocates nothing.
    #[expect(unsafe_code, reason = "the standard library has no stable way to prepare a child")]
    unsafe {
        command.pre_exec(prepare);
    }

    let cannot = |error| io::Error::other(format!("cannot run {}: {error}", program.display()));
    let mut child = command.spawn().map_err(cannot)?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    let mut said = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        (&mut stderr).take(KEPT).read_to_end(&mut said).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
    }
    let status = child.wait().await?;
    group.0 = None;
    if status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&said);
    Err(io::Error::other(match said.lines().rfind(|line| !line.trim().is_empty()) {
        Some(line) => format!("{line} ({status})"),
        None => status.to_string(),
    }))
}
