//! Everything that one relay passes to the next: its sockets, and what it has read but not yet written.
//!
//! The next relay may be of a later version. So a new field needs a default, and no field may change its meaning.

use std::{collections::HashMap, net::SocketAddr, ops::Range, os::fd::OwnedFd, sync::Arc};

use portolan_plane::{Backend, Clients, Frontend, FrontendSpec};
use serde::{Deserialize, Serialize};
use socket2::Socket;

/// A relay at rest. The kernel queues what arrives meanwhile.
#[derive(Debug, Default)]
pub struct Handover {
    /// The description.
    pub parked: Parked,
    /// The things to which it refers by their places.
    pub luggage: Luggage,
}

/// Sockets and bytes.
#[derive(Debug, Default)]
pub struct Luggage {
    /// The sockets. `None` marks one that was taken.
    pub sockets: Vec<Option<OwnedFd>>,
    /// The unsent bytes of all connections.
    pub bytes: Vec<u8>,
}

/// The frontends and flows of a relay.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Parked {
    /// The transparent sockets for TCP and for UDP.
    pub(crate) vips: Option<(usize, usize)>,
    /// The lists of allowed clients. Thousands of ports may share a long one.
    pub(crate) lists: Vec<Clients>,
    pub(crate) frontends: Vec<ParkedFrontend>,
    /// The position of each frontend in its round robin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) turns: Vec<usize>,
    pub(crate) connections: Vec<ParkedConnection>,
    pub(crate) flows: Vec<ParkedFlow>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ParkedFrontend {
    /// The spec without its allowed clients.
    pub spec: FrontendSpec,
    pub list: usize,
    /// The place of the first set in [`portolan_plane::Policy::allow_shared`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_list: Option<usize>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_shared_lists: Vec<usize>,
    pub listeners: Vec<usize>,
}

/// The places in [`Parked::lists`] so far.
#[derive(Default)]
pub(crate) struct ListPlaces<'a> {
    lists: HashMap<&'a Clients, usize>,
    shared_lists: HashMap<*const Clients, usize>,
}

/// A TCP connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ParkedConnection {
    pub frontend: Frontend,
    pub client: usize,
    pub peer: SocketAddr,
    pub phase: Phase,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// No backend has answered, and nothing was read from the client.
    Connecting,
    Open {
        upstream: ParkedUpstream,
        to_backend: Range<usize>,
        to_client: Range<usize>,
        /// True if the client has reset the connection, and the backend still receives the data before the reset.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        client_reset: bool,
        /// The same for a reset by the backend.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        backend_reset: bool,
    },
    /// The server is gone, and the client still receives its answer.
    Answered,
}

/// A socket that is connected to a backend.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ParkedUpstream {
    pub socket: usize,
    pub backend: Backend,
    pub address: SocketAddr,
}

/// A UDP flow.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ParkedFlow {
    pub frontend: Frontend,
    /// The socket at which the client's datagrams arrive.
    pub listener: usize,
    pub client: SocketAddr,
    /// The destination as that socket reports it.
    pub destination: SocketAddr,
    pub interface: u32,
    pub upstream: ParkedUpstream,
    /// Optional, because the first versions of the format lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<FlowTimes>,
}

/// The times that decide when a UDP flow is forgotten, in milliseconds from the handover. The default is a conversation.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct FlowTimes {
    /// The time of its last datagram.
    pub last_ms: i64,
    /// It is brief if that datagram came before this time.
    pub brief_until_ms: i64,
}

impl Luggage {
    /// Adds a socket, and returns its place.
    pub fn put(&mut self, socket: impl Into<OwnedFd>) -> usize {
        self.sockets.push(Some(socket.into()));
        self.sockets.len() - 1
    }

    /// Takes a socket out.
    pub fn take(&mut self, place: usize) -> Option<Socket> {
        self.sockets.get_mut(place)?.take().map(Socket::from)
    }

    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }
}

impl Parked {
    /// Adds a frontend, and those of its lists that have no place yet.
    pub(crate) fn add<'a>(
        &mut self,
        spec: &'a FrontendSpec,
        listeners: Vec<usize>,
        ListPlaces { lists, shared_lists }: &mut ListPlaces<'a>,
    ) {
        let mut place = |clients: &'a Clients| {
            *lists.entry(clients).or_insert_with(|| {
                self.lists.push(clients.clone());
                self.lists.len() - 1
            })
        };
        let list = place(&spec.policy.allow);
        // Hashing a long list for each of its frontends would stall the connections.
        let sets = spec.policy.allow_shared.iter();
        let mut places =
            sets.map(|set| *shared_lists.entry(Arc::as_ptr(set)).or_insert_with(|| place(set)));
        let (shared_list, other_shared_lists) = (places.next(), places.collect());

        let mut bare = spec.clone();
        bare.policy.allow = Clients::none();
        self.frontends.push(ParkedFrontend {
            spec: bare,
            list,
            shared_list,
            other_shared_lists,
            listeners,
        });
    }
}
