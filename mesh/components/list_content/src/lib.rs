//! The entries of one version of an allow list or a block list: their checks, their transfer between nodes, and their files.
//!
//! A [`Content`] is known by its hash, so any member may send it. This crate does not know what a list means, or which version is
//! current. Each kind of list has its own directory and its own request, so that no agent can take one kind for the other.

mod checks;
pub mod files;
mod transfer;

use std::{collections::BTreeSet, fmt::Write as _, net::IpAddr, sync::Arc};

use ipnetwork::IpNetwork;
use portolan_plane::Clients;
use sha2::{Digest as _, Sha256};

pub use checks::{MAX_LISTS, NOT_CANONICAL, check_name, is_canonical};
pub use transfer::fetch;

/// The entries of one version of a list.
#[derive(Debug)]
pub struct Content {
    /// The [`hash`] of the text.
    pub hash: String,
    /// One range on each line.
    text: String,
    /// The clients in the ranges.
    pub addresses: Arc<Clients>,
}

impl Content {
    /// Creates the content with exactly these entries.
    pub fn of(ranges: &BTreeSet<IpNetwork>) -> Self {
        let mut text = String::new();
        for range in ranges {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{range}");
        }
        Self { hash: hash(&text), addresses: Arc::new(ranges.iter().copied().collect()), text }
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> usize {
        self.text.lines().count()
    }

    /// Returns the narrowest entry that contains a client.
    pub fn entry_of(&self, client: IpAddr) -> Option<IpNetwork> {
        if !self.addresses.contains(client) {
            return None;
        }
        let ranges = self.text.lines().filter_map(|line| line.parse::<IpNetwork>().ok());
        ranges.filter(|range| range.contains(client)).max_by_key(IpNetwork::prefix)
    }

    /// Returns the text, from which [`Self::parse`] restores the content.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Reads a text with one range on each line.
    pub fn parse(text: String) -> Result<Self, ipnetwork::IpNetworkError> {
        let addresses = text.lines().map(str::parse::<IpNetwork>).collect::<Result<_, _>>()?;
        Ok(Self { hash: hash(&text), addresses: Arc::new(addresses), text })
    }
}

/// Returns the SHA-256 of a text, in hexadecimal digits.
pub fn hash(text: &str) -> String {
    Sha256::digest(text).iter().fold(String::new(), |all, byte| all + &format!("{byte:02x}"))
}
