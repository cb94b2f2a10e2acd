//! Encryption, authentication and replay protection of datagrams.
//!
//! The format is `version 1 | key id 4 | sender 16 | session 8 | counter 8 | ciphertext | tag 16`.
//! Each process chooses a random session number when it starts and after a pause, and derives its encryption key from
//! it. So a simple counter never repeats a nonce. The header and the cluster's name are
//! authenticated, too.
//!
//! Version 1 uses the shared key. Version 2 uses the key of the pair of nodes, which follows from their identities, and
//! its key id is that of the sender's public key.

mod pairs;
mod window;

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::{Buf, BufMut, Bytes};
use chacha20poly1305::{
    ChaCha20Poly1305, KeyInit, Nonce,
    aead::{Aead, Payload},
};
use hkdf::Hkdf;
use portolan_identity::message::Stage;
use portolan_model::NodeId;
use sha2::Sha256;

use crate::{
    codec::{get_array, get_node, get_u8, get_u64},
    keyring::{Key, KeyError, KeyId, Keyring},
    trust::{Credentials, Trust},
};
use pairs::Pairs;
use window::Window;

/// The version of the encrypted format and its content.
pub(crate) const VERSION: u8 = 1;
/// The same between nodes with identities.
pub(crate) const PAIRED: u8 = 2;
const HEAD: usize = 1 + 4 + 16 + 8 + 8;
const TAG: usize = 16;
/// The number of sessions per sender for which counters are remembered. A sender has several after
/// a restart, or if another node has the same name.
const SESSIONS: usize = 4;
/// The number of further sessions, of all senders, of which only the highest counter is remembered.
const RETIRED: usize = 4096;
/// The time between two datagrams, by the wall clock, after which the machine may have been restored with its memory.
const PAUSE: Duration = Duration::from_secs(3);

/// The reason why a datagram was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DatagramError {
    /// The datagram is too short.
    Malformed,
    /// The datagram has another version.
    Version(u8),
    /// The node does not have the key.
    UnknownKey(KeyId),
    /// The sender is no member, or uses the shared key although that no longer counts.
    NotAdmitted,
    /// The datagram is forged, damaged, or from another cluster.
    Decrypt,
    /// The datagram arrived before, or is too old to check for that.
    Replay,
}

/// The node's keys, and the cluster's name.
#[derive(Debug, Clone)]
pub(crate) struct Secrets {
    ring: Option<Keyring>,
    trust: Trust,
    cluster: String,
}

impl Secrets {
    pub(crate) fn new(ring: Option<Keyring>, cluster: String) -> Self {
        Self { ring, trust: Trust::default(), cluster }
    }

    pub(crate) fn with_trust(self, trust: Trust) -> Self {
        Self { trust, ..self }
    }

    pub(crate) fn trust(&self) -> &Trust {
        &self.trust
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(crate) fn ring(&self) -> Result<&Keyring, KeyError> {
        let has_identity = || self.trust.stage().is_some();
        let lack = || if has_identity() { KeyError::Identities } else { KeyError::Insecure };
        self.ring.as_ref().ok_or_else(lack)
    }

    /// Returns the id and the bytes of the key for sending. Without a ring this is a well-known
    /// key, which still filters damaged packets and other clusters.
    pub(crate) fn primary(&self) -> (KeyId, [u8; 32]) {
        let primary = self.ring.as_ref().and_then(Keyring::primary);
        primary.map_or((INSECURE, [0; 32]), |key| (key.id(), *key.bytes()))
    }

    pub(crate) fn get(&self, id: KeyId) -> Option<[u8; 32]> {
        match &self.ring {
            Some(ring) => ring.get(id).map(Key::bytes).copied(),
            None => (id == INSECURE).then_some([0; 32]),
        }
    }
}

/// The id of the well-known key of nodes without a ring.
const INSECURE: KeyId = KeyId::from_bytes([0; 4]);

/// Derives a key for a single purpose.
pub(crate) fn derive<const N: usize>(key: &[u8; 32], salt: &[u8], info: &[&[u8]]) -> [u8; N] {
    let mut derived = [0; N];
    let expanded = Hkdf::<Sha256>::new(Some(salt), key).expand_multi_info(info, &mut derived);
    // HKDF fails only above 8160 bytes.
    debug_assert!(expanded.is_ok(), "HKDF gives {N} bytes");
    derived
}

/// Encrypts and decrypts datagrams.
pub(crate) struct DatagramCipher {
    secrets: Secrets,
    me: NodeId,
    session: u64,
    counter: u64,
    sending: (KeyId, ChaCha20Poly1305),
    pairs: Option<Pairs>,
    sessions: BTreeMap<(NodeId, u64), Session>,
    retired: Retired,
    last_sent: Option<SystemTime>,
    uses: u64,
    max_senders: usize,
}

/// The sessions that had to make room.
#[derive(Default)]
struct Retired {
    /// The highest counter of each.
    counters: BTreeMap<(NodeId, u64), u64>,
    order: VecDeque<(NodeId, u64)>,
}

struct Session {
    window: Window,
    /// The ciphers, each with the key from which it is derived.
    ciphers: Vec<([u8; 32], ChaCha20Poly1305)>,
    used: u64,
}

impl DatagramCipher {
    /// Creates the state of one session. This node must not have used `session` before.
    /// `max_senders` limits the number of senders whose counters are remembered.
    pub(crate) fn new(secrets: Secrets, me: NodeId, session: u64, max_senders: usize) -> Self {
        let (id, key) = secrets.primary();
        let cipher = session_cipher(&key, &secrets.cluster, me, session);
        Self {
            secrets,
            me,
            session,
            counter: 0,
            sending: (id, cipher),
            pairs: None,
            sessions: BTreeMap::new(),
            retired: Retired::default(),
            last_sent: None,
            uses: 0,
            max_senders,
        }
    }

    pub(crate) fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Changes the ring, and drops ciphers of removed keys.
    pub(crate) fn set_ring(&mut self, ring: Keyring) {
        self.secrets.ring = Some(ring);
        self.derive_sending();
        self.sessions.values_mut().for_each(|session| session.ciphers.clear());
    }

    /// Begins a new session if the clock has leapt since the last call. A machine that is restored with its memory would
    /// use its nonces again, and its peers would drop its datagrams as replays. Call this before each datagram.
    pub(crate) fn mind_the_clock(&mut self, now: SystemTime, random: impl FnOnce() -> u64) {
        let Some(last) = self.last_sent.replace(now) else { return };
        if now.duration_since(last).unwrap_or_else(|back| back.duration()) > PAUSE {
            // The kernel's random numbers may have been restored too.
            let clock = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
            (self.session, self.counter) = (random() ^ clock, 0);
            self.derive_sending();
        }
    }

    fn derive_sending(&mut self) {
        let (id, key) = self.secrets.primary();
        self.sending = (id, session_cipher(&key, &self.secrets.cluster, self.me, self.session));
    }

    /// Takes over a change of the node's identity or of the members.
    pub(crate) fn set_credentials(&mut self, credentials: &Credentials) {
        self.pairs = Some(Pairs::new(credentials, self.pairs.take()));
    }

    /// Encrypts a datagram for a node. Returns `None` if identities are required and the node is no member.
    pub(crate) fn seal_for(&mut self, node: Option<NodeId>, body: &[u8]) -> Option<Bytes> {
        let Some(pairs) = self.pairs.as_ref().filter(|pairs| pairs.stage >= Stage::Sending) else {
            return Some(self.seal(body));
        };
        let Some((_, key)) = node.and_then(|node| pairs.get(node)) else {
            return (pairs.stage < Stage::Required).then(|| self.seal(body));
        };
        self.counter += 1;
        let cipher = session_cipher(&key, &self.secrets.cluster, self.me, self.session);
        Some(self.encrypt(PAIRED, pairs.id, &cipher, body))
    }

    /// Encrypts a datagram with the shared key.
    fn seal(&mut self, body: &[u8]) -> Bytes {
        self.counter += 1;
        self.encrypt(VERSION, self.sending.0, &self.sending.1, body)
    }

    fn encrypt(&self, version: u8, id: KeyId, cipher: &ChaCha20Poly1305, body: &[u8]) -> Bytes {
        let mut packet = Vec::with_capacity(HEAD + body.len() + TAG);
        packet.put_u8(version);
        packet.put_slice(id.as_bytes());
        packet.put_slice(self.me.as_bytes());
        packet.put_u64(self.session);
        packet.put_u64(self.counter);
        let aad = associated(&packet, &self.secrets.cluster);
        let payload = Payload { msg: body, aad: &aad };
        // Encryption fails only above 256 GiB.
        let encrypted = cipher.encrypt(&nonce(self.counter), payload);
        packet.extend_from_slice(&encrypted.unwrap_or_default());
        packet.into()
    }

    /// Checks and decrypts a datagram. The cheapest checks come first.
    pub(crate) fn open(&mut self, packet: &[u8]) -> Result<(NodeId, Bytes), DatagramError> {
        if packet.len() < HEAD + TAG {
            return Err(DatagramError::Malformed);
        }
        let (head, encrypted) = packet.split_at(HEAD);
        let mut buf = head;
        let version = get_u8(&mut buf).map_err(|_| DatagramError::Malformed)?;
        if version != VERSION && version != PAIRED {
            return Err(DatagramError::Version(version));
        }
        let id = KeyId::from_bytes(get_array(&mut buf).map_err(|_| DatagramError::Malformed)?);
        let sender = get_node(&mut buf).map_err(|_| DatagramError::Malformed)?;
        let session = get_u64(&mut buf).map_err(|_| DatagramError::Malformed)?;
        let counter = get_u64(&mut buf).map_err(|_| DatagramError::Malformed)?;
        debug_assert!(!buf.has_remaining(), "the head is read whole");
        let key = match &self.pairs {
            Some(pairs) if version == PAIRED => {
                let pair = pairs.get(sender).filter(|(known, _)| *known == id);
                pair.ok_or(DatagramError::NotAdmitted)?.1
            }
            Some(pairs) if pairs.stage == Stage::Required => {
                return Err(DatagramError::NotAdmitted);
            }
            None if version == PAIRED => return Err(DatagramError::NotAdmitted),
            _ => self.secrets.get(id).ok_or(DatagramError::UnknownKey(id))?,
        };

        let known = self.sessions.get(&(sender, session));
        let cached = known.and_then(|s| s.ciphers.iter().find(|(known, _)| *known == key));
        let fresh;
        let cipher = if let Some((_, cipher)) = cached {
            cipher
        } else {
            fresh = session_cipher(&key, &self.secrets.cluster, sender, session);
            &fresh
        };
        let aad = associated(head, &self.secrets.cluster);
        let payload = Payload { msg: encrypted, aad: &aad };
        let body = cipher.decrypt(&nonce(counter), payload).map_err(|_| DatagramError::Decrypt)?;

        // Remember senders only now, so that forged datagrams use no memory.
        let unknown = cached.is_none().then(|| cipher.clone());
        self.uses += 1;
        let uses = self.uses;
        let highest = self.retired.counters.get(&(sender, session)).copied();
        if known.is_none() {
            if highest >= Some(counter) {
                return Err(DatagramError::Replay);
            }
            self.make_room(sender);
        }
        let entry = self.sessions.entry((sender, session)).or_insert_with(|| Session {
            window: highest.map_or_else(Window::default, Window::above),
            ciphers: Vec::new(),
            used: 0,
        });
        entry.used = uses;
        entry.ciphers.extend(unknown.map(|cipher| (key, cipher)));
        if entry.window.admit(counter) {
            Ok((sender, body.into()))
        } else {
            Err(DatagramError::Replay)
        }
    }

    fn make_room(&mut self, sender: NodeId) {
        let same = self.sessions.range((sender, 0)..=(sender, u64::MAX));
        let same: Vec<_> = same.map(|(id, s)| (s.used, *id)).collect();
        let oldest = if same.len() >= SESSIONS {
            same.into_iter().min()
        } else if self.sessions.len() >= self.max_senders * 2 {
            self.sessions.iter().map(|(id, s)| (s.used, *id)).min()
        } else {
            None
        };
        let Some((id, session)) = oldest.and_then(|(_, id)| self.sessions.remove_entry(&id)) else {
            return;
        };
        let Retired { counters, order } = &mut self.retired;
        if counters.insert(id, session.window.highest()).is_none() {
            order.push_back(id);
        }
        if order.len() > RETIRED
            && let Some(first) = order.pop_front()
        {
            counters.remove(&first);
        }
    }
}

fn session_cipher(key: &[u8; 32], cluster: &str, sender: NodeId, session: u64) -> ChaCha20Poly1305 {
    let derived: [u8; 32] = derive(
        key,
        b"portolan gossip datagram 1",
        &[sender.as_bytes(), &session.to_be_bytes(), cluster.as_bytes()],
    );
    ChaCha20Poly1305::new(&derived.into())
}

fn associated(head: &[u8], cluster: &str) -> Vec<u8> {
    [head, cluster.as_bytes()].concat()
}

pub(crate) fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    for (to, from) in nonce.iter_mut().zip(counter.to_le_bytes()) {
        *to = from;
    }
    nonce.into()
}

#[cfg(test)]
mod tests;
