//! Runs a test as on an unprivileged Proxmox or Incus container.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::{env, io};

use anyhow::{Context, Result, ensure};

/// The variable with the file that the inner test creates when it has passed.
const PASSED_FILE: &str = "PORTOLAN_TEST_PASSED_FILE";

/// Waits for the ID maps. The next program gets root's capabilities, and its own `/run` for its labs.
const START: &str =
    r#"echo; read -r _; exec sh -ec 'mount -t tmpfs tmpfs /run; exec "$@"' sh "$@""#;

/// Runs a test's body in a new user namespace, which then owns all network namespaces that the body creates.
///
/// A process with threads cannot enter a user namespace, so the test binary runs itself again. `name` is the calling
/// test's full name, such as `module::test`.
///
/// # Errors
/// Fails if the body fails, or if there is no such test.
pub fn in_user_namespace(name: &str, body: impl FnOnce() -> Result<()>) -> Result<()> {
    if let Some(file) = env::var_os(PASSED_FILE) {
        body()?;
        return Ok(fs::write(file, "")?);
    }

    let dir = tempfile::tempdir()?;
    let passed = dir.path().join("passed");
    let mut child = Command::new("unshare")
        .args(["--user", "--mount", "--net", "sh", "-c", START, "sh"])
        .arg(env::current_exe()?)
        .args(["--exact", name, "--nocapture"])
        .env(PASSED_FILE, &passed)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("unshare")?;

    let mut stdout = BufReader::new(child.stdout.take().context("no output")?);
    stdout.read_line(&mut String::new())?;
    for map in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{}/{map}", child.id()), "0 0 65536").context(map)?;
    }
    child.stdin.take().context("no input")?.write_all(b"\n")?;

    let output = io::read_to_string(stdout)?;
    let status = child.wait()?;
    ensure!(status.success() && passed.exists(), "{name} has not passed: {status}\n{output}");
    Ok(())
}
