//! The keys that this node shares with one other member each.

use std::{cell::OnceCell, collections::BTreeMap};

use portolan_identity::{NodeKey, PublicKey, message::Stage};
use portolan_model::NodeId;

use crate::{keyring::KeyId, trust::Credentials};

/// The driver's copy of the credentials, so that a datagram takes no lock.
pub(super) struct Pairs {
    own: NodeKey,
    /// The id by which others recognise this node's key.
    pub(super) id: KeyId,
    pub(super) stage: Stage,
    members: BTreeMap<NodeId, Pair>,
}

struct Pair {
    public: PublicKey,
    id: KeyId,
    /// The key of the pair. It is computed at its first use, so a forger causes at most one X25519 for each member.
    key: OnceCell<Option<[u8; 32]>>,
}

impl Pairs {
    /// Copies the credentials. Keeps the keys that `before` has computed.
    pub(super) fn new(credentials: &Credentials, before: Option<Self>) -> Self {
        let own = credentials.key.clone();
        let before = before.filter(|before| before.own.public() == own.public());
        let mut before = before.map(|before| before.members).unwrap_or_default();
        let members = credentials.roster.members().iter();
        let members = members.filter(|(_, member)| credentials.admits(&member.key));
        let members = members.map(|(node, member)| {
            let known = before.remove(node).filter(|pair| pair.public == member.key);
            let new = || Pair { public: member.key, id: id_of(&member.key), key: OnceCell::new() };
            (*node, known.unwrap_or_else(new))
        });
        Self { id: id_of(&own.public()), stage: credentials.stage, members: members.collect(), own }
    }

    /// Returns the id of a member's public key, and the key of the pair.
    pub(super) fn get(&self, node: NodeId) -> Option<(KeyId, [u8; 32])> {
        let pair = self.members.get(&node)?;
        Some((pair.id, (*pair.key.get_or_init(|| self.own.pair_key(&pair.public)))?))
    }
}

fn id_of(key: &PublicKey) -> KeyId {
    KeyId::from_bytes(key.fingerprint().prefix())
}
