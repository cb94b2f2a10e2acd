//! Join tokens, and what their issuer remembers of them.
//!
//! A token is [`PREFIX`] and the base64url of `secret 32 | issuer 20 | cluster 20 | ports 4 | cluster's name |
//! addresses | checksum 4`. Only the issuer redeems it, so "once" needs no agreement between nodes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use portolan_model::{Explain, Mistake};
use serde::{Deserialize, Serialize};

use crate::{
    key::{Digest, Secret},
    statement::Role,
    wire::{Malformed, Reader, put_name},
};

const PREFIX: &str = "portolan1_";
/// The maximum number of characters of a token.
const MAX_LENGTH: usize = 512;
/// The maximum number of open tokens of one signer.
const MAX_OPEN: usize = 4096;

/// All that a new node needs to join a cluster. `Debug` does not show the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The proof that the node may join.
    pub secret: Secret,
    /// The fingerprint of the issuer's key. The node gives the secret to nobody else.
    pub issuer: Digest,
    /// The id of the cluster.
    pub cluster_id: Digest,
    /// The name of the cluster.
    pub cluster: String,
    /// The port of gossip.
    pub gossip_port: u16,
    /// The port of the overlay.
    pub data_path_port: u16,
    /// The addresses of the issuer's gossip. There is at least one.
    pub addresses: Vec<SocketAddr>,
}

/// An error of a token. No message contains the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum TokenError {
    /// The text does not begin as a token does.
    Other,
    /// The checksum or a field is wrong.
    Damaged,
    /// The issuer has no such token.
    Spent,
    /// The issuer has too many tokens.
    TooMany,
}

impl Explain for TokenError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Other => Mistake::new(
                format!("not a join token: tokens start with {PREFIX}"),
                "get one with `portolan join-token`",
            ),
            Self::Damaged => {
                Mistake::new("the join token is incomplete or has a typo", "copy it again")
            }
            Self::Spent => Mistake::new(
                "the join token was already used, has expired or was revoked",
                "get a new one with `portolan join-token`",
            ),
            Self::TooMany => Mistake::new(
                format!("this node has {MAX_OPEN} open tokens"),
                "revoke them with `portolan join-token --revoke`",
            ),
        }
    }
}

impl Token {
    /// Returns the text that the operator copies. Do not log it.
    pub fn reveal(&self) -> String {
        let mut bytes = [self.secret.0.as_slice(), &self.issuer.0, &self.cluster_id.0].concat();
        bytes
            .extend([self.gossip_port, self.data_path_port].into_iter().flat_map(u16::to_be_bytes));
        put_name(&mut bytes, &self.cluster);
        for address in &self.addresses {
            bytes.push(u8::from(address.is_ipv6()));
            match address.ip() {
                IpAddr::V4(ip) => bytes.extend(ip.octets()),
                IpAddr::V6(ip) => bytes.extend(ip.octets()),
            }
            bytes.extend(address.port().to_be_bytes());
        }
        bytes.extend(checksum(&bytes));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses the bytes of a token that lack only the checksum, for a fuzz target.
    #[cfg(feature = "fuzzing")]
    pub fn fuzz(bytes: &[u8]) -> Option<Self> {
        Self::parse(&[bytes, &checksum(bytes)].concat()).ok()
    }

    fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let checked = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum);
        let mut reader = Reader(checked.ok_or(Malformed)?.0);
        let mut token = Self {
            secret: Secret(reader.array()?),
            issuer: Digest(reader.array()?),
            cluster_id: Digest(reader.array()?),
            gossip_port: reader.short()?,
            data_path_port: reader.short()?,
            cluster: reader.name()?,
            addresses: Vec::new(),
        };
        while token.addresses.is_empty() || !reader.0.is_empty() {
            let ip = if reader.flag()? {
                IpAddr::from(reader.array::<16>()?)
            } else {
                IpAddr::from(reader.array::<4>()?)
            };
            token.addresses.push(SocketAddr::new(ip, reader.short()?));
        }
        (token.gossip_port != 0 && token.data_path_port != 0).then_some(token).ok_or(Malformed)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim().strip_prefix(PREFIX).ok_or(TokenError::Other)?;
        let bytes = (text.len() <= MAX_LENGTH).then(|| URL_SAFE_NO_PAD.decode(text).ok()).flatten();
        bytes.and_then(|bytes| Self::parse(&bytes).ok()).ok_or(TokenError::Damaged)
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    Digest::of("token", [bytes]).prefix()
}

/// The terms of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The role of the node that redeems the token.
    pub role: Role,
    /// The end of the token by the issuer's clock, in Unix milliseconds.
    pub expires_ms: u64,
}

/// The open tokens of a signer, by the digests of their secrets. They do not allow anybody to join.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitations(BTreeMap<Digest, Invitation>);

impl Invitations {
    /// Remembers a new token, and forgets the expired ones.
    pub fn add(&mut self, secret: &Secret, new: Invitation, now_ms: u64) -> Result<(), TokenError> {
        self.0.retain(|_, open| now_ms < open.expires_ms);
        if self.0.len() >= MAX_OPEN {
            return Err(TokenError::TooMany);
        }
        self.0.insert(secret.digest(), new);
        Ok(())
    }

    /// Returns the terms of a token, and forgets the token.
    pub fn redeem(&mut self, secret: &Secret, now_ms: u64) -> Result<Invitation, TokenError> {
        self.0.remove(&secret.digest()).filter(|it| now_ms < it.expires_ms).ok_or(TokenError::Spent)
    }

    /// Returns true if a token may still be open.
    pub fn contains(&self, secret: &Secret) -> bool {
        self.0.contains_key(&secret.digest())
    }

    /// Returns the number of tokens that have not expired.
    pub fn count(&self, now_ms: u64) -> usize {
        self.0.values().filter(|open| now_ms < open.expires_ms).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token {
            secret: Secret::new([201; 32]),
            issuer: Digest([2; 20]),
            cluster_id: Digest([3; 20]),
            cluster: "blue".to_owned(),
            gossip_port: 7948,
            data_path_port: 4799,
            addresses: ["192.0.2.1:7948", "[2001:db8::1]:17948"].map(|a| a.parse().unwrap()).into(),
        }
    }

    #[test]
    fn a_token_is_parsed_only_if_it_is_whole() {
        let text = token().reveal();
        assert_eq!(format!(" {text}\r\n").parse(), Ok(token()));
        for length in PREFIX.len()..text.len() {
            assert_eq!(text[..length].parse::<Token>(), Err(TokenError::Damaged));
        }
        assert_eq!(text.replacen("yc", "yd", 1).parse::<Token>(), Err(TokenError::Damaged));
        assert_eq!("SWMTKN-1-abc".parse::<Token>(), Err(TokenError::Other));
        assert!(!format!("{:?}", token()).contains("201, "));
    }

    #[test]
    fn a_token_works_once_and_expires() {
        let (first, second) = (Secret::new([1; 32]), Secret::new([2; 32]));
        let terms = Invitation { role: Role::Member, expires_ms: 100 };
        let mut open = Invitations::default();
        open.add(&first, terms, 0).unwrap();
        open.add(&second, terms, 0).unwrap();
        assert_eq!(open.redeem(&first, 99), Ok(terms));
        assert_eq!(open.redeem(&first, 99), Err(TokenError::Spent));
        assert_eq!((open.count(99), open.count(100)), (1, 0));
        assert_eq!(open.redeem(&second, 100), Err(TokenError::Spent));
    }
}
