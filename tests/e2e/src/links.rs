//! Links, bridges and packet filters that nodes have besides Portolan's.

use std::{fs, net::SocketAddr};

use anyhow::Result;
use portolan_testbed::{Namespace, Process, wait_until};

use crate::{Cluster, PATIENCE};

/// Runs commands in a namespace. Spaces separate their arguments.
pub fn run(inside: &Namespace, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| inside.run(line.split(' ')).map(drop))
}

/// Applies a script of `nft` in a namespace.
pub fn nft(inside: &Namespace, script: &str) -> Result<()> {
    let path = inside.dir().join("test.nft");
    fs::write(&path, script)?;
    inside.run(["nft", "-f", &path.to_string_lossy()]).map(drop)
}

/// Turns on forwarding, as Docker does.
pub fn forward(inside: &Namespace) -> Result<()> {
    inside.set_sysctl("net.ipv4.ip_forward", "1")?;
    inside.set_sysctl("net.ipv6.conf.all.forwarding", "1")
}

/// Connects two namespaces by links with these names.
pub fn wire(a: (&Namespace, &str), b: (&Namespace, &str)) -> Result<()> {
    let add = format!("ip link add {} type veth peer name {} netns {}", a.1, b.1, b.0.name());
    run(a.0, &[&add, &format!("ip link set {} up", a.1)])?;
    run(b.0, &[&format!("ip link set {} up", b.1)])
}

/// Gives a node a bridge with masquerading, and the chains of Docker that drop other forwarded packets.
pub fn imitate_docker(node: &Namespace) -> Result<()> {
    forward(node)?;
    run(
        node,
        &[
            "ip link add docker_gwbridge type bridge",
            "ip address add 172.18.0.1/16 dev docker_gwbridge",
            "ip address add fd18::1/64 dev docker_gwbridge nodad",
            "ip link set docker_gwbridge up",
            "iptables-nft -t nat -A POSTROUTING -s 172.18.0.0/16 ! -o docker_gwbridge -j MASQUERADE",
        ],
    )?;
    for iptables in ["iptables-nft", "ip6tables-nft"] {
        for rule in [
            "-N DOCKER-USER",
            "-N DOCKER-FORWARD",
            "-P FORWARD DROP",
            "-A FORWARD -j DOCKER-USER",
            "-A FORWARD -j DOCKER-FORWARD",
            "-A DOCKER-FORWARD -o docker_gwbridge -j ACCEPT",
            "-A DOCKER-FORWARD -i docker_gwbridge -j ACCEPT",
        ] {
            run(node, &[&format!("{iptables} {rule}")])?;
        }
    }
    Ok(())
}

/// Puts a container on the bridge of [`imitate_docker`], with the address 172.18.0.`host`.
pub fn on_bridge(node: &Namespace, container: &Namespace, host: u8) -> Result<()> {
    let port = format!("veth{host}");
    wire((node, &port), (container, "eth1"))?;
    run(node, &[&format!("ip link set {port} master docker_gwbridge")])?;
    run(
        container,
        &[
            &format!("ip address add 172.18.0.{host}/16 dev eth1"),
            &format!("ip address add fd18::{host}/64 dev eth1 nodad"),
            "ip route add default via 172.18.0.1",
            "ip -6 route add default via fd18::1",
        ],
    )
}

/// Connects the client to the first node by links without Ethernet headers, as Tailscale has. The node gets 100.64.0.11.
pub fn vpn(cluster: &Cluster) -> Result<[Process; 2]> {
    let end = |machine: &Namespace, host: u8, peer: SocketAddr| {
        let mut socat = machine.command("socat");
        socat.arg(format!("UDP-DATAGRAM:{peer},bind=:41641"));
        socat.arg(format!("TUN:100.64.0.{host}/24,tun-name=vpn0,iff-up,iff-no-pi"));
        let socat = machine.spawn(&mut socat)?;
        wait_until(PATIENCE, "the VPN has a link", || {
            let shown = machine.output(["ip", "route", "show", "dev", "vpn0"])?;
            Ok((!shown.stdout.is_empty()).then_some(()))
        })?;
        anyhow::Ok(socat)
    };
    let (client, node) = (&cluster.client, cluster.node(0));
    Ok([end(client, 10, node.at(41_641))?, end(node, 11, client.at(41_641))?])
}
