//! The userspace proxy. It serves published ports and virtual addresses with ordinary sockets. So it works on every
//! machine, and also without the fast path.
//!
//! - [`Relay`] is the plane. `apply` opens and closes sockets on the calling thread. Each TCP connection stays on one
//!   of the relay's own threads. Everything else runs on the given tokio runtime.
//! - TCP: the relay accepts a client, connects to a backend, and tries the next one if that does not answer. Data moves
//!   through pooled buffers, and through splice(2) in large transfers. Urgent data stays urgent, and a reset waits for
//!   the data before it.
//! - UDP: each client flow has a connected socket to its backend. Datagrams of equal size are sent together (GSO).
//!   Replies leave from the address that the client used.
//! - Virtual addresses: one transparent socket per protocol serves all ports. The caller has to lead the packets there,
//!   see [`Relay::transparent_port`].
//! - The ports of a Swarm's services stay free for Docker. The caller has to lead their packets to [`Relay::detours`].
//! - At a reload, [`Relay::hand_over`] gives all sockets and unsent bytes to the next relay.
//!
//! The relay does not decide what to serve. It does not check the health of tasks, and does not know nodes, networks or
//! records. Tasks see the relay's address instead of the client's, unless the service uses the PROXY protocol. The fast
//! path keeps the client's address.

mod admission;
mod balance;
mod candidates;
mod checksum;
mod client_table;
mod config;
mod detour;
mod engine;
mod flows;
mod handover;
mod icmp;
mod listener;
mod path_mtu;
mod pool;
mod proxy_protocol;
mod quarantine;
mod raw_udp;
mod relay;
mod served;
mod sources;
mod tcp;
mod udp;
mod vips;
mod workers;

pub use config::{REPLY_MARK, RelayConfig, raise_open_files};
pub use detour::{DETOUR_MARK, Detours};
pub use handover::{Handover, Luggage, Parked};
pub use relay::Relay;
pub use udp::datagram;
