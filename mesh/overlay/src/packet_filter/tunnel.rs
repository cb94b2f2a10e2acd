//! The rules for the tunnel of encryption. A node without one has none of them.

use portolan_model::{DockerPhase, DockerWays, TUNNEL_RANGE, Vtep};
use portolan_netfilter::list;

use crate::names::TUNNEL;

/// The input from which these rules are made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TunnelRules {
    /// The TCP port that other nodes may reach through the tunnel.
    pub(crate) gossip_port: Option<u16>,
    /// True if VXLAN packets have to come through the tunnel.
    pub(crate) is_required: bool,
    /// The ways of Docker's own packets, if the tunnel carries them.
    pub(crate) docker: Option<DockerWays>,
}

impl TunnelRules {
    /// Returns the first rules of the chains `prerouting`, `from_wireguard`, `outer` and `output`. `refuse` counts and
    /// drops a packet.
    pub(super) fn texts(&self, vxlan_port: u16, refuse: &str) -> [String; 4] {
        let [mut plain_docker, mut encrypted_docker, mut output]: [String; 3] = Default::default();
        if let Some(ways) = &self.docker {
            let Vtep { address, port } = ways.own;
            if let Some(sealed) = list(ways.at_least(DockerPhase::Sealed)) {
                plain_docker = format!(
                    "@th,16,16 {port} meta l4proto udp ip saddr {sealed} meta ipsec missing {refuse}"
                );
            }
            // Networks with `--opt encrypted` keep their IPsec. The kernel routes their packets anew when Docker marks them,
            // without their ports, so they pass the tunnel by. Another program's rule with ports can change that.
            encrypted_docker = format!(
                "ip daddr {address} udp dport {port} notrack accept
    ip daddr {address} meta l4proto 50 accept"
            );
            output = format!("@th,16,16 {port} oifname {TUNNEL} meta l4proto udp notrack accept");
        }
        let prerouting = format!(
            "iifname {TUNNEL} goto from_wireguard
    {plain_docker}
    ip daddr {TUNNEL_RANGE} iif != lo fib daddr type local {refuse}"
        );
        let gossip = self.gossip_port.map(|port| format!("tcp dport {port} accept"));
        // The exceptions in other programs' chains accept all packets of this link, so these rules have to be strict.
        let from_wireguard = format!(
            "{encrypted_docker}
    ip daddr != {TUNNEL_RANGE} drop
    udp dport {vxlan_port} ip daddr @members4 notrack accept
    fib daddr type != local drop
    tcp flags & (syn | ack) != syn accept
    {}
    meta l4proto icmp accept
    drop",
            gossip.unwrap_or_default()
        );
        let outer = self.is_required.then(|| format!("iifname != {TUNNEL} iif != lo {refuse}"));
        [prerouting, from_wireguard, outer.unwrap_or_default(), output]
    }
}
