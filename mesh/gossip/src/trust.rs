//! The identities that a node trusts. Gossip and the program share them.

use std::{
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use bytes::Bytes;
use portolan_identity::{
    NodeKey, PublicKey, Role, Roster, Statement,
    message::{Restriction, Stage},
};
use portolan_model::{NodeId, Roles};
use tokio::sync::{mpsc, watch};

use crate::question::Question;

/// The key of the record that holds a node's note. Programs of all versions ignore it.
pub(crate) const NOTE: Bytes = Bytes::from_static(b"~identity");
/// The maximum number of calls that wait for the program.
const CALLS: usize = 16;

/// A node's key, and its knowledge of the others.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The node's key.
    pub key: NodeKey,
    /// The admissions and removals.
    pub roster: Roster,
    /// The stage, which says what the shared key still counts for.
    pub stage: Stage,
    /// The last command about the powers of workers.
    pub restriction: Restriction,
}

impl Credentials {
    /// Returns true if this node and the owner of `other` are both members.
    pub fn admits(&self, other: &PublicKey) -> bool {
        [&self.key.public(), other].iter().all(|key| self.roster.member_with(key).is_some())
    }

    /// Returns true if this node is a member.
    pub fn is_member(&self) -> bool {
        self.admits(&self.key.public())
    }

    /// Returns the roles of the members.
    pub fn roles(&self) -> Roles {
        let restriction = self.restriction.is_on.then_some(self.restriction.number);
        let mut roles = Roles { restriction, ..Roles::default() };
        for (node, member) in self.roster.members() {
            if member.role() == Role::Signer {
                roles.signers.insert(*node, member.name.clone());
                roles.manager_ids.extend(member.swarm.clone().map(|it| it.node));
            } else {
                roles.workers.insert(*node, member.swarm.clone().map(|it| it.node));
            }
        }
        let admitted = self.roster.admissions().map(|it| NodeId::of_name(&it.name));
        roles.removed = admitted.filter(|it| !self.roster.members().contains_key(it)).collect();
        roles
    }
}

/// A request about identities from another node.
#[derive(Debug)]
pub struct Call {
    /// The proof that the sender has given.
    pub caller: Caller,
    /// The address from which the connection comes.
    pub addr: SocketAddr,
    /// The request.
    pub question: Question,
}

/// The proof that the other end of a stream has given. It has the private half of each key here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// It is a member by the shared key.
    Shared,
    /// It is a member by its own key.
    Member(PublicKey),
    /// It may be anybody.
    Guest(PublicKey),
    /// It has the shared key, which does not make it a member.
    KeyHolder(PublicKey),
}

/// A handle to the [`Credentials`] of a node. A change takes effect in gossip at once. Without credentials, gossip uses
/// only the shared key. Clones refer to the same state.
#[derive(Debug, Clone)]
pub struct Trust {
    credentials: watch::Sender<Option<Credentials>>,
    pub(crate) note: watch::Sender<Option<Bytes>>,
    pub(crate) refusal: watch::Sender<Option<SocketAddr>>,
    pub(crate) stranger: watch::Sender<Option<(IpAddr, Instant)>>,
    pub(crate) calls: mpsc::Sender<Call>,
}

/// The trust of a node that never has an identity.
impl Default for Trust {
    fn default() -> Self {
        Self::new(None).0
    }
}

impl Trust {
    /// Returns the handle, and the channel with the calls of other nodes.
    pub fn new(credentials: Option<Credentials>) -> (Self, mpsc::Receiver<Call>) {
        let (calls, inbox) = mpsc::channel(CALLS);
        let (note, refusal, stranger) = Default::default();
        (
            Self { credentials: watch::Sender::new(credentials), note, refusal, stranger, calls },
            inbox,
        )
    }

    /// Reads the credentials, if there are any. `read` must not use this handle.
    pub fn read<T>(&self, read: impl FnOnce(&Credentials) -> T) -> Option<T> {
        self.credentials.borrow().as_ref().map(read)
    }

    /// Changes the credentials, if there are any. `change` must not use this handle.
    pub fn change<T>(&self, change: impl FnOnce(&mut Credentials) -> T) -> Option<T> {
        let state = |it: &Credentials| {
            (it.roster.log().len(), it.roster.awaited_root(), it.stage, it.restriction)
        };
        let mut result = None;
        self.credentials.send_if_modified(|credentials| {
            let Some(credentials) = credentials else { return false };
            let before = state(credentials);
            result = Some(change(credentials));
            state(credentials) != before
        });
        result
    }

    /// Gives the node new credentials.
    pub fn replace(&self, credentials: Credentials) {
        self.credentials.send_replace(Some(credentials));
    }

    /// Adds the valid ones of some statements to the roster.
    pub fn merge(&self, statements: &[Statement]) {
        self.change(|credentials| credentials.roster.merge(statements));
    }

    /// Returns a channel that reports each change of the credentials.
    pub fn changes(&self) -> watch::Receiver<Option<Credentials>> {
        self.credentials.subscribe()
    }

    /// Sets the note that gossip publishes with this node's records. [`crate::View::note`] returns it on all nodes.
    pub fn set_note(&self, note: Option<Bytes>) {
        self.note.send_if_modified(|known| std::mem::replace(known, note) != *known);
    }

    /// Returns a channel with the first node that has refused the shared key, because it requires identities.
    pub fn refusal(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.refusal.subscribe()
    }

    /// Returns the last address that has acted as a member without an admission, and the time. Nothing of it is proven.
    pub fn stranger(&self) -> Option<(IpAddr, Instant)> {
        *self.stranger.borrow()
    }

    pub(crate) fn stage(&self) -> Option<Stage> {
        self.read(|credentials| credentials.stage)
    }

    /// Returns the member at the other end of a stream, if it has shown its own key.
    pub(crate) fn node_of(&self, caller: Caller) -> Option<NodeId> {
        let Caller::Member(key) = caller else { return None };
        self.read(|own| own.roster.member_with(&key).map(|it| NodeId::of_name(&it.name)))?
    }

    /// Returns true if a stream may go on. A removal also ends the streams that are open.
    pub(crate) fn allows(&self, caller: Caller) -> bool {
        match caller {
            Caller::Shared => self.stage() != Some(Stage::Required),
            Caller::Member(key) => self.read(|own| own.admits(&key)).unwrap_or(false),
            Caller::Guest(_) | Caller::KeyHolder(_) => true,
        }
    }
}
