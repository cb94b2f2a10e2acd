//! The decisions of `portolan encryption` that every kernel can show. `kernels/encryption.rs` has those with WireGuard.

use std::{fs, io, ptr, sync::mpsc, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options};
use portolan_testbed::output_within;

/// Longer than the time that a trial gives to packets.
const STALL: Duration = Duration::from_secs(23);

/// Stops one thread of a process, until the calling thread ends.
#[expect(unsafe_code, reason = "a signal would stop all threads")]
fn stall(pid: u32, name: &str) -> Result<()> {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let found = threads.find(|thread| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
    });
    let id: libc::pid_t = found.context("no such thread")?.file_name().to_string_lossy().parse()?;
    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
        // SAFETY: these requests read and write no memory.
        let result = unsafe { libc::ptrace(request, id, ptr::null::<u8>(), ptr::null::<u8>()) };
        ensure!(result == 0, "ptrace: {}", io::Error::last_os_error());
    }
    Ok(())
}

#[test]
fn a_switch_waits_for_a_slow_node() -> Result<()> {
    let mut cluster = Cluster::start("slow", Options::nodes(1))?;
    let pid = cluster.agent(0)?.pid();
    let mut command = cluster.node(0).command(cluster.program(0)?);
    command.arg("--socket").arg(cluster.file(0, "agent.sock")).args(["encryption", "on"]);
    let (ended, end) = mpsc::channel();
    let slow = thread::spawn(move || {
        stall(pid, "overlay")?;
        thread::spawn(move || drop(ended.send(output_within(&mut command, STALL * 3))));
        if let Ok(early) = end.recv_timeout(STALL) {
            anyhow::bail!("the command has given up: {}", early?.stderr);
        }
        Ok(end)
    });
    let output = slow.join().ok().context("the thread has panicked")??.recv()??;
    let has_wireguard = cluster.client.output("ip link add wg type wireguard".split(' '))?.status;
    let expected =
        if has_wireguard.success() { "overlay: on" } else { "this kernel has no WireGuard" };
    let printed = output.stdout + &output.stderr;
    ensure!(printed.contains(expected), "{printed}");
    ensure!(output.status.code() == Some(i32::from(!has_wireguard.success())), "{printed}");
    Ok(())
}

#[test]
fn a_cluster_in_clear_text_remembers_that_encryption_is_turned_off() -> Result<()> {
    let mut cluster = Cluster::start("off", Options::nodes(2))?;
    ensure!(cluster.json(0, &["encryption"])?["turned_off"] == false);
    ensure!(cluster.json(1, &["encryption", "off"])?["turned_off"] == true);
    let is_off =
        |report: &serde_json::Value| report["turned_off"] == true && report["state"] == "off";
    cluster.wait_for(0, "the choice of n2", &["encryption"], is_off)?;
    cluster.reload(1)?;
    cluster.wait_for(1, "the stored choice", &["encryption"], is_off)?;
    // The outcome depends on the kernel, and either ends the choice.
    cluster.try_cli(0, &["encryption", "on"])?;
    ensure!(cluster.json(0, &["encryption"])?["turned_off"] == false);
    Ok(())
}
