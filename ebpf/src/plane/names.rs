//! The names that the programs resolve while the agent's DNS server cannot (`bpf/names.h`).

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use portolan_plane::OpError;

use super::EbpfPlane;
use crate::{
    NodeConfig,
    error::{Doing, full},
    layout::{MAX_NAME_CLIENTS, MAX_NAMES, NameClient, NameKey, NameServer},
    maps::{Hash, read},
};

/// The answers that the programs give in place of the DNS server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// The server's socket. Clients query port 53 of its address. With `None`, the programs answer nothing.
    pub server: Option<SocketAddrV4>,
    /// How long clients may cache an answer, in seconds.
    pub ttl: u32,
    /// The names and their clients.
    pub scopes: Vec<NameScope>,
}

/// Clients that get the same answers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameScope {
    /// Identifies the scope across updates, so that its unchanged names stay in the kernel.
    pub id: String,
    /// Each client's address, with the node's end of a veth pair that disappears with the client.
    pub clients: BTreeMap<Ipv4Addr, String>,
    /// True if the clients must not resolve outside names.
    pub is_internal: bool,
    /// The address of each name. Names have no final dot.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}

impl EbpfPlane {
    /// Writes the names and their clients. Call this again after links change, even if the names are the same.
    ///
    /// # Errors
    /// A map cannot be written, or [`OpError::Unsupported`] if it is full. It then has the entries that fit.
    pub fn set_names(&mut self, names: &Arc<Names>) -> Result<(), OpError> {
        let server = NameServer {
            address: names.server.map_or([0; 4], |server| server.ip().octets()),
            listen_port: names.server.map_or(0, |server| server.port()).to_be_bytes(),
            ttl: names.ttl,
            ..NameServer::default()
        };
        self.maps.name_server.set(0, server, 0).doing("write the DNS server's address")?;

        // A client that has lost a network must lose its names even if the other map cannot be written.
        let clients = clients(names, &self.node_config);
        let are_clients_cut = clients.len() > MAX_NAME_CLIENTS as usize;
        let known = self.written.name_clients.take();
        let map = &mut self.maps.name_clients;
        self.written.name_clients =
            Some(replace(map, known, clients, MAX_NAME_CLIENTS, "DNS clients")?);

        if self.names.as_ref().is_none_or(|written| !Arc::ptr_eq(written, names)) {
            self.names = None;
            replace(&mut self.maps.names, None, addresses(names), MAX_NAMES, "service names")?;
            self.names = Some(Arc::clone(names));
        }

        let count: usize = names.scopes.iter().map(|scope| scope.addresses.len()).sum();
        if count > MAX_NAMES as usize {
            return Err(full("service names"));
        }
        if are_clients_cut {
            return Err(full("DNS clients"));
        }
        Ok(())
    }
}

fn clients(names: &Names, node_config: &NodeConfig) -> BTreeMap<[u8; 4], NameClient> {
    let mut clients = BTreeMap::new();
    for scope in &names.scopes {
        for (ip, link) in &scope.clients {
            // The task has just ended.
            let Ok(ifindex) = node_config.index(link) else { continue };
            let client = NameClient {
                scope: hash(scope.id.bytes()),
                ifindex,
                is_internal: scope.is_internal.into(),
            };
            clients.insert(ip.octets(), client);
        }
    }
    clients
}

fn addresses(names: &Names) -> BTreeMap<NameKey, [u8; 4]> {
    let mut addresses = BTreeMap::new();
    for scope in &names.scopes {
        let id = hash(scope.id.bytes());
        for (name, ip) in &scope.addresses {
            addresses.insert(NameKey { scope: id, name: hash_name(name) }, ip.octets());
        }
    }
    addresses
}

/// Makes a map contain the first `capacity` entries of `wanted`. Removes before it adds, so that a full map has room.
/// `known` is its present content, if it need not be read. Returns the new content.
fn replace<K: aya::Pod + Ord, V: aya::Pod + PartialEq>(
    map: &mut Hash<K, V>,
    known: Option<BTreeMap<K, V>>,
    wanted: BTreeMap<K, V>,
    capacity: u32,
    what: &str,
) -> Result<BTreeMap<K, V>, OpError> {
    let wanted: BTreeMap<K, V> = wanted.into_iter().take(capacity as usize).collect();
    let present = known.map_or_else(|| read(map, what), Ok)?;

    for key in present.keys().filter(|key| !wanted.contains_key(key)) {
        map.remove(key).doing(format_args!("remove from {what}"))?;
    }
    for (key, value) in &wanted {
        if present.get(key) != Some(value) {
            map.insert(key, value, 0).doing(format_args!("write {what}"))?;
        }
    }
    Ok(wanted)
}

/// Hashes a name as a query has it, in lower case and without the final zero.
fn hash_name(name: &str) -> u64 {
    hash(name.split('.').flat_map(|label| {
        let letters = label.bytes().map(|byte| byte.to_ascii_lowercase());
        std::iter::once(label.len() as u8).chain(letters)
    }))
}

/// The 64-bit FNV-1a hash. The next agent's programs read these maps too, so it must not change.
fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}
