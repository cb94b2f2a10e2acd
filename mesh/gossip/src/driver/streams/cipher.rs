//! An encrypted TCP stream. Its keys depend on random nonces of both sides, so that nothing can be
//! replayed.
//!
//! The client sends `version 1 | key id 4 | nonce 16`, and the server replies with `status 1 |
//! nonce 16`. Then both send frames of `length 4 | ciphertext | tag 16`. The first byte of the
//! plaintext is 1 in the last frame of a message.
//!
//! Nodes with identities get their keys from another handshake ([`super::noise`]), and use the same frames.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use chacha20poly1305::{
    ChaCha20Poly1305, KeyInit,
    aead::{Aead, Payload},
};
use portolan_identity::message::Stage;
use snow::TransportState;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::StreamError;
use crate::{
    codec::stream::MAX_MESSAGE,
    encryption::{Secrets, VERSION, derive, nonce},
    keyring::KeyId,
    trust::{Caller, Trust},
};

const NONCE: usize = 16;
/// The length of the first bytes from a client.
pub(super) const HELLO: usize = 1 + 4 + NONCE;
const TAG: usize = 16;
/// The maximum plaintext of a frame. It limits how much memory an unauthenticated peer can use.
const FRAME: usize = 32 << 10;

/// The statuses with which a server answers a hello.
pub(super) const OK: u8 = 0;
pub(super) const UNKNOWN_KEY: u8 = 1;
pub(super) const OTHER_VERSION: u8 = 2;
const NEEDS_IDENTITY: u8 = 3;
pub(super) const BUSY: u8 = 4;

/// The keys of a stream's frames.
pub(super) enum Keys {
    Shared { receiving: Direction, sending: Direction },
    Noise(Box<TransportState>),
}

pub(super) struct Direction {
    cipher: ChaCha20Poly1305,
    count: u64,
}

impl Keys {
    fn shared(receiving: [u8; 32], sending: [u8; 32]) -> Self {
        let direction =
            |key: [u8; 32]| Direction { cipher: ChaCha20Poly1305::new(&key.into()), count: 0 };
        Self::Shared { receiving: direction(receiving), sending: direction(sending) }
    }

    /// Encrypts a frame. `head` is its length.
    fn encrypt(&mut self, head: [u8; 4], plain: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Shared { sending, .. } => {
                sending.count += 1;
                sending
                    .cipher
                    .encrypt(&nonce(sending.count), Payload { msg: plain, aad: &head })
                    .ok()
            }
            Self::Noise(noise) => {
                let mut encrypted = vec![0; plain.len() + TAG];
                noise.write_message(plain, &mut encrypted).ok().map(|_| encrypted)
            }
        }
    }

    fn decrypt(&mut self, head: [u8; 4], encrypted: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Shared { receiving, .. } => {
                receiving.count += 1;
                let payload = Payload { msg: encrypted, aad: &head };
                receiving.cipher.decrypt(&nonce(receiving.count), payload).ok()
            }
            Self::Noise(noise) => {
                let mut plain = vec![0; encrypted.len().checked_sub(TAG)?];
                noise.read_message(encrypted, &mut plain).ok().map(|_| plain)
            }
        }
    }
}

/// A stream after the handshake.
pub(super) struct EncryptedStream {
    socket: TcpStream,
    keys: Keys,
    caller: Caller,
    trust: Trust,
    /// The maximum length of a received message.
    limit: usize,
    /// The number of received and sent bytes.
    moved: (u64, u64),
    /// Received bytes that are not a complete frame yet. They are stored here so that `read` is
    /// cancel safe.
    buffer: BytesMut,
    message: BytesMut,
}

impl EncryptedStream {
    /// Opens a stream with the shared key.
    pub(super) async fn connect(
        mut socket: TcpStream,
        secrets: &Secrets,
    ) -> Result<Self, StreamError> {
        socket.set_nodelay(true)?;
        let (id, key) = secrets.primary();
        let ours = fresh_nonce()?;
        let mut hello = Vec::with_capacity(1 + 4 + NONCE);
        hello.put_u8(VERSION);
        hello.put_slice(id.as_bytes());
        hello.put_slice(&ours);
        socket.write_all(&hello).await?;
        let mut answer = [0; 1 + NONCE];
        read_exact(&mut socket, &mut answer).await?;
        let [status, theirs @ ..] = answer;
        match status {
            OK => {}
            UNKNOWN_KEY => return Err(StreamError::OurKey(id)),
            NEEDS_IDENTITY => {
                let from = socket.peer_addr().ok();
                let refusal = &secrets.trust().refusal;
                refusal.send_if_modified(|first| {
                    first.is_none() && std::mem::replace(first, from) != from
                });
                return Err(StreamError::NeedsIdentity);
            }
            other => return Err(StreamError::Version(other)),
        }
        let (up, down) = keys(&key, secrets, &ours, &theirs);
        Ok(Self::new(socket, Keys::shared(down, up), Caller::Shared, secrets.trust().clone()))
    }

    /// Answers a hello with the shared key.
    pub(super) async fn accept(
        mut socket: TcpStream,
        hello: [u8; HELLO],
        secrets: &Secrets,
    ) -> Result<Self, StreamError> {
        let [version, a, b, c, d, theirs @ ..] = hello;
        let id = KeyId::from_bytes([a, b, c, d]);
        let ours = fresh_nonce()?;
        let key = secrets.get(id);
        let status = match key {
            _ if version != VERSION => OTHER_VERSION,
            _ if secrets.trust().stage() == Some(Stage::Required) => NEEDS_IDENTITY,
            None => UNKNOWN_KEY,
            Some(_) => OK,
        };
        let mut answer = vec![status];
        answer.put_slice(&ours);
        socket.write_all(&answer).await?;
        if version != VERSION {
            return Err(StreamError::Version(version));
        }
        if status == NEEDS_IDENTITY {
            return Err(StreamError::SharedKey);
        }
        let key = key.ok_or(StreamError::UnknownKey(id))?;
        let (up, down) = keys(&key, secrets, &theirs, &ours);
        Ok(Self::new(socket, Keys::shared(up, down), Caller::Shared, secrets.trust().clone()))
    }

    pub(super) fn new(socket: TcpStream, keys: Keys, caller: Caller, trust: Trust) -> Self {
        Self {
            socket,
            keys,
            caller,
            trust,
            limit: MAX_MESSAGE,
            moved: (0, 0),
            buffer: BytesMut::new(),
            message: BytesMut::new(),
        }
    }

    /// Lowers the maximum length of received messages, until [`Self::admit`].
    pub(super) fn limit(&mut self, length: usize) {
        self.limit = length;
    }

    /// Treats the other side as a member, unless it is none.
    pub(super) fn admit(&mut self, caller: Caller) -> Result<(), StreamError> {
        (self.caller, self.limit) = (caller, MAX_MESSAGE);
        self.trust.allows(caller).then_some(()).ok_or(StreamError::NotAdmitted)
    }

    /// Returns the proof that the other side has given.
    pub(super) fn caller(&self) -> Caller {
        self.caller
    }

    /// Returns the number of received and sent bytes.
    pub(super) fn moved(&self) -> (u64, u64) {
        self.moved
    }

    pub(super) async fn write(&mut self, message: &[u8]) -> Result<(), StreamError> {
        let mut chunks = message.chunks(FRAME - 1).peekable();
        while let Some(chunk) = chunks.next() {
            let last = u8::from(chunks.peek().is_none());
            let mut plain = Vec::with_capacity(1 + chunk.len());
            plain.put_u8(last);
            plain.put_slice(chunk);
            let len = (plain.len() + TAG) as u32;
            let encrypted =
                self.keys.encrypt(len.to_be_bytes(), &plain).ok_or(StreamError::TooLong)?;
            let mut frame = Vec::with_capacity(4 + encrypted.len());
            frame.put_u32(len);
            frame.put_slice(&encrypted);
            self.socket.write_all(&frame).await?;
            self.moved.1 += frame.len() as u64;
        }
        Ok(())
    }

    /// Reads the next message. Cancel safe.
    pub(super) async fn read(&mut self) -> Result<Bytes, StreamError> {
        loop {
            while let Some(frame) = self.take_frame()? {
                let Some((last, chunk)) = frame.split_first() else {
                    return Err(StreamError::Decrypt);
                };
                if self.message.len() + chunk.len() > self.limit {
                    return Err(StreamError::TooLong);
                }
                self.message.extend_from_slice(chunk);
                if *last == 1 {
                    let message = self.message.split().freeze();
                    return self
                        .trust
                        .allows(self.caller)
                        .then_some(message)
                        .ok_or(StreamError::NotAdmitted);
                }
            }
            let read = self.socket.read_buf(&mut self.buffer).await?;
            if read == 0 {
                return Err(StreamError::Closed);
            }
            self.moved.0 += read as u64;
        }
    }

    fn take_frame(&mut self) -> Result<Option<Vec<u8>>, StreamError> {
        let Some(head) = self.buffer.first_chunk::<4>().copied() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes(head) as usize;
        if len > FRAME + TAG {
            return Err(StreamError::TooLong);
        }
        if self.buffer.len() < 4 + len {
            return Ok(None);
        }
        self.buffer.advance(4);
        let encrypted = self.buffer.split_to(len);
        self.keys.decrypt(head, &encrypted).map(Some).ok_or(StreamError::Decrypt)
    }

    /// Closes the sending side, so that the peer can still read everything.
    pub(super) async fn finish(&mut self) -> Result<(), StreamError> {
        // If the peer has closed already, it needs nothing more.
        let _ = self.socket.shutdown().await;
        Ok(())
    }
}

pub(super) async fn read_exact(
    socket: &mut TcpStream,
    buffer: &mut [u8],
) -> Result<(), StreamError> {
    match socket.read_exact(buffer).await {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(StreamError::Closed),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(()),
    }
}

fn fresh_nonce() -> Result<[u8; NONCE], StreamError> {
    let mut nonce = [0; NONCE];
    getrandom::fill(&mut nonce).map_err(std::io::Error::from)?;
    Ok(nonce)
}

/// Derives a key for each direction. The first one is for data from the client to the server.
fn keys(
    key: &[u8; 32],
    secrets: &Secrets,
    opener: &[u8; NONCE],
    other: &[u8; NONCE],
) -> ([u8; 32], [u8; 32]) {
    let salt = [*opener, *other].concat();
    let way = |name: &[u8]| {
        let info: [&[u8]; 3] = [b"portolan gossip stream 1", name, secrets.cluster().as_bytes()];
        derive(key, &salt, &info)
    };
    (way(b"up"), way(b"down"))
}
