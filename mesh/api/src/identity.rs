//! The requests and answers about identities.

use serde::{Deserialize, Serialize};

/// The nodes that are admitted to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityList {
    /// The id of the cluster, or `None` if the node has no identity.
    pub cluster: Option<String>,
    /// True until the node requires identities.
    pub accepts_shared_key: bool,
    /// True if only signers may change the cluster.
    #[serde(default)]
    pub restricts_workers: bool,
    /// The number of this node's tokens that can still be used.
    pub open_tokens: usize,
    /// The nodes, by name.
    pub nodes: Vec<IdentityRow>,
    /// The keys that can admit and remove nodes, although other keys have their names.
    #[serde(default)]
    pub hidden_signers: Vec<HiddenSigner>,
}

/// A key that was admitted as a signer under a name that an earlier key has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenSigner {
    /// The name in its admission.
    pub name: String,
    /// The fingerprint of the key.
    pub key: String,
}

/// An admitted node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityRow {
    /// The node's name.
    pub name: String,
    /// True for the node that answers.
    pub me: bool,
    /// True if the node may admit and remove nodes.
    pub signer: bool,
    /// The fingerprint of the node's public key.
    pub key: String,
    /// The name of the signer that admitted the node.
    pub admitted_by: String,
    /// Docker's id of the node, if `docker node rm` removes it.
    pub swarm_node: Option<String>,
    /// True if the node has the same admissions and removals on its disk, and refuses the shared key.
    pub confirmed: bool,
}

/// A request to move the cluster from its shared key to identities.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SwitchToIdentities {
    /// The names of the nodes that get no admission.
    pub without: Vec<String>,
}

/// A request to restrict the workers, or to end that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestrictWorkers {
    /// True to restrict them.
    pub on: bool,
}

/// A request about one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedNode {
    /// The node's name.
    pub name: String,
}

/// A request to make a signer a plain member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DemoteNode {
    /// The node's name.
    pub name: String,
    /// True to go on if the node does not answer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A request to remove a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveNode {
    /// The node's name.
    pub name: String,
    /// The nodes whose admissions by this node stay valid. `None` keeps all that the answering node knows.
    pub keep: Option<Vec<String>>,
    /// True if the Swarm may get another key admitted for the same node.
    #[serde(default)]
    pub reinstalled: bool,
}

/// The outcome of a change of the admissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    /// The members that do not have the change on their disks yet.
    pub unconfirmed: Vec<String>,
    /// The nodes that a removed signer admitted, and that stay members.
    pub kept: Vec<String>,
    /// The nodes that lose their admissions with a removed signer.
    pub dropped: Vec<String>,
}

/// A request for a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// The time for which the token can be used, in milliseconds.
    pub expires_in_ms: u64,
    /// True if the new node becomes a signer.
    #[serde(default)]
    pub signer: bool,
}

/// A join token. It has no `Debug`, because it is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedToken {
    /// The value for `--join-token`.
    pub token: String,
    /// The time for which the token can be used, in milliseconds.
    pub expires_in_ms: u64,
}

/// The outcome of a revocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// The number of tokens that were still open.
    pub revoked: usize,
}
