//! The handshake between nodes with identities: `Noise_XX_25519_ChaChaPoly_SHA256`, from the crate `snow`.
//!
//! The client sends `version 1 | purpose 1 | key id 4 | zeros 15`, which is as long as the hello with a shared key, and
//! the first message of Noise. The server replies with `status 1` and the second message. Each message of Noise follows
//! its length of one byte. The payloads of the last two are the senders' Ed25519 keys. The hello and the cluster's name
//! are the prologue.
//!
//! A member then sends the chain of admissions that leads to its key, and the server replies with a verdict and its own
//! chain. So two members accept each other even if one was away when the other was admitted.

use portolan_identity::{Digest, NodeKey, PublicKey, Statement};
use snow::{Builder, HandshakeState};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{
    StreamError,
    cipher::{BUSY, EncryptedStream, HELLO, Keys, OK, OTHER_VERSION, UNKNOWN_KEY, read_exact},
};
use crate::{
    encryption::{PAIRED, Secrets, derive},
    keyring::KeyId,
    trust::{Caller, Credentials},
};

const PATTERN: &str = "Noise_XX_25519_ChaChaPoly_SHA256";
/// The pattern in which both sides also prove that they have the shared key.
const PATTERN_WITH_KEY: &str = "Noise_XXpsk3_25519_ChaChaPoly_SHA256";

/// The purposes of a stream.
const MEMBER: u8 = 0;
const GUEST: u8 = 1;
const KEY_HOLDER: u8 = 2;

/// The verdicts on a client's chain.
const ACCEPTED: u8 = 0;
const REFUSED: u8 = 1;

/// The maximum length of a message from a client that is not known to be a member. It fits the longest chain.
const MAX_PROOF: usize = 32 << 10;
/// The maximum length of a verdict. The removal of a signer names all its admissions.
const MAX_VERDICT: usize = 1 << 20;

/// The way in which a node that is no member knows that it talks to the right one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Visit {
    /// The other node has the key with this fingerprint.
    Issuer(Digest),
    /// The other node has the shared key.
    SharedKey,
}

#[derive(Clone, Copy)]
enum Side {
    Client,
    Server,
}

/// Opens a stream from one member to another.
pub(super) async fn connect(
    socket: TcpStream,
    secrets: &Secrets,
) -> Result<EncryptedStream, StreamError> {
    let trust = secrets.trust();
    let own = trust.read(|own| (own.key.clone(), own_proof(own, MAX_PROOF)));
    let (key, proof) = own.ok_or(StreamError::Refused)?;
    let (mut stream, server) = initiate(socket, secrets, &key, None).await?;
    // The first byte is reserved. A message cannot be empty.
    stream.write(&[&[0], Statement::encode_list(&proof).as_slice()].concat()).await?;
    stream.limit(MAX_VERDICT);
    let (verdict, statements) = parse_proof(&stream.read().await?)?;
    trust.merge(&statements);
    if verdict != ACCEPTED {
        return Err(StreamError::Refused);
    }
    stream.admit(Caller::Member(server))?;
    Ok(stream)
}

/// Returns the longest proof of this node's admission that fits into a message.
fn own_proof(own: &Credentials, limit: usize) -> Vec<Statement> {
    let whole = own.roster.proof_for(&own.key.public());
    let fits = Statement::encode_list(&whole).len() < limit;
    if fits { whole } else { own.roster.short_proof_for(&own.key.public()) }
}

/// Opens a stream on which a node asks for the admission of `key`.
pub(super) async fn visit(
    socket: TcpStream,
    secrets: &Secrets,
    key: &NodeKey,
    visit: Visit,
) -> Result<EncryptedStream, StreamError> {
    Ok(initiate(socket, secrets, key, Some(visit)).await?.0)
}

/// Answers a hello. `may_start` is the rate limit, and is asked before any costly work.
pub(super) async fn accept(
    mut socket: TcpStream,
    hello: [u8; HELLO],
    secrets: &Secrets,
    may_start: impl FnOnce() -> bool,
) -> Result<EncryptedStream, StreamError> {
    let trust = secrets.trust();
    let [version, purpose, a, b, c, d, ..] = hello;
    let id = KeyId::from_bytes([a, b, c, d]);
    let shared = secrets.ring().ok().and_then(|ring| ring.get(id)).map(|key| *key.bytes());
    let first = receive(&mut socket).await?;
    let key = match (trust.read(|own| own.key.clone()), purpose) {
        (None, _) => Err((OTHER_VERSION, StreamError::NeedsIdentity)),
        (_, 3..) => Err((OTHER_VERSION, StreamError::Version(version))),
        (_, KEY_HOLDER) if shared.is_none() => Err((UNKNOWN_KEY, StreamError::UnknownKey(id))),
        _ if !may_start() => Err((BUSY, StreamError::Busy)),
        (Some(key), _) => Ok(key),
    };
    let key = match key {
        Ok(key) => key,
        Err((status, error)) => {
            socket.write_all(&[status]).await?;
            return Err(error);
        }
    };
    let shared = shared.filter(|_| purpose == KEY_HOLDER);
    let mut noise = start(&hello, secrets, &key, shared, Side::Server)?;
    noise.read_message(&first, &mut [])?;
    send(&mut socket, &[OK], &mut noise, &key.public().signing).await?;
    let client = identify(&mut noise, &receive(&mut socket).await?)?;
    let keys = Keys::Noise(Box::new(noise.into_transport_mode()?));
    let caller = if shared.is_some() { Caller::KeyHolder(client) } else { Caller::Guest(client) };
    let mut stream = EncryptedStream::new(socket, keys, caller, trust.clone());
    stream.limit(MAX_PROOF);
    if purpose != MEMBER {
        return Ok(stream);
    }
    trust.merge(&parse_proof(&stream.read().await?)?.1);
    let admitted = stream.admit(Caller::Member(client));
    let (verdict, proof) = match admitted {
        Ok(()) => (ACCEPTED, trust.read(|own| own_proof(own, MAX_VERDICT))),
        Err(_) => (REFUSED, trust.read(|own| own.roster.proof_against(&client))),
    };
    stream
        .write(&[vec![verdict], Statement::encode_list(&proof.unwrap_or_default())].concat())
        .await?;
    admitted.map(|()| stream)
}

/// Runs the client's side of Noise. Returns the server's key, which may be anybody's unless `visit` says otherwise.
async fn initiate(
    mut socket: TcpStream,
    secrets: &Secrets,
    key: &NodeKey,
    visit: Option<Visit>,
) -> Result<(EncryptedStream, PublicKey), StreamError> {
    socket.set_nodelay(true)?;
    let (id, primary) = secrets.primary();
    let (purpose, id_bytes, shared) = match visit {
        None => (MEMBER, [0; 4], None),
        Some(Visit::Issuer(_)) => (GUEST, [0; 4], None),
        Some(Visit::SharedKey) => (KEY_HOLDER, *id.as_bytes(), Some(primary)),
    };
    let mut hello = [[PAIRED, purpose].as_slice(), &id_bytes].concat();
    hello.resize(HELLO, 0);
    let mut noise = start(&hello, secrets, key, shared, Side::Client)?;
    send(&mut socket, &hello, &mut noise, &[]).await?;
    let mut status = [0];
    read_exact(&mut socket, &mut status).await?;
    match status {
        [OK] => {}
        [UNKNOWN_KEY] => return Err(StreamError::OurKey(id)),
        [BUSY] => return Err(StreamError::Busy),
        _ => return Err(StreamError::NoIdentity),
    }
    let server = identify(&mut noise, &receive(&mut socket).await?)?;
    if matches!(visit, Some(Visit::Issuer(issuer)) if issuer != server.fingerprint()) {
        return Err(StreamError::NotIssuer);
    }
    send(&mut socket, &[], &mut noise, &key.public().signing).await?;
    let keys = Keys::Noise(Box::new(noise.into_transport_mode()?));
    let stream = EncryptedStream::new(socket, keys, Caller::Guest(server), secrets.trust().clone());
    Ok((stream, server))
}

fn start(
    hello: &[u8],
    secrets: &Secrets,
    key: &NodeKey,
    shared: Option<[u8; 32]>,
    side: Side,
) -> Result<HandshakeState, snow::Error> {
    let prologue = [b"portolan gossip stream 2", hello, secrets.cluster().as_bytes()].concat();
    let pattern = if shared.is_some() { PATTERN_WITH_KEY } else { PATTERN };
    let psk = shared.map(|shared| derive(&shared, b"portolan gossip psk 1", &[]));
    let mut builder = Builder::new(pattern.parse()?).prologue(&prologue)?;
    if let Some(psk) = &psk {
        builder = builder.psk(3, psk)?;
    }
    let builder = builder.local_private_key(key.exchange_secret())?;
    match side {
        Side::Client => builder.build_initiator(),
        Side::Server => builder.build_responder(),
    }
}

/// Sends the next message of Noise after some other bytes.
async fn send(
    socket: &mut TcpStream,
    before: &[u8],
    noise: &mut HandshakeState,
    payload: &[u8],
) -> Result<(), StreamError> {
    let mut message = vec![0; u8::MAX.into()];
    let length = noise.write_message(payload, &mut message)?;
    message.truncate(length);
    Ok(socket.write_all(&[before, &[length as u8], &message].concat()).await?)
}

async fn receive(socket: &mut TcpStream) -> Result<Vec<u8>, StreamError> {
    let mut length = [0];
    read_exact(socket, &mut length).await?;
    let mut message = vec![0; u8::from_be_bytes(length).into()];
    read_exact(socket, &mut message).await?;
    Ok(message)
}

/// Reads the message in which the other side proves its key.
fn identify(noise: &mut HandshakeState, message: &[u8]) -> Result<PublicKey, StreamError> {
    let mut signing = [0; 32];
    let length = noise.read_message(message, &mut signing)?;
    let exchange = noise.get_remote_static().and_then(|key| key.try_into().ok());
    let exchange = exchange.filter(|_| length == signing.len()).ok_or(StreamError::Decrypt)?;
    Ok(PublicKey { signing, exchange })
}

fn parse_proof(message: &[u8]) -> Result<(u8, Vec<Statement>), StreamError> {
    let (first, list) = message.split_first().ok_or(StreamError::Decrypt)?;
    Ok((*first, Statement::parse_list(list).map_err(|_| StreamError::Decrypt)?))
}
