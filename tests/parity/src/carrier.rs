//! What carried a client's packets to a published port. The evidence comes from the server or the kernel, never from
//! the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use anyhow::Result;

use crate::{
    netns::Netns,
    networks::{FOREIGN, GATEWAY_BRIDGE, INGRESS, LAN, Networks},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Carrier {
    FastPath,
    Relay,
    /// Both show the server the same address for a process on a node.
    FastPathOrRelay,
    /// Swarm's mesh, which is the fallback once Portolan is installed.
    Mesh,
    /// The NAT rule or the proxy of `docker run -p`.
    Engine,
}

impl Carrier {
    /// Infers the carrier of a port of Swarm or Portolan from the peer address that the server saw.
    pub(crate) fn from_peer(networks: &Networks, peer: IpAddr, is_host_process: bool) -> Self {
        match networks.name(peer) {
            INGRESS => Self::Mesh,
            FOREIGN if is_host_process => Self::FastPathOrRelay,
            FOREIGN => Self::Relay,
            _ => Self::FastPath,
        }
    }
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FastPath => "the fast path",
            Self::Relay => "the relay",
            Self::FastPathOrRelay => "the fast path or the relay",
            Self::Mesh => "Swarm's mesh",
            Self::Engine => "Docker's own port",
        })
    }
}

/// The carriers of one client's flows through a node, by published port, for servers that do not report their peers.
#[derive(Debug)]
pub(crate) struct TrackedFlows(BTreeMap<u16, BTreeSet<Carrier>>);

impl TrackedFlows {
    /// Deletes a client's conntrack entries on a node, so that [`TrackedFlows::read`] sees only later flows.
    pub(crate) fn clear(node: &Netns, client: IpAddr) -> Result<()> {
        // `conntrack` exits with 1 if there was no entry.
        node.sh(&format!("conntrack -D -s {client} || [ $? = 1 ]")).map(drop)
    }

    pub(crate) fn read(node: &Netns, client: IpAddr, networks: &Networks) -> Result<Self> {
        let mut ports: BTreeMap<u16, BTreeSet<Carrier>> = BTreeMap::new();
        for entry in node.sh(&format!("conntrack -L -s {client}"))?.lines() {
            let values = |key| entry.split(' ').filter_map(move |word| word.strip_prefix(key));
            // An entry has the original tuple and then the reply's. ICMP has no ports.
            let (Some(port), Some(replier)) = (values("dport=").next(), values("src=").nth(1))
            else {
                continue;
            };

            let carrier = match networks.name(replier.parse()?) {
                GATEWAY_BRIDGE => Carrier::Mesh,
                LAN => Carrier::Relay,
                // The flow took the gate.
                FOREIGN => Carrier::FastPath,
                _ => Carrier::Engine,
            };
            ports.entry(port.parse()?).or_default().insert(carrier);
        }
        Ok(Self(ports))
    }

    /// Returns the carriers of a server that answered. The fast path runs before netfilter, so it leaves no entry.
    pub(crate) fn carriers(&self, ports: impl Iterator<Item = u16>) -> BTreeSet<Carrier> {
        let tracked: BTreeSet<_> =
            ports.filter_map(|port| self.0.get(&port)).flatten().copied().collect();
        if tracked.is_empty() { [Carrier::FastPath].into() } else { tracked }
    }
}
