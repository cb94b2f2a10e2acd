//! Queries over TCP.
//!
//! hickory's listener accepts any number of connections, so a single container could use up the
//! agent's open files. This one limits the connections of each client.

use std::{convert::Infallible, io, net::SocketAddr, time::Duration};

use futures_util::StreamExt;
use hickory_server::{
    net::{DnsStreamHandle, runtime::iocompat::AsyncIoTokioAsStd, tcp, xfer::Protocol},
    proto::op::SerialMessage,
};
use portolan_model::shares::source;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::handler::Handler;

/// The time that a connection may be idle.
const IDLE: Duration = Duration::from_secs(10);
/// The number of replies that wait for a slow reader of a connection.
const RESPONSES: usize = 32;
/// The pause after an error of the listener, such as a lack of open files.
const ERROR_WAIT: Duration = Duration::from_millis(50);

/// Returns what a socket has received. Logs an error instead, and pauses, because it may repeat at once.
pub(super) async fn pause_on_error<T>(received: io::Result<T>) -> Option<T> {
    if let Err(error) = &received {
        tracing::debug!(%error, "cannot receive queries");
        sleep(ERROR_WAIT).await;
    }
    received.ok()
}

/// Accepts connections and answers the queries on them. Dropping the future closes them all.
pub(super) async fn serve(listener: TcpListener, handler: Handler) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Some((stream, client)) = pause_on_error(accepted).await else { continue };
        let Some(share) = handler.server.connections.take(source(client.ip())) else {
            tracing::debug!(%client, "connection closed, because the client has too many");
            continue;
        };
        let handler = handler.clone();
        connections.spawn(async move {
            converse(stream, client, &handler).await;
            drop(share);
        });
    }
}

/// Answers queries one after the other, until the client closes the connection or is idle.
async fn converse(stream: TcpStream, client: SocketAddr, handler: &Handler) {
    let stream = AsyncIoTokioAsStd(stream);
    let (mut queries, mut replies) =
        tcp::TcpStream::from_stream_with_buffer_size(stream, client, RESPONSES);
    while let Ok(Some(Ok(query))) = timeout(IDLE, queries.next()).await {
        if let Some(reply) = handler.reply(query.into_parts().0, client, Protocol::Tcp).await
            && let Err(error) = replies.send(SerialMessage::new(reply, client))
        {
            tracing::debug!(%client, %error, "cannot send a reply");
        }
    }
}
