//! Compares a node with an agent and one without, for traffic to the node and to an ordinary container behind it.

use std::{net::Ipv4Addr, path::Path};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, Plane};
use portolan_testbed::{Namespace, Node, require};

use crate::{
    load::{Measure, Target},
    machines::{prepare, shell},
    pairs::Pairs,
    server::{PORT, Server},
    table::Ratios,
};

/// The rules of Docker 29 with one container.
const RULES: &str = "\
*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
COMMIT
*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-BRIDGE - [0:0]
:DOCKER-CT - [0:0]
:DOCKER-FORWARD - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER -p tcp -d 172.17.0.0/16 ! -i docker0 -o docker0 -j ACCEPT
-A DOCKER -p udp -d 172.17.0.0/16 ! -i docker0 -o docker0 -j ACCEPT
-A DOCKER ! -i docker0 -o docker0 -j DROP
-A DOCKER-BRIDGE -o docker0 -j DOCKER
-A DOCKER-CT -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -j DOCKER-CT
-A DOCKER-FORWARD -j DOCKER-BRIDGE
-A DOCKER-FORWARD -i docker0 -j ACCEPT
COMMIT";

/// The servers of a node and of its container.
struct Host {
    _servers: [Server; 2],
    _container: Namespace,
    /// The addresses of the container and of the node.
    addresses: [Ipv4Addr; 2],
}

pub(crate) fn measure(pairs: Pairs) -> Result<()> {
    require(&["iptables-restore", "nginx"])?;
    // The kernel may have the module built in, and the machine no `modprobe`.
    drop(std::process::Command::new("modprobe").args(["-q", "br_netfilter"]).status());
    ensure!(
        Path::new("/proc/sys/net/bridge").exists(),
        "the module br_netfilter is not loaded; run `modprobe br_netfilter`"
    );
    let mut cluster = Cluster::prepare("bench", Options::nodes(1).plane(Plane::Ebpf))?;
    let other = cluster.lab.node("n2")?;
    let hosts = [Host::build(&cluster, cluster.node(0), 1)?, Host::build(&cluster, &other, 2)?];
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    let mut rows = Ratios::new(&Measure::FORWARDED);
    let mut compare = |cluster: &Cluster, ports: &str| -> Result<()> {
        let target = |ip| Target { client: &cluster.client, address: (ip, PORT).into() };
        let [own, other] = hosts.each_ref().map(|host| host.addresses.map(target));
        for ((own, other), server) in own.into_iter().zip(other).zip(["container", "node"]) {
            rows.add(
                &format!("{server}, {ports}"),
                pairs.compare(&Measure::FORWARDED, own, other)?,
            );
        }
        Ok(())
    };
    compare(&cluster, "no published port")?;
    let ports = "['20000-20899:1000-1899', '21000-21099:1000-1099/udp']";
    cluster.apply(0, &format!("services: {{web: {{ports: {ports}}}}}"))?;
    let _task = cluster.task("web", 0, "web")?;
    cluster.wait_served("web", 1)?;
    compare(&cluster, "1,000 published ports")?;
    rows.print("other-traffic", "server")
}

impl Host {
    fn build(cluster: &Cluster, node: &Node, number: u8) -> Result<Self> {
        let container = cluster.lab.task(&format!("container{number}"))?;
        let (name, subnet) = (container.name(), format!("172.17.{number}"));
        node.set_sysctl("net.ipv4.ip_forward", "1")?;
        shell(
            node,
            &format!(
                "ip link add docker0 up type bridge
                 ip address add {subnet}.1/24 dev docker0
                 ip link add veth0 up master docker0 type veth peer name eth0 netns {name}
                 echo '{RULES}' | iptables-restore"
            ),
        )?;
        shell(
            &container,
            &format!(
                "ip link set eth0 up; ip address add {subnet}.2/24 dev eth0; ip route add default via {subnet}.1"
            ),
        )?;
        shell(&cluster.client, &format!("ip route add {subnet}.0/24 via {}", node.ipv4()))?;
        prepare(&cluster.lab, &[&cluster.client, node, &container])?;
        Ok(Self {
            _servers: [Server::start(&container)?, Server::start(node)?],
            _container: container,
            addresses: [Ipv4Addr::new(172, 17, number, 2), node.ipv4()],
        })
    }
}
