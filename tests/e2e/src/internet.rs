//! A cluster whose nodes are behind routers, and a capture of what passes between the routers. The lab's bridge stands
//! for the internet, with the addresses 203.0.113.0/24.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_testbed::{Namespace, Node, Process, require, wait_until};

use crate::{Cluster, PATIENCE};

/// The client's address on the internet.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 100);

/// The way in which a router connects its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// The router translates a public address into the node's (1:1 NAT). All such nodes have the same private address.
    Cloud,
    /// The router lets only the node's own connections out, and changes their ports.
    Home,
}

/// The routers of a cluster, one for each node.
pub struct Internet {
    routers: Vec<(Site, Node)>,
}

impl Internet {
    /// Moves the nodes of a cluster without agents behind routers.
    pub fn new(cluster: &Cluster, sites: &[Site]) -> Result<Self> {
        sh(&cluster.client, &format!("ip address add {CLIENT}/24 dev eth0"))?;
        let mut routers = Vec::new();
        for (at, &site) in sites.iter().enumerate() {
            let (node, router) = (cluster.node(at), cluster.lab.client(&format!("r{}", at + 11))?);
            let (public, private) = (Self::public(at), Self::private(site));
            let [a, b, c, _] = private.octets();
            let gateway = Ipv4Addr::new(a, b, c, 1);
            let translation = match site {
                Site::Cloud => format!("add rule ip nat in iif eth0 dnat to {private}; add rule ip nat out oif eth0 masquerade"),
                Site::Home => "add rule ip nat out oif eth0 masquerade random; add chain ip nat own { type filter hook input priority 0; }; add rule ip nat own iif eth0 drop".to_owned(),
            };
            sh(
                &router,
                &format!(
                    "ip address flush dev eth0 && ip address add {public}/24 dev eth0 && \
                     ip link add lan type veth peer name lan netns {} && ip address add {gateway}/24 dev lan && ip link set lan up && \
                     nft 'add table ip nat; add chain ip nat in {{ type nat hook prerouting priority -100; }}; \
                     add chain ip nat out {{ type nat hook postrouting priority 100; }}; {translation}'",
                    node.name()
                ),
            )?;
            router.set_sysctl("net.ipv4.ip_forward", "1")?;
            sh(
                node,
                &format!(
                    "ip link set eth0 down && ip address flush dev eth0 && ip address add {private}/24 dev lan && \
                     ip link set lan up && ip route add default via {gateway}"
                ),
            )?;
            routers.push((site, router));
        }
        Ok(Self { routers })
    }

    /// Returns the first public address of a node's router.
    pub fn public(node: usize) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, 1 + node as u8)
    }

    /// Returns a port at that address.
    pub fn at(node: usize, port: u16) -> SocketAddr {
        (Self::public(node), port).into()
    }

    /// Returns the options of `portolan agent` for a node's addresses.
    pub fn addresses(&self, node: usize) -> Vec<String> {
        let site = self.routers[node].0;
        let mut args = vec!["--advertise".to_owned(), Self::private(site).to_string()];
        if site == Site::Cloud {
            args.extend(["--public-address".to_owned(), Self::public(node).to_string()]);
        }
        args
    }

    /// Starts a node's agent, which joins the first node: with a token, unless the cluster has a shared key.
    pub fn start_agent(&self, cluster: &mut Cluster, node: usize) -> Result<()> {
        let mut args = self.addresses(node);
        match (cluster.has_shared_key(), node) {
            (true, 0) => {}
            (true, _) => args.extend(["--join".to_owned(), Self::public(0).to_string()]),
            (false, 0) => args.push("--new-cluster".to_owned()),
            (false, _) => {
                let token = cluster.cli(0, &["join-token", "--quiet"])?;
                args.extend(["--join-token".to_owned(), token.trim().to_owned()]);
            }
        }
        cluster.start_agent_with(node, &args.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Gives a router another public address. The kernel forgets the connections of the old one.
    pub fn change_address(&self, node: usize, new: Ipv4Addr) -> Result<()> {
        let line = format!("ip address flush dev eth0 && ip address add {new}/24 dev eth0");
        sh(&self.routers[node].1, &line)
    }

    const fn private(site: Site) -> Ipv4Addr {
        match site {
            Site::Cloud => Ipv4Addr::new(10, 0, 0, 5),
            Site::Home => Ipv4Addr::new(192, 168, 1, 5),
        }
    }
}

/// A run of tcpdump on the lab's bridge, without the packets of the cluster's client.
pub struct Capture {
    tcpdump: Process,
    file: PathBuf,
}

impl Capture {
    /// Starts to capture.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        require(&["tcpdump"])?;
        let (switch, client) = (cluster.lab.switch(), &cluster.client);
        let file = switch.dir().join("capture");
        let filter = format!(
            "not host {} and not host {} and not host {CLIENT}",
            client.ipv4(),
            client.ipv6()
        );
        let mut command = switch.command("tcpdump");
        command
            .args([
                "-i",
                "br0",
                "-Z",
                "root",
                "--immediate-mode",
                "-s",
                "1600",
                "-B",
                "16384",
                "-U",
                "-w",
            ])
            .arg(&file)
            .arg(filter);
        let tcpdump = switch.spawn(&mut command)?;
        wait_until(PATIENCE, "tcpdump listens", || {
            Ok(tcpdump.log_text()?.contains("listening on").then_some(()))
        })?;
        Ok(Self { tcpdump, file })
    }

    /// Stops once tcpdump has written all earlier packets. Returns true if they contain a text.
    pub fn finds(mut self, cluster: &Cluster, marker: &[u8]) -> Result<bool> {
        let contains = |text: &[u8]| -> Result<bool> {
            Ok(fs::read(&self.file)?.windows(text.len()).any(|part| part == text))
        };
        wait_until(PATIENCE, "tcpdump has written the last packet", || {
            sh(
                cluster.lab.switch(),
                "echo the-end | socat -u - 'UDP6-SENDTO:[ff02::1]:9,so-bindtodevice=br0'",
            )?;
            Ok(contains(b"the-end")?.then_some(()))
        })?;
        self.tcpdump.terminate(Duration::from_secs(20))?;
        let log = self.tcpdump.log_text()?;
        ensure!(log.contains("\n0 packets dropped by kernel"), "{log}");
        contains(marker)
    }
}

fn sh(namespace: &Namespace, line: &str) -> Result<()> {
    namespace.run(["sh", "-c", line]).map(drop)
}
