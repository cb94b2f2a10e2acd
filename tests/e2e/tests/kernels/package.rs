//! The cluster that `install.sh` sets up on a kernel with WireGuard.

use std::{env, path::PathBuf};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options,
    fresh_machine::{connect_through_both, install_cluster},
    wire::Wire,
};
use serde_json::Value;

#[test]
#[ignore = "needs a kernel with WireGuard: `make test-kernels KERNELS=package` runs it on one"]
fn the_default_cluster_is_encrypted_and_has_identities() -> Result<()> {
    let cluster = Cluster::prepare("default", Options::nodes(2))?;
    // Packing takes an emulated machine minutes, so its host does it.
    let packages = env::var_os("PORTOLAN_PACKAGES").context("PORTOLAN_PACKAGES is not set")?;
    let wire = Wire::watch(&cluster.lab)?;
    let machines = install_cluster(&cluster, &PathBuf::from(packages))?;
    let connection = connect_through_both(&cluster, &machines)?;
    let before = wire.encrypted()?;
    connection.goes_on(20)?;
    connection.stop()?;
    ensure!(wire.clear()? == 0, "the overlay sends clear text");
    ensure!(wire.encrypted()? >= before + 20, "the connection does not pass WireGuard");

    for machine in &machines {
        machine.wait_status("No problems")?;
        let json = |command| -> Result<Value> {
            Ok(serde_json::from_str(&machine.run(&["portolan", command, "--format", "json"])?)?)
        };
        let (encryption, identity) = (json("encryption")?, json("identity")?);
        ensure!(encryption["state"] == "on", "{encryption:#}");
        let admitted = identity["nodes"].as_array().map(Vec::len);
        ensure!(admitted == Some(2) && identity["accepts_shared_key"] == false, "{identity:#}");
    }
    println!("\nplane: ebpf");
    Ok(())
}
