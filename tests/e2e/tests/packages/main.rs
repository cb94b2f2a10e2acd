//! The packages that `make packages` builds for a release.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE,
    booted::repository,
    fresh_machine::{connect_through_both, install_cluster, is_current, pid},
    kernel,
};
use portolan_testbed::wait_until;

#[test]
#[ignore = "needs the packages: `make test-packages` builds them first"]
fn the_released_package_makes_a_cluster_and_leaves_nothing() -> Result<()> {
    let cluster = Cluster::prepare("package", Options::nodes(2))?;
    let before = [kernel(cluster.node(0))?, kernel(cluster.node(1))?];
    let machines = install_cluster(&cluster, &repository("target/packages").canonicalize()?)?;
    let has_wireguard = cluster.client.output("ip link add wg type wireguard".split(' '))?.status;
    let state = machines[0].run(&["portolan", "encryption"])?;
    ensure!(state.contains("Overlay encryption: on") == has_wireguard.success(), "{state}");

    // An upgrade replaces the agent in place, and keeps a connection through the fast path of both nodes.
    let connection = connect_through_both(&cluster, &machines)?;
    for machine in &machines {
        let first = pid(machine)?;
        machine.sh("apt-get install -y --reinstall /packages/*.deb")?;
        wait_until(PATIENCE, "the new program runs", || Ok(is_current(machine)?.then_some(())))?;
        machine.wait("ActiveState", "=active")?;
        ensure!(pid(machine)? == first, "the agent was restarted");
        machine.wait("NRestarts", "=0")?;
        connection.goes_on(100)?;
    }
    connection.stop()?;

    // The demo needs no other package.
    machines[0].run(&["portolan", "demo", "--once"])?;

    // A running agent is removed, and also what a stopped one has left.
    machines[0].run(&["systemctl", "stop", "portolan"])?;
    for (node, machine) in machines.iter().enumerate() {
        machine.run(&["apt-get", "purge", "-y", "portolan"])?;
        let left = machine
            .sh("ls -d /etc/portolan* /var/lib/portolan /usr/bin/portolan 2>/dev/null || true")?;
        ensure!(left.is_empty(), "left: {left}");
        let (before, after) = (&before[node], kernel(cluster.node(node))?);
        ensure!(after == *before, "left:\n{after:#?}\nbefore:\n{before:#?}");
    }
    Ok(())
}
