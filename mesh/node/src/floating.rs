//! The node's records about floating addresses: the commands that it repeats, and its own parts.

use std::net::IpAddr;

use portolan_model::{AddressDeclaration, AddressOptions, Floating, Record};

use super::{Node, declare::next_version};

/// The time for which nodes repeat a removal, in milliseconds. A node that is away for longer brings the address back.
const KEEP_REMOVAL_MS: u64 = 7 * 24 * 3_600_000;

impl Node {
    /// Declares an address, or with `None` removes it.
    pub fn declare_address(&mut self, ip: IpAddr, options: Option<AddressOptions>, now_ms: u64) {
        let known = self.snapshot.addresses.get(&ip).and_then(|view| view.declaration.as_ref());
        let version = next_version(known.map_or(0, |known| known.version), now_ms);
        self.state.floating.insert(ip, AddressDeclaration { version, options });
    }

    /// Repeats the latest command about each address.
    pub(crate) fn follow_addresses(&mut self, now_ms: u64) {
        let all = self.snapshot.addresses.iter();
        let latest = all.filter_map(|(ip, view)| Some((*ip, view.declaration.clone()?)));
        let is_needed = |it: &AddressDeclaration| {
            it.options.is_some() || now_ms.saturating_sub(it.version) < KEEP_REMOVAL_MS
        };
        self.state.floating = latest.filter(|(_, it)| is_needed(it)).collect();
    }

    pub(crate) fn address_records(&self) -> impl Iterator<Item = Record> {
        let (declared, parts) = (&self.state.floating, &self.state.address_parts);
        let all = declared.keys().chain(parts.keys().filter(|ip| !declared.contains_key(ip)));
        all.map(|ip| {
            let (declaration, part) = (declared.get(ip).cloned(), parts.get(ip).cloned());
            Record::Floating(Floating { ip: *ip, declaration, part: part.unwrap_or_default() })
        })
    }
}
