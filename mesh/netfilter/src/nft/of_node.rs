//! The node's `nft`, as an agent in a container finds it below a mount of the node's `/usr`.
//!
//! The container may not change its root directory. So the node's loader starts the program, with the node's libraries
//! (ld.so(8)). The node may install, upgrade or remove its `nft` at any time.

use std::{
    env::consts::ARCH,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use crate::run::{Limit, run_command};

/// The mount of `deploy/portolan-stack.yml`.
const USR: &str = "/host/root/usr";
/// A mount that the service of every release has.
const IN_CONTAINERS: &str = "/host/proc";
/// The oldest version that understands Portolan's rules.
const OLDEST: [u32; 3] = [0, 9, 8];
/// The time after which a program that has failed gets another chance.
const PAUSE: Duration = Duration::from_mins(1);

static TRIAL: Mutex<Option<Trial>> = Mutex::new(None);

/// The last judgement of the node's program.
#[derive(Debug)]
struct Trial {
    /// The inode and the time of the file's last change.
    file: (u64, i64),
    failed_at: Option<Instant>,
    reason: Option<String>,
}

/// Returns the command that starts the node's `nft`, or `None` if the agent has to use the one in its `PATH`.
pub(super) fn command() -> Option<Command> {
    let usr = Path::new(USR);
    let program = first(usr, &["local/sbin/nft", "sbin/nft", "bin/nft"].map(PathBuf::from))?;
    let file = program.metadata().map(|file| (file.ino(), file.ctime())).ok()?;
    let mut last = trial();
    let is_valid =
        |it: &Trial| it.file == file && it.failed_at.is_none_or(|at| at.elapsed() < PAUSE);
    if !last.as_ref().is_some_and(is_valid) {
        let reason = last.take().and_then(|last| last.reason);
        let trial = last.insert(Trial { file, failed_at: None, reason });
        if let Err(reason) = try_out(usr, &program) {
            trial.fail(&reason);
        }
    }
    last.as_ref().filter(|last| last.failed_at.is_none()).and_then(|_| loading(usr, &program))
}

/// Makes the agent use the `nft` in its `PATH` for a while.
pub(super) fn avoid(reason: &str) {
    if let Some(trial) = trial().as_mut() {
        trial.fail(reason);
    }
}

/// Returns true if the agent runs in a container that lacks the mount.
pub(super) fn is_out_of_reach() -> bool {
    Path::new(IN_CONTAINERS).exists() && !Path::new(USR).exists()
}

impl Trial {
    fn fail(&mut self, reason: &str) {
        self.failed_at = Some(Instant::now());
        if self.reason.replace(reason.to_owned()).is_none_or(|last| last != reason) {
            tracing::info!("using the image's nft instead of the node's: {reason}");
        }
    }
}

fn trial() -> MutexGuard<'static, Option<Trial>> {
    TRIAL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks that the program starts, prints JSON, and is recent enough.
fn try_out(usr: &Path, program: &Path) -> Result<(), String> {
    let mut command = loading(usr, program).ok_or("the node's /usr has no glibc loader")?;
    let printed = run_command("nft", command.args(["-j", "-v"]), "", Limit::Usual);
    let printed = printed.map_err(|error| error.to_string())?;
    if is_recent(&printed) { Ok(()) } else { Err(format!("{} is too old", printed.trim())) }
}

/// Judges a line such as `nftables v1.0.6 (Lester Gooch #5)`.
fn is_recent(printed: &str) -> bool {
    let version = printed.split_whitespace().find_map(|word| word.strip_prefix('v'));
    let numbers = version.unwrap_or_default().split('.').map_while(|it| it.parse::<u32>().ok());
    numbers.ge(OLDEST)
}

/// Returns the command by which the loader below `usr` starts a program.
fn loading(usr: &Path, program: &Path) -> Option<Command> {
    let libraries =
        ["local/lib", &format!("lib/{ARCH}-linux-gnu"), "lib64", "lib"].map(PathBuf::from);
    let loader = if ARCH == "aarch64" { "ld-linux-aarch64.so.1" } else { "ld-linux-x86-64.so.2" };
    let mut command = Command::new(first(usr, &libraries.clone().map(|dir| dir.join(loader)))?);
    let path = |below: &str| {
        let dirs = libraries.iter().map(|dir| usr.join(dir).join(below).display().to_string());
        dirs.collect::<Vec<_>>().join(":")
    };
    command.args(["--inhibit-cache", "--library-path", &path("")]).arg(program);
    // `nft` loads these extensions to print the rules of iptables. Those of the image belong to another version.
    command.env("XTABLES_LIBDIR", path("xtables"));
    Some(command)
}

/// Returns the first of some files that exists below `usr`. An absolute link would lead to a file of the image.
fn first(usr: &Path, files: &[PathBuf]) -> Option<PathBuf> {
    let mut found = files.iter().filter_map(|file| usr.join(file).canonicalize().ok());
    found.find(|file| file.starts_with(usr))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_that_lacks_typeof_or_ranges_is_not_used() {
        for (version, recent) in [("0.9.3", false), ("0.9.8", true), ("1.0.6.1", true), ("", false)]
        {
            assert_eq!(is_recent(&format!("nftables v{version} (Topsy)")), recent, "{version}");
        }
    }
}
