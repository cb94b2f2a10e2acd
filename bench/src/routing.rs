//! Plain routing through a tunnel between two nodes without agents, which is the reference of all other paths.
//!
//! ```text
//! client --- entry node === VXLAN or WireGuard === far node --- task
//! ```

use std::net::Ipv4Addr;

use anyhow::Result;
use portolan_testbed::{Lab, Namespace, Node};

use crate::{
    load::Target,
    machines::{prepare, shell},
    server::{PORT, Server},
};

/// The task's address.
pub(crate) const TASK: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);

/// The link between the nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Tunnel {
    Vxlan,
    WireGuard,
}

/// The machines of the path.
pub(crate) struct Routing {
    // The fields are dropped in this order.
    _server: Server,
    _task: Namespace,
    pub client: Node,
    pub entry: Node,
    _far: Node,
    _lab: Lab,
}

impl Routing {
    pub(crate) fn build(tunnel: Tunnel) -> Result<Self> {
        let lab = Lab::unique("bench")?;
        let (entry, far, client) = (lab.node("n1")?, lab.node("n2")?, lab.client("c1")?);
        let task = lab.task("task")?;
        for (node, other, host) in [(&entry, &far, 1), (&far, &entry, 2)] {
            tunnel.create(node, other)?;
            shell(
                node,
                &format!("ip address add 10.99.1.{host}/30 dev tunnel; ip link set tunnel up"),
            )?;
            node.set_sysctl("net.ipv4.ip_forward", "1")?;
        }
        let (mtu, name, from) = (tunnel.mtu(), task.name(), client.ipv4());
        shell(&client, &format!("ip route add {TASK} via {}", entry.ipv4()))?;
        shell(&entry, &format!("ip route add {TASK} via 10.99.1.2"))?;
        shell(
            &far,
            &format!(
                "ip route add {from} via 10.99.1.1
                 ip link add task mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {name}
                 ip address add 10.99.0.1/24 dev task"
            ),
        )?;
        shell(
            &task,
            &format!(
                "ip link set eth0 up; ip address add {TASK}/24 dev eth0; ip route add default via 10.99.0.1"
            ),
        )?;
        prepare(&lab, &[&client, &entry, &far, &task])?;
        Ok(Self {
            _server: Server::start(&task)?,
            _task: task,
            client,
            entry,
            _far: far,
            _lab: lab,
        })
    }

    /// Returns the path on which nothing is rewritten.
    pub(crate) fn target(&self) -> Target<'_> {
        Target { client: &self.client, address: (TASK, PORT).into() }
    }
}

impl Tunnel {
    const fn mtu(self) -> u32 {
        match self {
            Self::Vxlan => 1450,
            Self::WireGuard => 1440,
        }
    }

    fn create(self, node: &Node, other: &Node) -> Result<()> {
        let (here, there, mtu) = (node.ipv4(), other.ipv4(), self.mtu());
        let [own, others] = [node, other].map(|it| it.dir().join("key").display().to_string());
        let script = match self {
            Self::Vxlan => {
                format!(
                    "ip link add tunnel type vxlan id 77 local {here} remote {there} dstport 4789 dev eth0"
                )
            }
            Self::WireGuard => format!(
                "for key in {own} {others}; do [ -e $key ] || (umask 077; wg genkey >$key); done
                 ip link add tunnel mtu {mtu} type wireguard
                 wg set tunnel listen-port 51820 private-key {own} peer $(wg pubkey <{others}) \
                     endpoint {there}:51820 allowed-ips 0.0.0.0/0"
            ),
        };
        shell(node, &script)
    }
}
