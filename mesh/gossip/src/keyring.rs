//! The keys of a cluster, and their rotation.
//!
//! A ring holds at most three keys. Packets are encrypted with the first one, the primary, and
//! accepted with any of them. To rotate, install the new key on every node, then use it on every
//! node, then remove the old one. Keys are never sent by gossip and never printed.

use std::{
    fmt,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    str::FromStr,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use portolan_model::Mistake;
use sha2::{Digest, Sha256};

/// The maximum number of keys in a ring.
pub const MAX_KEYS: usize = 3;

/// A secret of 32 bytes. The cluster fully trusts everyone who has it.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl Key {
    /// Creates a random key.
    pub fn generate() -> Result<Self, KeyError> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(|error| KeyError::Random(error.into()))?;
        Ok(Self(key))
    }

    /// Returns the key in base64, the format of a key file. Do not log it.
    pub fn reveal(&self) -> String {
        STANDARD.encode(self.0)
    }

    /// Returns the key's id.
    pub fn id(&self) -> KeyId {
        let digest: [u8; 32] =
            Sha256::new().chain_update(b"portolan key id").chain_update(self.0).finalize().into();
        let [a, b, c, d, ..] = digest;
        KeyId([a, b, c, d])
    }

    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let text = text.trim();
        let bytes = if text.len() == 64 { hex(text) } else { STANDARD.decode(text).ok() };
        let key =
            bytes.and_then(|bytes| <[u8; 32]>::try_from(bytes).ok()).ok_or(KeyError::Format)?;
        if key == [0; 32] {
            return Err(KeyError::Zero);
        }
        Ok(Self(key))
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digits: Option<Vec<u8>> =
        text.chars().map(|c| c.to_digit(16).map(|digit| digit as u8)).collect();
    let pairs = digits?;
    Some(pairs.as_chunks::<2>().0.iter().map(|[high, low]| high << 4 | low).collect())
}

/// A short fingerprint that identifies a key. It does not help to guess the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId([u8; 4]);

impl KeyId {
    pub(crate) const fn from_bytes(bytes: [u8; 4]) -> Self {
        Self(bytes)
    }

    pub(crate) const fn as_bytes(&self) -> &[u8; 4] {
        &self.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for KeyId {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let bytes = (text.len() == 8).then(|| hex(text)).flatten();
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or(KeyError::Id)
    }
}

/// The public description of a key, without its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyEntry {
    /// The key's id.
    pub id: KeyId,
    /// True if packets are encrypted with this key.
    pub primary: bool,
}

/// An error of a key or ring. The ring stays unchanged.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The text is not a key.
    #[error("{}", bad_format())]
    Format,
    /// The key consists of zeros only.
    #[error("{}", all_zeros())]
    Zero,
    /// The text is not a key id.
    #[error("not a key id; use the 8 hexadecimal digits shown in the key list")]
    Id,
    /// A line of a key file is wrong.
    #[error("line {line}")]
    Line {
        /// The line number, starting at 1.
        line: usize,
        /// The error in this line.
        source: Box<KeyError>,
    },
    /// The key file has no key.
    #[error("{}", no_key())]
    Empty,
    /// The ring is full.
    #[error("{}", ring_full())]
    TooMany,
    /// The ring already has this key.
    #[error("key {0} is already in the ring")]
    Duplicate(KeyId),
    /// The ring does not have this key.
    #[error("key {0} is not in the ring; install it first")]
    Missing(KeyId),
    /// The primary cannot be removed.
    #[error("key {0} is the primary; make another key the primary first")]
    Primary(KeyId),
    /// The node runs without keys.
    #[error("this node is running without keys; give it a key file and restart it")]
    Insecure,
    /// The node has an identity instead of keys.
    #[error(
        "this cluster has no shared key: each node has its own, and `portolan identity` lists them"
    )]
    Identities,
    /// The file cannot be replaced.
    #[error(
        "nothing was changed, because the key file {} cannot be replaced. Under the systemd unit it must be in /etc/portolan. Docker secrets are immutable: create a new one and update the service (docs/security.md has the steps)", path.display()
    )]
    ReadOnly {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file cannot be read.
    #[error("key file {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system or the parser.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The kernel gave no random bytes.
    #[error("cannot get random bytes from the kernel")]
    Random(#[source] io::Error),
    /// The driver has ended.
    #[error("gossip has stopped")]
    Ended,
}

impl KeyError {
    /// Returns the message and the remedy of an error in the text of a key file, if it has a remedy.
    pub fn mistake_in_file(&self) -> Option<Mistake> {
        match self {
            Self::Format => Some(bad_format()),
            Self::Zero => Some(all_zeros()),
            Self::Empty => Some(no_key()),
            Self::TooMany => Some(ring_full()),
            Self::Line { source, .. } => {
                let Mistake { message, remedy } = source.mistake_in_file()?;
                Some(Mistake::new(format!("{self}: {message}"), remedy))
            }
            _ => None,
        }
    }
}

fn bad_format() -> Mistake {
    Mistake::new(
        "not a key",
        "use 32 bytes written as 44 base64 or 64 hexadecimal characters, or generate one with `portolan keygen`",
    )
}

fn all_zeros() -> Mistake {
    Mistake::new("the key is all zeros", "generate one with `portolan keygen`")
}

fn no_key() -> Mistake {
    Mistake::new(
        "the file contains no key",
        "write one per line, the primary first, or generate one with `portolan keygen`",
    )
}

fn ring_full() -> Mistake {
    Mistake::new(
        format!("the ring already has {MAX_KEYS} keys"),
        "remove one that no node uses any more",
    )
}

/// The keys of a node, the primary first.
#[derive(Debug, Clone)]
pub struct Keyring {
    keys: Vec<Key>,
    file: Option<PathBuf>,
}

impl Keyring {
    /// Creates a ring with one key.
    pub fn new(key: Key) -> Self {
        Self { keys: vec![key], file: None }
    }

    /// Creates a ring with one new key.
    pub fn generate() -> Result<Self, KeyError> {
        Key::generate().map(Self::new)
    }

    /// Parses a key file. It has one key per line, the primary first, and comments that start with
    /// `#`.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let mut ring = Self { keys: Vec::new(), file: None };
        for (line, text) in (1..).zip(text.lines()) {
            // Editors on Windows start a file with a byte order mark, and `cat` joins such files.
            let text = text.trim_start_matches('\u{feff}');
            let text = text.split('#').next().unwrap_or_default().trim();
            if text.is_empty() {
                continue;
            }
            text.parse()
                .and_then(|key| ring.add(key))
                .map_err(|source| KeyError::Line { line, source: Box::new(source) })?;
        }
        if ring.keys.is_empty() {
            return Err(KeyError::Empty);
        }
        Ok(ring)
    }

    /// Reads a ring from a file. Later changes of the ring are written to this file.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let file = |source| KeyError::File { path: path.to_owned(), source };
        let text = fs::read_to_string(path).map_err(|error| file(error.into()))?;
        let mut ring = Self::parse(&text).map_err(|error| file(error.into()))?;
        ring.file = Some(path.to_owned());
        Ok(ring)
    }

    /// Returns the content of a key file. Do not log it.
    pub fn reveal(&self) -> String {
        self.keys.iter().map(|key| key.reveal() + "\n").collect()
    }

    /// Lists the keys, the primary first.
    pub fn list(&self) -> Vec<KeyEntry> {
        (0..)
            .zip(&self.keys)
            .map(|(index, key)| KeyEntry { id: key.id(), primary: index == 0 })
            .collect()
    }

    /// Adds a key that decrypts received packets. The primary stays the same.
    pub fn install(&mut self, key: Key) -> Result<(), KeyError> {
        self.change(|ring| ring.add(key))
    }

    /// Makes a key the primary, which encrypts sent packets.
    pub fn use_key(&mut self, id: KeyId) -> Result<(), KeyError> {
        self.change(|ring| {
            let index = ring.index(id)?;
            let key = ring.keys.remove(index);
            ring.keys.insert(0, key);
            Ok(())
        })
    }

    /// Removes a key.
    pub fn remove(&mut self, id: KeyId) -> Result<(), KeyError> {
        self.change(|ring| match ring.index(id)? {
            0 => Err(KeyError::Primary(id)),
            index => {
                ring.keys.remove(index);
                Ok(())
            }
        })
    }

    pub(crate) fn primary(&self) -> Option<&Key> {
        self.keys.first()
    }

    pub(crate) fn get(&self, id: KeyId) -> Option<&Key> {
        self.keys.iter().find(|key| key.id() == id)
    }

    fn index(&self, id: KeyId) -> Result<usize, KeyError> {
        let index = self.keys.iter().position(|key| key.id() == id);
        index.ok_or(KeyError::Missing(id))
    }

    fn add(&mut self, key: Key) -> Result<(), KeyError> {
        if self.keys.contains(&key) {
            return Err(KeyError::Duplicate(key.id()));
        }
        if self.keys.len() >= MAX_KEYS {
            return Err(KeyError::TooMany);
        }
        self.keys.push(key);
        Ok(())
    }

    /// Changes both the ring and its file, or neither.
    fn change(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<(), KeyError>,
    ) -> Result<(), KeyError> {
        let mut next = self.clone();
        change(&mut next)?;
        if let Some(path) = &next.file {
            persist(path, &next.reveal())
                .map_err(|source| KeyError::ReadOnly { path: path.clone(), source })?;
        }
        *self = next;
        Ok(())
    }
}

/// Replaces a file atomically. After a crash, either the old or the new file exists.
pub(crate) fn persist(path: &Path, text: &str) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let next = PathBuf::from(name);
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    let replaced = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&next, path));
    if let Err(error) = replaced {
        // The new file may contain keys.
        drop(fs::remove_file(&next));
        return Err(error);
    }
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests;
