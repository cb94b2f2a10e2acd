//! Secrets, the keys of nodes, and digests.

use std::fmt;

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use hkdf::Hkdf;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use x25519_dalek::StaticSecret;

use crate::wire;

/// 32 random bytes. `Debug` does not show them, but serialisation does.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(#[serde(with = "wire")] pub(crate) [u8; 32]);

impl Secret {
    /// Wraps bytes from the system's random generator.
    pub const fn new(random: [u8; 32]) -> Self {
        Self(random)
    }

    /// Returns a digest that identifies the secret, and does not help to guess it.
    pub fn digest(&self) -> Digest {
        Digest::of("secret", [self.0.as_slice()])
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The private key of a node: an Ed25519 key for signatures, and an X25519 key for gossip.
#[derive(Clone)]
pub struct NodeKey {
    seed: Secret,
    signing: SigningKey,
    exchange: StaticSecret,
    public: PublicKey,
}

impl NodeKey {
    /// Derives both keys from one secret.
    pub fn new(seed: Secret) -> Self {
        let signing = SigningKey::from_bytes(&derive(&seed.0, &[b"signing"]));
        let exchange = StaticSecret::from(derive(&seed.0, &[b"exchange"]));
        let public = PublicKey {
            signing: signing.verifying_key().to_bytes(),
            exchange: x25519_dalek::PublicKey::from(&exchange).to_bytes(),
        };
        Self { seed, signing, exchange, public }
    }

    /// Returns the secret to store.
    pub const fn seed(&self) -> &Secret {
        &self.seed
    }

    /// Returns the public key.
    pub const fn public(&self) -> PublicKey {
        self.public
    }

    /// Returns the private X25519 key, for a Noise handshake.
    pub fn exchange_secret(&self) -> &[u8; 32] {
        self.exchange.as_bytes()
    }

    /// Returns the key that only this node and `other` can compute. Returns `None` if `other` is a point of low order,
    /// with which anybody could (RFC 7748, section 6.1).
    pub fn pair_key(&self, other: &PublicKey) -> Option<[u8; 32]> {
        let shared = self.exchange.diffie_hellman(&other.exchange.into());
        let (low, high) = (self.public.min(*other), self.public.max(*other));
        let info: [&[u8]; 3] = [b"pair", &low.to_bytes(), &high.to_bytes()];
        shared.was_contributory().then(|| derive(shared.as_bytes(), &info))
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.signing.sign(message).to_bytes()
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.public.fingerprint())
    }
}

/// The public key of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey {
    /// The Ed25519 key.
    #[serde(with = "wire")]
    pub signing: [u8; 32],
    /// The X25519 key.
    #[serde(with = "wire")]
    pub exchange: [u8; 32],
}

impl PublicKey {
    /// Returns the digest of both halves.
    pub fn fingerprint(&self) -> Digest {
        Digest::of("key", [self.signing.as_slice(), &self.exchange])
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [self.signing, self.exchange].concat()
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8; 64]) -> bool {
        VerifyingKey::from_bytes(&self.signing)
            .and_then(|key| key.verify_strict(message, &Signature::from_bytes(signature)))
            .is_ok()
    }
}

/// The first 160 bits of a SHA-256. It identifies a key, a statement, a token or a set of statements.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest(#[serde(with = "wire")] pub(crate) [u8; 20]);

impl Digest {
    /// Hashes parts for one purpose. Only the last part may vary in length.
    pub(crate) fn of<'a>(purpose: &str, parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut hash = Sha256::new().chain_update(format!("portolan identity {purpose}\0"));
        parts.into_iter().for_each(|part| hash.update(part));
        let hash: [u8; 32] = hash.finalize().into();
        Self(hash.first_chunk().copied().unwrap_or_default())
    }

    /// Returns the first bytes, which are enough to tell honest keys apart.
    pub const fn prefix(&self) -> [u8; 4] {
        let [a, b, c, d, ..] = self.0;
        [a, b, c, d]
    }
}

/// Shows the first 64 bits, in hexadecimal.
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(8).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn derive(secret: &[u8; 32], info: &[&[u8]]) -> [u8; 32] {
    let mut key = [0; 32];
    let hkdf = Hkdf::<Sha256>::new(Some(b"portolan identity 1"), secret);
    let expanded = hkdf.expand_multi_info(info, &mut key);
    debug_assert!(expanded.is_ok(), "HKDF fails only above 8160 bytes");
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_nodes_of_a_pair_have_its_key() {
        let [a, b, c] = [1, 2, 3].map(|byte| NodeKey::new(Secret::new([byte; 32])));
        let pair = a.pair_key(&b.public()).unwrap();
        assert_eq!(b.pair_key(&a.public()), Some(pair));
        assert_ne!(c.pair_key(&a.public()), Some(pair));
        assert_eq!(a.pair_key(&PublicKey { exchange: [0; 32], ..b.public() }), None);
    }

    #[test]
    fn debug_output_has_no_secret() {
        let key = NodeKey::new(Secret::new([77; 32]));
        let expected = format!("NodeKey({}) Secret", key.public().fingerprint());
        assert_eq!(format!("{key:?} {:?}", key.seed()), expected);
    }
}
