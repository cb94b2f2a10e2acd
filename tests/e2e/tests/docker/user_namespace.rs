//! A Swarm whose node is an unprivileged container, as in Proxmox or Incus.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{IMAGE, ask, load, pack, sh},
    rows,
};
use portolan_testbed::{Engine, Protocol, in_user_namespace, wait_until};

#[test]
fn the_installer_warns_and_the_relay_serves_a_swarms_ports() -> Result<()> {
    let name = "user_namespace::the_installer_warns_and_the_relay_serves_a_swarms_ports";
    in_user_namespace(name, || {
        let cluster = Cluster::prepare("dt-userns", Options::nodes(1).on(Machines::Swarm))?;
        let engine = cluster.engine(0)?;
        // The installer copies the binary to `/usr/local/bin`.
        sh(engine, "mount -t tmpfs bin /usr/local/bin && mount --make-rshared /")?;
        load(engine, &pack(engine)?)?;
        let printed = sh(engine, "$PORTOLAN swarm install --no-encryption")?;
        let is_warning = |line: &str| line.contains("warning") && line.contains("user namespace");
        ensure!(printed.lines().any(is_warning), "{printed}");

        cluster.docker(0, "network create -d overlay back")?;
        let create = "service create -d --no-resolve-image --name web -p 8080:80 -p 8080:80/udp";
        let whoami = format!("{IMAGE} whoami --name web --http 80 --udp 80");
        cluster.docker(0, &format!("{create} --network back {whoami}"))?;

        let node = cluster.node(0);
        for to in [node.at(8080), node.at_v6(8080)] {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                wait_until(PATIENCE, format!("{to}/{protocol} answers"), || {
                    Ok((cluster.ask(to, protocol)? == "web").then_some(()))
                })?;
            }
        }

        let of_vips = if Engine::uses_nftables() {
            "docker_vips_left_to_ipvs"
        } else {
            "docker_names_unserved"
        };
        wait_until(PATIENCE, "the agent names what does not work", || {
            let status = ask(engine, "status")?;
            let codes = rows(&status["findings"]).map(|finding| &finding["code"]);
            // Only recent kernels refuse the translation of a task's UDP port.
            let codes: Vec<_> = codes.filter(|code| *code != "delivery_refused").collect();
            ensure!(codes == [of_vips, "user_namespace"], "{}", status["findings"]);
            Ok(Some(()))
        })
    })
}
