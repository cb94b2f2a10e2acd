//! Decides whether an installation encrypts, and explains the decision.

use std::{fmt, net::IpAddr};

use anyhow::Result;
use serde_json::Value;

use crate::{
    args::Mode,
    json::text,
    manager::{Manager, Node, Obstacle},
    step::Checked,
};

const TURN_ON: &str = "To encrypt, run `portolan encryption on`.";
const TURN_OFF: &str = "To turn it off, run `portolan encryption off`.";

/// The fact by which `auto` decides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reason {
    EncryptedNetwork(String),
    PublicAddress {
        node: String,
        address: IpAddr,
    },
    /// Docker's networks on the node send to this `--data-path-addr`.
    PublicDataPath {
        node: String,
        address: IpAddr,
    },
    /// The node cannot tell where Docker's networks send.
    UnknownDataPath {
        node: String,
    },
    /// The address is unknown, or in 100.64.0.0/10 without a VPN. Providers share that range among their customers.
    DoubtfulAddress {
        node: String,
    },
    Vpn,
    PrivateAddresses,
}

/// What the operator has asked for, and what `auto` makes of the Swarm.
#[derive(Debug, Clone)]
pub(super) struct Choice {
    pub(super) mode: Option<Mode>,
    pub(super) reason: Reason,
}

impl Choice {
    /// Returns the setting to store. `stored` is that of an existing installation, which only `on` and `off` change.
    pub(super) fn setting(&self, is_new: bool, stored: Option<bool>) -> Option<bool> {
        match (self.mode, is_new) {
            (Some(Mode::On), _) | (None, true) => Some(true),
            (Some(Mode::Off), _) => Some(false),
            (Some(Mode::Auto), true) => Some(self.reason.needs_encryption()),
            (Some(Mode::Auto) | None, false) => stored,
        }
    }

    /// Returns the decision of `auto` in a new installation, with its reason and the command that changes it.
    /// It is printed before the attempt to encrypt, which may fail.
    pub(super) fn decision(&self) -> Option<String> {
        let (state, change) =
            if self.reason.needs_encryption() { ("planned", TURN_OFF) } else { ("off", TURN_ON) };
        let line = format!("Encryption: {state}, because {}. {change}", self.reason);
        (self.mode == Some(Mode::Auto)).then_some(line)
    }

    /// Returns advice for an existing installation whose state is not the one that was asked for.
    pub(super) fn advice(&self, is_encrypted: bool) -> Option<String> {
        let reason = &self.reason;
        match (self.mode?, is_encrypted, reason.needs_encryption()) {
            (Mode::Auto, false, true) => Some(format!(
                "Encryption stays off. We recommend encryption, because {reason}. {TURN_ON}"
            )),
            (Mode::Auto, true, false) => Some(format!(
                "Encryption stays on. A new installation would leave it off, because {reason}. {TURN_OFF}"
            )),
            (Mode::Off, true, _) => Some(format!("Encryption stays on. {TURN_OFF}")),
            _ => None,
        }
    }
}

impl Reason {
    /// Examines the Swarm. `checked` returns a node's answer to its check, if it gave one.
    pub(super) async fn find<'a>(
        manager: &Manager,
        nodes: &[Node],
        checked: impl Fn(&Node) -> Option<&'a Checked>,
    ) -> Result<Self> {
        let networks: Vec<Value> = manager.engine.list("/networks", ("driver", "overlay")).await?;
        Ok(Self::of(&networks, nodes, checked))
    }

    /// Nodes that are down or drained count too, because they get an agent when they return.
    fn of<'a>(
        networks: &[Value],
        nodes: &[Node],
        checked: impl Fn(&Node) -> Option<&'a Checked>,
    ) -> Self {
        let is_on_vpn = |node: &Node| checked(node).is_some_and(|checked| checked.is_on_vpn);
        let nodes: Vec<&Node> =
            nodes.iter().filter(|node| node.obstacle != Some(Obstacle::NotLinux)).collect();
        for node in &nodes {
            let name = node.name.clone();
            match node.address {
                Some(address) if is_private(address) => {}
                Some(address) if is_shared(address) && is_on_vpn(node) => {}
                // A tunnel that brings a node its public address ends before the internet, so it protects nothing.
                Some(address) if !is_shared(address) => {
                    return Self::PublicAddress { node: name, address };
                }
                _ => return Self::DoubtfulAddress { node: name },
            }
        }

        for node in &nodes {
            let is_exposed = |ip: &IpAddr| !(is_private(*ip) || is_shared(*ip) && is_on_vpn(node));
            let peers = checked(node).into_iter().flat_map(|checked| &checked.data_path_peers);
            if let Some(address) = peers.copied().find(is_exposed) {
                return Self::PublicDataPath { node: node.name.clone(), address };
            }
        }

        let is_unknown =
            |node: &&&Node| checked(node).is_some_and(|checked| checked.is_data_path_unknown);
        if let Some(node) = nodes.iter().find(is_unknown) {
            return Self::UnknownDataPath { node: node.name.clone() };
        }

        // Docker encrypts whatever value the option has.
        let is_encrypted = |network: &&Value| network.pointer("/Options/encrypted").is_some();
        if let Some(network) = networks.iter().find(is_encrypted) {
            return Self::EncryptedNetwork(text(network, "/Name").to_owned());
        }
        if nodes.iter().all(|node| is_on_vpn(node)) { Self::Vpn } else { Self::PrivateAddresses }
    }

    const fn needs_encryption(&self) -> bool {
        !matches!(self, Self::Vpn | Self::PrivateAddresses)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EncryptedNetwork(name) => write!(f, "the network {name} is encrypted"),
            Self::PublicAddress { node, address } => {
                write!(f, "{node} has the public address {address}")
            }
            Self::PublicDataPath { node, address } => {
                write!(
                    f,
                    "Docker's networks on {node} send to {address}, which may be public; those networks also need `portolan encryption on --docker`"
                )
            }
            Self::UnknownDataPath { node } => {
                write!(f, "Portolan cannot tell where Docker's networks on {node} send")
            }
            Self::DoubtfulAddress { node } => {
                write!(f, "the address of {node} may not be on a private network")
            }
            Self::Vpn => f.write_str("the nodes already talk through a VPN"),
            Self::PrivateAddresses => f.write_str(
                "all nodes have private addresses, and none of Docker's networks is encrypted",
            ),
        }
    }
}

const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

/// Returns true for the shared address space of RFC 6598, which Tailscale uses.
const fn is_shared(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(ip) if matches!(ip.octets(), [100, 64..128, ..]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn reason(addresses: [&str; 2], vpn: bool, networks: &[Value]) -> Reason {
        reason_with(addresses, &Checked { is_on_vpn: vpn, ..Checked::default() }, networks)
    }

    fn reason_with(addresses: [&str; 2], checked: &Checked, networks: &[Value]) -> Reason {
        let nodes = addresses.map(|address| json!({"ID": address, "Status": {"Addr": address}}));
        Reason::of(networks, &Node::parse_all(&nodes), |_| Some(checked))
    }

    #[test]
    fn auto_judges_the_data_path_too() {
        for (peer, is_on_vpn, expected) in [
            ("203.0.113.2", true, true),
            ("100.64.0.2", false, true),
            ("100.64.0.2", true, false),
            ("192.168.0.2", false, false),
        ] {
            let data_path_peers = vec![peer.parse().unwrap()];
            let checked = Checked { is_on_vpn, data_path_peers, ..Checked::default() };
            let reason = reason_with(["10.0.0.1", "10.0.0.2"], &checked, &[]);
            assert_eq!(reason.needs_encryption(), expected, "{peer}");
        }
    }

    #[test]
    fn auto_encrypts_if_the_data_path_is_unknown() {
        let checked = Checked { is_data_path_unknown: true, ..Checked::default() };
        assert!(reason_with(["10.0.0.1", "10.0.0.2"], &checked, &[]).needs_encryption());
    }

    #[test]
    fn auto_encrypts_unless_it_knows_better() {
        let encrypts = |addresses, vpn| reason(addresses, vpn, &[]).needs_encryption();
        assert!(!encrypts(["10.0.0.1", "192.168.1.1"], false));
        assert!(!encrypts(["fd77::1", "fd77::2"], false));
        assert!(!encrypts(["100.64.0.1", "100.127.0.1"], true));
        assert!(encrypts(["100.64.0.1", "100.127.0.1"], false));
        assert!(encrypts(["10.0.0.1", "203.0.113.2"], true));
        assert!(encrypts(["2001:db8::1", "2001:db8::2"], false));
        assert!(encrypts(["10.0.0.1", "0.0.0.0"], false));
    }

    #[test]
    fn auto_follows_dockers_encrypted_networks() {
        let with = |options| {
            reason(["10.0.0.1", "10.0.0.2"], false, &[json!({"Name": "db", "Options": options})])
        };
        for value in ["", "false"] {
            assert_eq!(with(json!({"encrypted": value})), Reason::EncryptedNetwork("db".into()));
        }
        assert_eq!(with(Value::Null), Reason::PrivateAddresses);
    }

    #[test]
    fn only_a_first_installation_is_decided() {
        let choice = |mode| Choice { mode, reason: Reason::PrivateAddresses };
        assert_eq!(choice(None).setting(true, None), Some(true));
        assert_eq!(choice(Some(Mode::Auto)).setting(true, None), Some(false));
        for stored in [None, Some(false), Some(true)] {
            assert_eq!(choice(Some(Mode::Auto)).setting(false, stored), stored);
            assert_eq!(choice(None).setting(false, stored), stored);
            assert_eq!(choice(Some(Mode::On)).setting(false, stored), Some(true));
        }
        assert!(choice(Some(Mode::Auto)).advice(true).unwrap().contains("encryption off"));
        assert_eq!(choice(Some(Mode::Auto)).advice(false), None);
    }

    #[test]
    fn the_decision_does_not_claim_that_encryption_is_on() {
        let decision = |reason| Choice { mode: Some(Mode::Auto), reason }.decision().unwrap();
        let encrypted = decision(Reason::EncryptedNetwork("db".into()));
        assert!(encrypted.starts_with("Encryption: planned, because"), "{encrypted}");
        assert!(decision(Reason::Vpn).starts_with("Encryption: off, because"));
    }
}
