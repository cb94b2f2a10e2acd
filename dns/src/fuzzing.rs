//! Entry points for fuzz targets.

use std::{net::SocketAddr, sync::LazyLock};

use hickory_server::{
    net::xfer::Protocol,
    proto::op::{Message, MessageType},
    server::Request,
};

use crate::{
    NodeClients,
    answer::{Action, answer},
    reply::{Reply, UDP_PAYLOAD},
    testing::{World, network_name},
    zone::{Rotation, Scope, Ttls, Zones},
};

/// The same zones before and after all sources have reported.
static WORLDS: LazyLock<[Zones; 2]> = LazyLock::new(|| {
    let mut world = World::usual();
    world.network("vault", "10.97.0.0/24", true);
    let synced = world.snapshot();
    [synced, world.unsynced().snapshot()].map(|s| Zones::new(&s, Ttls { task: 5, vip: 60 }))
});
static ROTATION: LazyLock<Rotation> = LazyLock::new(Rotation::default);

/// Answers these bytes like the server, over UDP and TCP: on a normal network, on an internal
/// network, and at the node's own address. One of the clients is on neither network.
///
/// # Panics
/// A reply cannot be decoded, or is too long for its client.
pub fn fuzz_query(bytes: &[u8]) {
    let networks = ["prod", "vault"].map(network_name);
    let known = NodeClients::default();
    let clients: [SocketAddr; 3] =
        [[10, 96, 0, 11], [10, 97, 0, 11], [192, 0, 2, 200]].map(|ip| (ip, 5353).into());
    for client in clients {
        for transport in [Protocol::Udp, Protocol::Tcp] {
            let Ok(request) = Request::from_bytes(bytes.to_vec(), client, transport) else {
                return;
            };
            if request.metadata.message_type == MessageType::Response {
                return;
            }
            for zones in WORLDS.iter() {
                let mut scopes: Vec<Option<Scope<'_>>> =
                    networks.iter().map(|network| zones.on(network, client.ip(), &[])).collect();
                scopes.push(zones.at_node(&known, client.ip(), &[]));
                for scope in &scopes {
                    check(&request, answer(scope.as_ref(), &ROTATION, &request));
                }
            }
        }
    }
}

fn check(request: &Request, action: Action<'_>) {
    let (Action::Reply(reply) | Action::ForwardOr(_, reply)) = action else { return };
    let Some(bytes) = encoded(request, reply) else {
        return;
    };
    assert!(Message::from_vec(&bytes).is_ok(), "{bytes:x?}");
    let limit = match request.protocol() {
        Protocol::Udp => usize::from(UDP_PAYLOAD),
        _ => usize::from(u16::MAX),
    };
    assert!(bytes.len() <= limit, "{} bytes", bytes.len());
}

/// Encodes a reply with the same limit as hickory's server.
#[expect(clippy::unwrap_used, reason = "a reply that cannot be decoded is a finding")]
pub(crate) fn encoded(request: &Request, reply: Reply) -> Option<Vec<u8>> {
    let bytes = reply.encode(request).ok()?;
    let message = Message::from_vec(&bytes).unwrap();
    assert_eq!(message.edns.is_some(), request.edns.is_some(), "{message}");
    Some(bytes)
}
