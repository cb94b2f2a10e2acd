//! The encryption of Docker's networks on a Swarm with a data path of its own, while programs of a node restart.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane, internet::Capture};
use portolan_testbed::wait_until;

use crate::swarm::load_ipvs;

/// The nodes' second addresses.
const DATA_PATH: [&str; 2] = ["10.78.0.11", "10.78.0.12"];
const MARKER: &str = "page: blue";

#[test]
#[ignore = "needs IPVS and WireGuard: `make test-kernels KERNELS=data-path` runs it with them"]
fn dockers_own_data_path_stays_encrypted() -> Result<()> {
    load_ipvs()?;
    let options = Options::nodes(2).on(Machines::Engines).plane(Plane::Ebpf);
    let mut cluster = Cluster::prepare("path", options)?;
    cluster.load_images()?;
    for (node, address) in DATA_PATH.into_iter().enumerate() {
        cluster.node(node).run([
            "ip",
            "address",
            "add",
            &format!("{address}/24"),
            "dev",
            "eth0",
        ])?;
    }
    let (manager, worker) = (cluster.node(0).ipv4(), cluster.node(1).ipv4());
    let [first, second] = DATA_PATH;
    let init = "swarm init --default-addr-pool 10.96.0.0/12 --data-path-port 4790";
    cluster.docker(0, &format!("{init} --advertise-addr {manager} --data-path-addr {first}"))?;
    let token = cluster.docker(0, "swarm join-token -q worker")?;
    let join = format!("swarm join --token {token} {manager}:2377 --advertise-addr");
    cluster.docker(1, &format!("{join} 192.0.2.12"))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;

    let refusal = cluster.try_cli(0, &["encryption", "on", "--docker"])?.stderr;
    println!("{refusal}");
    ensure!(refusal.contains("node n2") && refusal.contains("behind NAT"), "{refusal}");
    let state = cluster.cli(0, &["encryption"])?;
    ensure!(state.contains("Overlay encryption: off"), "{state}");

    cluster.docker(1, "swarm leave")?;
    cluster.docker(1, &format!("{join} {worker} --data-path-addr {second}"))?;
    for line in [
        "network create -d overlay --attachable shop",
        "service create -d --no-resolve-image --network shop --name app --constraint node.role==worker \
         --restart-delay 1s web:blue",
        "run -d --name client --network shop busybox:testbed sleep 86400",
    ] {
        cluster.docker(0, line)?;
    }
    ensure!(is_readable(&cluster, Capture::start(&cluster)?)?, "the capture finds nothing");
    println!("{}", cluster.cli(0, &["encryption", "on", "--docker"])?);
    ensure!(!is_readable(&cluster, Capture::start(&cluster)?)?, "the marker is on the wire");

    // The client keeps calling, so that the capture has calls from the middle of a restart.
    let calls =
        "for i in $(seq 3600); do timeout 1 wget -qO /dev/null http://app/page; sleep 1; done";
    cluster.docker(0, &format!("exec -d client sh -c '{calls}'"))?;
    let capture = Capture::start(&cluster)?;
    cluster.engine_mut(1)?.stop()?;
    cluster.engine_mut(1)?.start_again()?;
    ensure!(!is_readable(&cluster, capture)?, "a restart of dockerd shows the marker");
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;

    // No agent repairs what systemd-networkd removes.
    cluster.kill_agent(1)?;
    let capture = Capture::start(&cluster)?;
    run_networkd(&cluster)?;
    ensure!(!is_readable(&cluster, capture)?, "a restart of systemd-networkd shows the marker");
    println!("\nplane: ebpf on a data path");
    Ok(())
}

/// Waits until a call is answered. Returns true if the capture has seen such an answer.
fn is_readable(cluster: &Cluster, capture: Capture) -> Result<bool> {
    let answered = wait_until(2 * PATIENCE, "the application answers", || {
        let page = cluster.docker(0, "exec client timeout 3 wget -qO- http://app/page")?;
        Ok(page.contains(MARKER).then_some(()))
    });
    answered.with_context(|| cluster.docker_state())?;
    capture.finds(cluster, MARKER.as_bytes())
}

/// Runs systemd-networkd on n2 until it has removed a rule and a route that it did not make.
fn run_networkd(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1);
    node.run(["sh", "-ec", "ip rule add pref 77 lookup 77; ip route add unreachable 192.0.2.77"])?;
    // With a read-only `/sys` it does not wait for udev.
    let script = r"mount -t sysfs -o ro sysfs /sys
        mkdir -p /run/systemd; mount -t tmpfs tmpfs /run/systemd; cd /run/systemd
        mkdir -p netif/links netif/leases network; chown -R systemd-network: netif
        printf '[Match]\nName=late\n[Network]\nKeepConfiguration=no\n' >network/late.network
        exec /lib/systemd/systemd-networkd";
    let networkd = node.spawn(node.command("unshare").args(["--mount", "sh", "-ec", script]))?;
    // It removes them when it configures a link. Without udev, it configures the present ones before it has read the rules.
    wait_until(PATIENCE, "systemd-networkd has started", || {
        Ok(networkd.log_text()?.contains("Enumeration completed").then_some(()))
    })?;
    node.run(["ip", "link", "add", "late", "type", "bridge"])?;
    wait_until(PATIENCE, "systemd-networkd removes them", || {
        let left = node.run(["sh", "-c", "ip rule show pref 77; ip route show 192.0.2.77"])?.stdout;
        ensure!(left.is_empty(), "{left}{}", networkd.log_tail());
        Ok(Some(()))
    })
}
