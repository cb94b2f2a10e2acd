//! The decisions of `portolan encryption` that every kernel can show. `kernels/encryption.rs` has those with WireGuard.

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options};

#[test]
fn a_cluster_in_clear_text_remembers_that_encryption_is_turned_off() -> Result<()> {
    let mut cluster = Cluster::start("off", Options::nodes(3))?;
    ensure!(cluster.json(0, &["encryption"])?["turned_off"] == false);
    ensure!(cluster.json(1, &["encryption", "off"])?["turned_off"] == true);
    let is_off =
        |report: &serde_json::Value| report["turned_off"] == true && report["state"] == "off";
    cluster.wait_for(0, "the choice of n2", &["encryption"], is_off)?;
    cluster.reload(1)?;
    cluster.wait_for(1, "the stored choice", &["encryption"], is_off)?;
    // The outcome depends on the kernel, and either ends the choice.
    let output = cluster.try_cli(0, &["encryption", "on"])?;
    let has_wireguard = cluster.client.output("ip link add wg type wireguard".split(' '))?.status;
    let expected = if has_wireguard.success() {
        "Overlay encryption: on"
    } else {
        "this kernel has no WireGuard"
    };
    let printed = output.stdout + &output.stderr;
    ensure!(printed.contains(expected), "{printed}");
    ensure!(has_wireguard.success() || printed.matches(expected).count() == 3, "{printed}");
    ensure!(output.status.code() == Some(i32::from(!has_wireguard.success())), "{printed}");
    ensure!(cluster.json(0, &["encryption"])?["turned_off"] == false);
    Ok(())
}
