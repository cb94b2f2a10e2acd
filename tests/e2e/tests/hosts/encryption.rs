//! The choice of `swarm install --encryption auto`.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options,
    installation::{sh, try_sh},
};
use portolan_testbed::{Process, wait_until};

use crate::form_swarm;

const INSTALL: &str = "$PORTOLAN swarm install --encryption";

fn engines(prefix: &str) -> Result<Cluster> {
    Cluster::prepare(prefix, Options::nodes(2).on(Machines::Engines))
}

/// Runs the installer with these words after `--encryption`. It has to print a text.
fn prints(cluster: &Cluster, words: &str, text: &str) -> Result<String> {
    let printed = sh(cluster.engine(0)?, &format!("{INSTALL} {words}"))?;
    ensure!(printed.contains(text), "`{words}` does not print `{text}`:\n{printed}");
    Ok(printed)
}

fn has_wireguard(cluster: &Cluster) -> Result<bool> {
    let line = "ip link add wg type wireguard && ip link del wg";
    Ok(cluster.client.output(["sh", "-c", line])?.status.success())
}

/// Returns what an attempt to encrypt prints on this kernel.
fn outcome(cluster: &Cluster) -> Result<&'static str> {
    Ok(if has_wireguard(cluster)? {
        "is encrypted with WireGuard"
    } else {
        "The overlay is not encrypted."
    })
}

fn stored_choice(cluster: &Cluster) -> Result<String> {
    let format = r#"'{{index .Spec.Labels "org.portolan.encryption"}}'"#;
    cluster.docker(0, &format!("service inspect -f {format} portolan_agent"))
}

#[test]
#[ignore = "needs Docker: `make test-hosts` runs it"]
fn private_addresses_stay_in_clear_text_and_later_runs_only_advise() -> Result<()> {
    let cluster = engines("auto-p")?;
    let [first, second] = [0, 1].map(|node| cluster.node(node).ipv4().to_string());
    form_swarm(&cluster, [&first, &second])?;

    cluster.docker(0, "network create -d overlay --opt encrypted secrets")?;
    prints(
        &cluster,
        "auto --dry-run",
        "Encryption: planned, because the network secrets is encrypted",
    )?;
    cluster.docker(0, "network rm secrets")?;

    let printed =
        prints(&cluster, "auto", "Encryption: off, because all nodes have private addresses")?;
    ensure!(
        printed.contains("`portolan encryption on`") && !printed.contains("The overlay is"),
        "{printed}"
    );
    ensure!(stored_choice(&cluster)? == "false");

    cluster.docker(0, "network create -d overlay --opt encrypted secrets")?;
    prints(&cluster, "auto", "We recommend encryption, because the network secrets is encrypted")?;
    ensure!(stored_choice(&cluster)? == "false");
    let asked = try_sh(cluster.engine(0)?, &format!("{INSTALL} on"))?;
    ensure!(asked.stdout.contains(outcome(&cluster)?), "{}", asked.stdout);
    ensure!(asked.status.success() == has_wireguard(&cluster)?, "{}", asked.stderr);
    ensure!(stored_choice(&cluster)? == "true");
    Ok(())
}

#[test]
#[ignore = "needs Docker: `make test-hosts` runs it"]
fn public_addresses_are_encrypted() -> Result<()> {
    let cluster = engines("auto-u")?;
    let addresses = ["203.0.113.1", "203.0.113.2"];
    for (node, address) in addresses.iter().enumerate() {
        cluster.node(node).run([
            "ip",
            "address",
            "add",
            &format!("{address}/24"),
            "dev",
            "eth0",
        ])?;
    }
    form_swarm(&cluster, addresses)?;

    let preview = prints(&cluster, "auto --dry-run", "would get an agent")?;
    ensure!(
        preview.contains("does not support WireGuard") != has_wireguard(&cluster)?,
        "{preview}"
    );
    let left = sh(cluster.engine(0)?, "ls /sys/fs/bpf")?;
    ensure!(
        preview.matches("with the fast path").count() == 2 && !left.contains("portolan"),
        "{preview}{left}"
    );

    let printed = prints(
        &cluster,
        "auto",
        "Encryption: planned, because n1 has the public address 203.0.113.1",
    )?;
    ensure!(
        printed.contains(outcome(&cluster)?) && stored_choice(&cluster)? == "true",
        "{printed}"
    );
    Ok(())
}

#[test]
#[ignore = "needs Docker: `make test-hosts` runs it"]
fn a_public_data_path_beside_private_addresses_is_encrypted() -> Result<()> {
    let cluster = engines("auto-d")?;
    let mut addresses = Vec::new();
    for node in 0..2 {
        let public = format!("203.0.113.{}", node + 1);
        cluster.node(node).run(["ip", "address", "add", &format!("{public}/24"), "dev", "eth0"])?;
        addresses.push(format!("{} --data-path-addr {public}", cluster.node(node).ipv4()));
    }
    form_swarm(&cluster, [&addresses[0], &addresses[1]])?;

    // The nodes learn each other's data path by gossip.
    wait_until(portolan_e2e::PATIENCE, "the preview encrypts", || {
        prints(&cluster, "auto --dry-run", "Encryption: planned").map(Some)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs Docker: `make test-hosts` runs it"]
fn a_vpn_gets_no_second_tunnel() -> Result<()> {
    let cluster = engines("auto-v")?;
    let addresses = ["100.64.0.1", "100.64.0.2"];
    let mut tunnels: Vec<Process> = Vec::new();
    for (node, address) in addresses.iter().enumerate() {
        let tun = format!("TUN:{address}/24,tun-name=tailscale0,iff-no-pi,iff-up");
        let udp = format!("UDP-DATAGRAM:{},bind=:41641", cluster.node(1 - node).at(41641));
        let node = cluster.node(node);
        tunnels.push(node.spawn(node.command("socat").args([tun, udp]))?);
    }
    wait_until(portolan_e2e::PATIENCE, "the VPN works", || {
        cluster.node(0).run(["ping", "-c1", "-W1", addresses[1]]).map(Some)
    })?;
    form_swarm(&cluster, addresses)?;

    prints(
        &cluster,
        "auto --dry-run",
        "Encryption: off, because the nodes already talk through a VPN",
    )
    .map(drop)
}
