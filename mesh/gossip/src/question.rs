//! Questions between the programs that use gossip on two nodes. Gossip sends them over a stream and
//! does not interpret them.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use portolan_model::NodeId;
use tokio::sync::oneshot;

/// The message types of a question and an answer. `codec::stream` defines the other types.
const QUESTION: u8 = 7;
const ANSWER: u8 = 8;
/// The message type of a question about identities.
const CALL: u8 = 9;

/// A question from another node. If the program drops it, the other node learns that there is no
/// answer.
#[derive(Debug)]
pub struct Question {
    /// The member that asks, if it has shown its own key.
    pub sender: Option<NodeId>,
    /// The content of the question.
    pub bytes: Bytes,
    pub(crate) reply: oneshot::Sender<Bytes>,
}

impl Question {
    /// Sends the answer.
    pub fn answer(self, bytes: Bytes) {
        // The other node may have stopped waiting.
        let _ = self.reply.send(bytes);
    }
}

/// An answer from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The member that has answered, if it has shown its own key.
    pub sender: Option<NodeId>,
    /// The content of the answer.
    pub bytes: Bytes,
    /// The time that the TCP connection took to open, which is one round trip.
    pub round_trip: Duration,
}

pub(crate) fn encode_question(bytes: &[u8]) -> Bytes {
    encode(QUESTION, bytes)
}

pub(crate) fn encode_call(bytes: &[u8]) -> Bytes {
    encode(CALL, bytes)
}

pub(crate) fn encode_answer(bytes: &[u8]) -> Bytes {
    encode(ANSWER, bytes)
}

/// Returns the question in a message, or `None` if the message is not a question.
pub(crate) fn question_in(message: &Bytes) -> Option<Bytes> {
    (message.first() == Some(&QUESTION)).then(|| message.slice(1..))
}

/// Returns the question about identities in a message, or `None` if the message is something else.
pub(crate) fn call_in(message: &Bytes) -> Option<Bytes> {
    (message.first() == Some(&CALL)).then(|| message.slice(1..))
}

/// Returns the answer in a message, or `None` if the message is not an answer.
pub(crate) fn answer_in(message: &Bytes) -> Option<Bytes> {
    (message.first() == Some(&ANSWER)).then(|| message.slice(1..))
}

fn encode(kind: u8, bytes: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(1 + bytes.len());
    message.put_u8(kind);
    message.put_slice(bytes);
    message.freeze()
}
