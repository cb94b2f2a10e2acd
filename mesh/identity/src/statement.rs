//! Signed statements, and their bytes.
//!
//! A statement is `kind 1 | grant 20 | content | signature 64`. A root has no grant. Numbers are big endian, and names
//! and lists follow their lengths.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    key::{Digest, NodeKey, PublicKey},
    wire::{self, Malformed, Reader, put_name},
};

/// The text before the signed bytes, so that a signature serves no other purpose.
const CONTEXT: &[u8] = b"portolan statement 1\0";

const ROOT: u8 = 1;
const ADMISSION: u8 = 2;
const REMOVAL: u8 = 3;
const DEMOTION: u8 = 4;

/// A statement with a signature. Only a [`crate::Roster`] checks the signature. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement(Arc<Signed>);

#[derive(Debug, PartialEq, Eq)]
struct Signed {
    id: Digest,
    grant: Option<Digest>,
    content: Content,
    body: Vec<u8>,
    signature: [u8; 64],
}

/// The content of a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A key belongs to the cluster. An admission with the role of a signer is also called a grant.
    Admission(Admission),
    /// A key is out of the cluster for ever.
    Removal {
        /// The removed key.
        key: PublicKey,
        /// True if the same node of a Swarm may get another key admitted.
        may_return: bool,
        /// The statements of this key that stay valid.
        keep: BTreeSet<Digest>,
    },
    /// A grant allows no further statements. Its key stays a member.
    Demotion {
        /// The id of the grant.
        grant: Digest,
        /// The statements under this grant that stay valid.
        keep: BTreeSet<Digest>,
    },
}

/// The binding of a name to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// The node's name.
    pub name: String,
    /// The node's key.
    pub key: PublicKey,
    /// The node's rights.
    pub role: Role,
    /// The node's place in a Swarm, if a manager has confirmed it.
    pub swarm: Option<SwarmNode>,
    /// The signer's time, in Unix milliseconds. It only orders admissions: they do not expire.
    pub at_ms: u64,
}

/// The rights of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The node takes part in gossip.
    Member,
    /// The node also admits and removes nodes.
    Signer,
}

/// A node of a Docker Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmNode {
    /// Docker's id of the Swarm.
    pub swarm: String,
    /// Docker's id of the node.
    pub node: String,
}

impl Statement {
    /// Signs content under a grant. Without a grant, a signer admits itself: that statement is a root.
    pub(crate) fn sign(
        key: &NodeKey,
        grant: Option<Digest>,
        content: &Content,
    ) -> Result<Self, Malformed> {
        let mut bytes = encode(grant, content);
        bytes.extend(key.sign(&[CONTEXT, &bytes].concat()));
        // The parser refuses what other nodes would refuse, such as a wrong name.
        Self::parse(&bytes).ok().filter(|parsed| parsed.content() == content).ok_or(Malformed)
    }

    /// Parses a statement, without checking its signature.
    pub fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let (body, signature) = bytes.split_last_chunk::<64>().ok_or(Malformed)?;
        let mut reader = Reader(body);
        let kind = reader.byte()?;
        let grant = if kind == ROOT { None } else { Some(Digest(reader.array()?)) };
        let content = match kind {
            ROOT | ADMISSION => Content::Admission(Admission {
                name: reader.name()?,
                key: key(&mut reader)?,
                role: if reader.flag()? { Role::Signer } else { Role::Member },
                swarm: if reader.flag()? {
                    Some(SwarmNode { swarm: reader.name()?, node: reader.name()? })
                } else {
                    None
                },
                at_ms: u64::from_be_bytes(reader.array()?),
            }),
            REMOVAL => Content::Removal {
                key: key(&mut reader)?,
                may_return: reader.flag()?,
                keep: digests(&mut reader)?,
            },
            DEMOTION => {
                Content::Demotion { grant: Digest(reader.array()?), keep: digests(&mut reader)? }
            }
            _ => return Err(Malformed),
        };
        reader.finish()?;
        // The id covers the signature, which nobody can predict. So nobody can prepare two statements with one id.
        let id = Digest::of("statement", [bytes]);
        Ok(Self(Arc::new(Signed {
            id,
            grant,
            content,
            body: body.to_vec(),
            signature: *signature,
        })))
    }

    /// Returns the bytes that [`Self::parse`] takes.
    pub fn to_bytes(&self) -> Vec<u8> {
        [self.0.body.as_slice(), &self.0.signature].concat()
    }

    /// Joins statements, each after its length of 4 bytes.
    pub fn encode_list(statements: &[Self]) -> Vec<u8> {
        let mut list = Vec::new();
        for bytes in statements.iter().map(Self::to_bytes) {
            list.extend((bytes.len() as u32).to_be_bytes());
            list.extend(bytes);
        }
        list
    }

    /// Parses the result of [`Self::encode_list`].
    pub fn parse_list(bytes: &[u8]) -> Result<Vec<Self>, Malformed> {
        let (mut reader, mut statements) = (Reader(bytes), Vec::new());
        while !reader.0.is_empty() {
            let length = u32::from_be_bytes(reader.array()?);
            statements.push(Self::parse(reader.take(length as usize)?)?);
        }
        Ok(statements)
    }

    /// Returns the digest of the whole statement.
    pub fn id(&self) -> Digest {
        self.0.id
    }

    /// Returns the content.
    pub fn content(&self) -> &Content {
        &self.0.content
    }

    /// Returns the content if it is an admission.
    pub fn admission(&self) -> Option<&Admission> {
        match self.content() {
            Content::Admission(admission) => Some(admission),
            Content::Removal { .. } | Content::Demotion { .. } => None,
        }
    }

    /// Returns the id of the admission that made the author a signer, or `None` for a root.
    pub(crate) fn grant(&self) -> Option<Digest> {
        self.0.grant
    }

    pub(crate) fn is_signed_by(&self, key: &PublicKey) -> bool {
        key.has_signed(&[CONTEXT, &self.0.body].concat(), &self.0.signature)
    }
}

impl TryFrom<Vec<u8>> for Statement {
    type Error = Malformed;

    fn try_from(bytes: Vec<u8>) -> Result<Self, Malformed> {
        Self::parse(&bytes)
    }
}

impl Serialize for Statement {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        wire::serialize(&self.to_bytes(), to)
    }
}

impl<'de> Deserialize<'de> for Statement {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        wire::deserialize(from)
    }
}

fn encode(grant: Option<Digest>, content: &Content) -> Vec<u8> {
    let mut bytes = vec![match content {
        Content::Admission(_) if grant.is_none() => ROOT,
        Content::Admission(_) => ADMISSION,
        Content::Removal { .. } => REMOVAL,
        Content::Demotion { .. } => DEMOTION,
    }];
    bytes.extend(grant.iter().flat_map(|grant| grant.0));
    let keep = match content {
        Content::Admission(Admission { name, key, role, swarm, at_ms }) => {
            put_name(&mut bytes, name);
            bytes.extend(key.to_bytes());
            bytes.extend([*role == Role::Signer, swarm.is_some()].map(u8::from));
            if let Some(SwarmNode { swarm, node }) = swarm {
                put_name(&mut bytes, swarm);
                put_name(&mut bytes, node);
            }
            bytes.extend(at_ms.to_be_bytes());
            return bytes;
        }
        Content::Removal { key, may_return, keep } => {
            bytes.extend(key.to_bytes());
            bytes.push(u8::from(*may_return));
            keep
        }
        Content::Demotion { grant, keep } => {
            bytes.extend(grant.0);
            keep
        }
    };
    // A roster has fewer statements than this field can count.
    bytes.extend((keep.len() as u16).to_be_bytes());
    bytes.extend(keep.iter().flat_map(|id| id.0));
    bytes
}

fn key(reader: &mut Reader<'_>) -> Result<PublicKey, Malformed> {
    Ok(PublicKey { signing: reader.array()?, exchange: reader.array()? })
}

fn digests(reader: &mut Reader<'_>) -> Result<BTreeSet<Digest>, Malformed> {
    (0..reader.short()?).map(|_| reader.array().map(Digest)).collect()
}
