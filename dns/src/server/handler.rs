//! Turns the bytes of a query into those of its reply, for UDP and TCP.

use std::{net::SocketAddr, sync::Arc};

use hickory_server::{
    net::xfer::Protocol,
    proto::{
        op::{Header, HeaderCounts, MessageType, Metadata, ResponseCode},
        serialize::binary::{BinDecodable, BinEncodable},
    },
    server::Request,
};

use super::DnsServer;
use crate::zone::Door;

/// Answers the queries that arrive at one door.
#[derive(Clone)]
pub(super) struct Handler {
    pub(super) server: Arc<DnsServer>,
    pub(super) door: Door,
}

impl Handler {
    /// Returns the reply, or `None` if the message gets none.
    pub(super) async fn reply(
        &self,
        query: Vec<u8>,
        client: SocketAddr,
        protocol: Protocol,
    ) -> Option<Vec<u8>> {
        // A reply to a response could be answered again without end.
        let header =
            Header::from_bytes(&query).ok().filter(|it| it.message_type == MessageType::Query)?;
        let Ok(request) = Request::from_bytes(query, client, protocol) else {
            let mut metadata = Metadata::response_from_request(&header);
            metadata.response_code = ResponseCode::FormErr;
            return Header { metadata, counts: HeaderCounts::default() }.to_bytes().ok();
        };
        let Some(reply) = self.server.reply(&self.door, &request).await else {
            tracing::debug!(%client, "ignoring a query from a client that the server does not serve");
            return None;
        };
        let encoded = reply.encode(&request);
        encoded.inspect_err(|error| tracing::debug!(%client, %error, "cannot answer a query")).ok()
    }
}
