//! Answers over UDP. A machine may have many addresses, so each answer contains the address that
//! the client used, and is sent from it.

use std::net::SocketAddr;

use portolan_relay::datagram::{receive, reply};
use tokio::{io::Interest, net::UdpSocket};
use tokio_util::sync::CancellationToken;

use super::Answer;

/// Answers every datagram, including empty ones, until `stop` is cancelled.
pub(crate) async fn serve(socket: UdpSocket, name: String, stop: CancellationToken) {
    let Ok(port) = socket.local_addr().map(|bound| bound.port()) else {
        return;
    };
    loop {
        let received = tokio::select! {
            () = stop.cancelled() => return,
            // The answer does not depend on the content.
            received = socket.async_io(Interest::READABLE, || receive(&socket, &mut [0])) => received,
        };
        // Errors are ICMP replies to earlier answers.
        let Ok(received) = received else {
            continue;
        };
        let Some(asked) = received.destination.map(|destination| destination.ip()) else {
            continue;
        };
        let client = received.client;
        let answer = Answer::new(&name, SocketAddr::new(asked, port), client).text();
        let reply = || reply(&socket, answer.as_bytes(), client, asked, received.interface);
        // Ignore errors: the client may be gone.
        let _ = socket.async_io(Interest::WRITABLE, reply).await;
    }
}
