//! Replies, truncated to the length that the client accepts.

use hickory_server::{
    net::xfer::Protocol,
    proto::{
        ProtoError,
        op::{Edns, HeaderCounts, Metadata, ResponseCode},
        rr::Record,
        serialize::binary::BinEncoder,
    },
    server::Request,
    zone_handler::MessageResponseBuilder,
};

/// The maximum length of a UDP reply, and the payload size that the server advertises. Packets of
/// this size pass any path without fragmentation (DNS flag day 2020), including the overlay.
pub(crate) const UDP_PAYLOAD: u16 = 1232;
/// The length of an OPT record without options (RFC 6891, section 6.1.2).
const OPT: u16 = 11;

/// The reason why a query gets no reply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unanswerable {
    #[error("a name in its question is compressed")]
    Question,
    #[error(transparent)]
    Encode(#[from] ProtoError),
}

/// The reply to a query.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) metadata: Metadata,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

impl Reply {
    /// Creates a reply without records.
    pub(crate) fn new(request: &Request, code: ResponseCode) -> Self {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = code;
        Self { metadata, answers: Vec::new(), authorities: Vec::new(), additionals: Vec::new() }
    }

    /// Returns the message to send. Its question has the client's spelling.
    ///
    /// Leaves out the records that are too much for the client, and sets TC if answers or authorities
    /// are among them. Additional records are left out without notice (RFC 2181, section 9).
    ///
    /// # Errors
    /// The question cannot be repeated, or a record cannot be encoded.
    pub(crate) fn encode(mut self, request: &Request) -> Result<Vec<u8>, Unanswerable> {
        if !is_repeatable(request) {
            return Err(Unanswerable::Question);
        }
        let (limit, edns) = (limit(request), opt(request));
        let (bytes, counts) = self.emit(request, edns.as_ref(), limit)?;
        let records = self.answers.len() + self.authorities.len() + self.additionals.len();
        let written = [counts.answers, counts.authorities, counts.additionals].map(usize::from);
        if written.iter().sum::<usize>() == records + usize::from(edns.is_some()) {
            return Ok(bytes);
        }
        // The encoder drops the OPT record first. The client needs that record: it says which payload the server accepts and
        // that it supports EDNS.
        let room = limit.saturating_sub(if edns.is_some() { OPT } else { 0 });
        let (_, counts) = self.emit(request, None, room)?;
        let (answers, authorities) = (counts.answers.into(), counts.authorities.into());
        self.metadata.truncation |=
            answers < self.answers.len() || authorities < self.authorities.len();
        self.answers.truncate(answers);
        self.authorities.truncate(authorities);
        self.additionals.truncate(counts.additionals.into());
        Ok(self.emit(request, edns.as_ref(), limit)?.0)
    }

    /// Returns a message with the records that fit into `limit` bytes, and their numbers.
    fn emit(
        &self,
        request: &Request,
        edns: Option<&Edns>,
        limit: u16,
    ) -> Result<(Vec<u8>, HeaderCounts), ProtoError> {
        let mut bytes = Vec::with_capacity(512);
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(limit);
        let message = MessageResponseBuilder::new(&request.queries, edns);
        let message =
            message.build(self.metadata, &self.answers, &self.authorities, &[], &self.additionals);
        let counts = message.destructive_emit(&mut encoder)?.counts();
        Ok((bytes, counts))
    }
}

/// Returns the OPT record of the reply. There is one if and only if the query has one.
fn opt(request: &Request) -> Option<Edns> {
    let asked = request.edns.as_ref()?;
    let mut edns = Edns::new();
    edns.set_max_payload(match request.protocol() {
        Protocol::Udp => limit(request),
        _ => UDP_PAYLOAD,
    });
    edns.set_dnssec_ok(asked.flags().dnssec_ok);
    Some(edns)
}

/// Returns the maximum length of a reply to this client. Without EDNS it is 512 bytes over UDP (RFC
/// 1035, section 2.3.4).
fn limit(request: &Request) -> u16 {
    match request.protocol() {
        Protocol::Udp => request.max_payload().min(UDP_PAYLOAD),
        _ => u16::MAX,
    }
}

/// Returns true if the question section has no compression pointers. A reply repeats its bytes, and
/// a pointer would refer to something else there. A valid question has no pointers, because no name
/// precedes it (RFC 1035, section 4.1.4).
fn is_repeatable(request: &Request) -> bool {
    const HEADER: usize = 12;
    const TYPE_AND_CLASS: usize = 4;
    let message = request.as_slice();
    let mut at = HEADER;
    for _ in 0..request.queries.queries().len() {
        loop {
            match message.get(at) {
                Some(0) => break,
                Some(&length) if length < 64 => at += usize::from(length) + 1,
                _ => return false,
            }
        }
        at += 1 + TYPE_AND_CLASS;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(question: &[u8]) -> Request {
        let header = [0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        let bytes = header.iter().chain(question).copied().collect();
        let client = ([10, 96, 0, 11], 5353).into();
        Request::from_bytes(bytes, client, Protocol::Udp).expect("a query")
    }

    #[test]
    fn a_question_that_points_into_the_header_is_not_repeated() {
        assert!(is_repeatable(&request(b"\x03web\0\0\x01\0\x01")));
        // The pointer makes the decoder read the header's flags and counts as labels.
        let pointing = request(b"\x03web\xc0\x02\0\x01\0\x01");
        assert!(!is_repeatable(&pointing));
        let reply = Reply::new(&pointing, ResponseCode::NoError);
        assert!(matches!(reply.encode(&pointing), Err(Unanswerable::Question)));
    }
}
