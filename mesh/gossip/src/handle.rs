//! The handle that the rest of the program uses.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use portolan_identity::{Digest, NodeKey};
use portolan_model::NodeId;
use tokio::sync::{oneshot, watch};

use crate::{
    codec::records::{MAX_KEY, MAX_VALUE},
    config::Config,
    driver::{Command, Driver, Shared, StartError, StreamError, Tunnel, Visit, ask, visit},
    encryption::Secrets,
    keyring::{Key, KeyEntry, KeyError, KeyId, Keyring},
    question::{Answer, encode_call, encode_question},
    stats::Stats,
    table::log::RESERVED,
    view::View,
};

/// An error that lists the own records that were not published. All others were published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} not published: {}", count(.rejected), list(.rejected))]
pub struct RecordError {
    /// The keys of the unpublished records, each with the reason.
    pub rejected: Vec<(Bytes, Rejection)>,
}

fn count(rejected: &[(Bytes, Rejection)]) -> String {
    match rejected.len() {
        1 => "1 record was".to_owned(),
        count => format!("{count} records were"),
    }
}

fn list(rejected: &[(Bytes, Rejection)]) -> String {
    let shown = rejected.iter().take(5);
    let mut text: Vec<String> =
        shown.map(|(key, why)| format!("{:?}: {why}", key.escape_ascii().to_string())).collect();
    if rejected.len() > 5 {
        text.push("...".to_owned());
    }
    text.join("; ")
}

/// The reason why a record cannot be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The key is empty or starts with a zero byte. Gossip uses such keys itself.
    #[error("its key is empty or begins with a zero byte")]
    Reserved,
    /// The key is too long.
    #[error("its key is {0} bytes long, over the limit of {MAX_KEY}")]
    Key(usize),
    /// The value is too long.
    #[error("its value is {0} bytes long, over the limit of {MAX_VALUE}")]
    Value(usize),
    /// There are too many records.
    #[error("there are more than {0} records")]
    Count(usize),
}

/// Sends a request to the issuer of a token, and returns the answer. Sends it only if the node at `to` proves that it has
/// the key with the fingerprint `issuer`. Gossip need not run.
pub async fn call_issuer(
    (to, issuer): (SocketAddr, Digest),
    cluster: &str,
    key: &NodeKey,
    request: &[u8],
) -> Result<Bytes, StreamError> {
    visit(to, request, &Secrets::new(None, cluster.to_owned()), (key, Visit::Issuer(issuer))).await
}

/// A handle to a node's gossip. Clones refer to the same node.
#[derive(Debug, Clone)]
pub struct Gossip {
    shared: Arc<Shared>,
}

impl Gossip {
    /// Chooses the boot number and binds the sockets. Sends nothing until the driver runs.
    pub async fn start(config: Config) -> Result<(Self, Driver), StartError> {
        let (shared, driver) = Driver::start(config).await?;
        let shared = Arc::new(shared);
        Ok((Self { shared }, driver))
    }

    /// Returns the address that UDP and TCP are bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.local
    }

    /// Replaces this node's records with `own`. Gossip sends only the differences. If some records
    /// cannot be published, the error lists them, and the others are still published.
    pub fn set_records(&self, own: BTreeMap<Bytes, Bytes>) -> Result<(), RecordError> {
        let most = self.shared.limits.own_records();
        let mut rejected = Vec::new();
        let mut records = BTreeMap::new();
        for (key, value) in own {
            let reason = if key.first().is_none_or(|first| *first == RESERVED) {
                Rejection::Reserved
            } else if key.len() > MAX_KEY {
                Rejection::Key(key.len())
            } else if value.len() > MAX_VALUE {
                Rejection::Value(value.len())
            } else if records.len() >= most {
                Rejection::Count(most)
            } else {
                records.insert(key, value);
                continue;
            };
            rejected.push((key, reason));
        }
        self.shared.records.send_replace(Some(records));
        if rejected.is_empty() {
            return Ok(());
        }
        let count = rejected.len() as u64;
        self.shared.rejected.fetch_add(count, Ordering::Relaxed);
        Err(RecordError { rejected })
    }

    /// Returns a channel with the latest view of the cluster. It closes when the driver ends.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.shared.view.clone()
    }

    /// Returns the addresses at which the last stream of gossip has failed.
    pub fn failures(&self) -> crate::Failures {
        self.shared.failures.borrow().clone()
    }

    /// Adds seeds. The node retries them until they are members.
    pub fn join(&self, addrs: Vec<SocketAddr>) {
        // If the driver has ended, there is nothing to join.
        let _ = self.shared.commands.try_send(Command::Join(addrs));
    }

    /// Leaves the cluster. The other nodes drop this node's records at once. Waits until they have
    /// been told. The driver then ends.
    pub async fn leave(&self) {
        self.request(Command::Leave).await;
    }

    /// Tells the other nodes that this node stops and will start again within `time`. Until then
    /// they use its records although it is down. Waits until they have been told. The driver then
    /// ends.
    pub async fn pause(&self, time: Duration) {
        self.request(|done| Command::Pause(time, done)).await;
    }

    /// Returns the ids of the keys.
    pub async fn keyring_list(&self) -> Result<Vec<KeyEntry>, KeyError> {
        Ok(self.secrets().await.ok_or(KeyError::Ended)?.ring()?.list())
    }

    /// Adds a key that decrypts received packets. Install a new key on every node before any node
    /// encrypts with it.
    pub async fn keyring_install(&self, key: Key) -> Result<Vec<KeyEntry>, KeyError> {
        self.change_keys(|ring| ring.install(key)).await
    }

    /// Encrypts with this key from now on.
    pub async fn keyring_use(&self, id: KeyId) -> Result<Vec<KeyEntry>, KeyError> {
        self.change_keys(move |ring| ring.use_key(id)).await
    }

    /// Removes a key. Packets encrypted with it are dropped from now on.
    pub async fn keyring_remove(&self, id: KeyId) -> Result<Vec<KeyEntry>, KeyError> {
        self.change_keys(move |ring| ring.remove(id)).await
    }

    /// Changes the ring and its file. Another thread writes the file, so that gossip does not wait for the disk.
    async fn change_keys(
        &self,
        change: impl FnOnce(&mut Keyring) -> Result<(), KeyError> + Send + 'static,
    ) -> Result<Vec<KeyEntry>, KeyError> {
        let turn = Arc::clone(&self.shared.key_changes).lock_owned().await;
        let mut ring = self.secrets().await.ok_or(KeyError::Ended)?.ring()?.clone();
        let commands = self.shared.commands.clone();
        // This goes on if the caller stops waiting, so that the file and the ring stay the same.
        let changed = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            change(&mut ring)?;
            let list = ring.list();
            commands.blocking_send(Command::Keys(ring)).map_err(|_| KeyError::Ended)?;
            Ok(list)
        });
        changed.await.map_err(|_| KeyError::Ended)?
    }

    /// Returns the keys, or `None` if the driver has ended.
    async fn secrets(&self) -> Option<Secrets> {
        self.request(Command::Secrets).await
    }

    /// Sends a command and waits for its answer. Returns `None` if the driver has ended.
    async fn request<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (done, answer) = oneshot::channel();
        self.shared.commands.send(command(done)).await.ok()?;
        answer.await.ok()
    }

    /// Sends a question to the program on another node, and returns its answer. `to` is the address
    /// of that node's gossip.
    pub async fn ask(&self, to: SocketAddr, question: &[u8]) -> Result<Answer, StreamError> {
        let secrets = self.secrets().await.ok_or(StreamError::Closed)?;
        ask(to, &encode_question(question), &secrets).await
    }

    /// Sends a request about identities to another member, which gets it as a [`crate::Call`]. Returns the answer.
    pub async fn call(&self, to: SocketAddr, request: &[u8]) -> Result<Bytes, StreamError> {
        let secrets = self.secrets().await.ok_or(StreamError::Closed)?;
        Ok(ask(to, &encode_call(request), &secrets).await?.bytes)
    }

    /// Does the same for a key that has no admission yet. Both sides prove that they have the shared key.
    pub async fn call_with_shared_key(
        &self,
        to: SocketAddr,
        key: &NodeKey,
        request: &[u8],
    ) -> Result<Bytes, StreamError> {
        let secrets = self.secrets().await.filter(|secrets| secrets.ring().is_ok());
        visit(to, request, &secrets.ok_or(StreamError::Refused)?, (key, Visit::SharedKey)).await
    }

    /// Sets the tunnel through which streams reach members behind NAT.
    pub async fn set_tunnel(&self, tunnel: Tunnel) {
        // If the driver has ended, this node is leaving.
        let _ = self.shared.commands.send(Command::Tunnel(tunnel)).await;
    }

    /// Returns the address for [`Self::ask`] of a member that advertises `addr`.
    pub async fn stream_address(&self, node: NodeId, addr: SocketAddr) -> SocketAddr {
        self.request(|done| Command::StreamAddress(node, addr, done)).await.unwrap_or(addr)
    }

    /// Sends a datagram without content to a node. If it arrives, [`Gossip::last_heard`] on that
    /// node shows it.
    pub fn greet(&self, to: SocketAddr) {
        // If the driver has ended, this node is leaving.
        let _ = self.shared.commands.try_send(Command::Greet(to));
    }

    /// Returns the time since the last datagram from a node, or `None` if there was none.
    pub async fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.request(|done| Command::LastHeard(node, done)).await?
    }

    /// Returns the counters. Once the driver has ended, they are zero.
    pub async fn stats(&self) -> Stats {
        let mut stats = self.request(Command::Stats).await.unwrap_or_default();
        stats.records_rejected = self.shared.rejected.load(Ordering::Relaxed);
        stats
    }
}
