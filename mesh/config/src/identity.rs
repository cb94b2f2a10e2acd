//! The settings that a node gets from its join token, or from the cluster of which it is a member.

use std::{net::SocketAddr, path::Path};

use portolan_identity::Token;
use serde::{Deserialize, Serialize};

use super::machine::Machine;

/// The file in the state directory that holds the node's identity.
pub const IDENTITY_FILE: &str = "identity.json";
/// The copy of [`IDENTITY_FILE`], which stands in if that file is damaged.
pub const IDENTITY_COPY: &str = "identity.json.copy";

/// The settings that all nodes of a cluster share. They are the defaults of the keys with these names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The cluster's name.
    pub cluster: String,
    /// The UDP and TCP port of gossip.
    pub gossip_port: u16,
    /// The UDP port of the overlay.
    pub data_path_port: u16,
    /// The addresses of the node that admitted this one.
    pub join: Vec<SocketAddr>,
}

impl ClusterSettings {
    pub(crate) fn of_token(token: &Token) -> Self {
        Self {
            cluster: token.cluster.clone(),
            gossip_port: token.gossip_port,
            data_path_port: token.data_path_port,
            join: token.addresses.clone(),
        }
    }

    /// Returns the settings of a node that has an identity. The agent reports a file that cannot be read.
    pub(super) fn stored(machine: &impl Machine, state_dir: &Path) -> Option<Self> {
        #[derive(Deserialize)]
        struct File {
            settings: Option<ClusterSettings>,
        }
        let read = |name| {
            let (text, _) = machine.read(&state_dir.join(name)).ok()?;
            serde_json::from_str::<File>(&text).ok()
        };
        let copy =
            || machine.exists(&state_dir.join(IDENTITY_FILE)).then(|| read(IDENTITY_COPY))?;
        read(IDENTITY_FILE).or_else(copy)?.settings
    }
}
