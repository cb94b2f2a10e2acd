//! The file with the node's key, its roster and its open tokens. Only its owner can read it.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::{Mutex, PoisonError},
};

use portolan_config::{ClusterSettings, IDENTITY_FILE};
use portolan_gossip::Credentials;
use portolan_identity::{
    Digest, Invitations, NodeKey, PublicKey, Roster, Secret, Statement, message::Stage,
};
use serde::{Deserialize, Serialize};

use super::IdentityError;

const FORMAT: u32 = 1;

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    pub format: u32,
    pub membership: Option<Membership>,
    /// The key for which the node asks for an admission. The present key stays until that has come.
    pub next_key: Option<NextKey>,
    pub settings: Option<ClusterSettings>,
    /// The digest of the last token that the node has presented with success.
    pub used_token: Option<Digest>,
    /// The open tokens that this node has issued.
    pub invitations: Invitations,
}

/// A key without an admission.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NextKey {
    /// The name of the node that has made the key.
    pub name: String,
    pub key: Secret,
}

/// The stored form of [`Credentials`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    key: Secret,
    stage: Stage,
    awaited_root: Option<PublicKey>,
    statements: Vec<Statement>,
}

impl Default for Stored {
    fn default() -> Self {
        let (membership, next_key, settings, used_token, invitations) = Default::default();
        Self { format: FORMAT, membership, next_key, settings, used_token, invitations }
    }
}

impl Stored {
    /// Reads the file, and checks all signatures in it. Without a file, the node has no identity.
    pub(super) fn load(state_dir: &Path) -> Result<(Self, Option<Credentials>), IdentityError> {
        #[derive(Deserialize)]
        struct FormatOnly {
            format: u32,
        }
        let path = state_dir.join(IDENTITY_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok((Self::default(), None));
            }
            Err(source) => return Err(IdentityError::Disk { operation: "read", path, source }),
        };
        if let Ok(FormatOnly { format: found }) = serde_json::from_slice(&text)
            && found > FORMAT
        {
            return Err(IdentityError::Newer { path, found });
        }
        // The parser's message could quote the key.
        let damaged = || IdentityError::Damaged(path.clone());
        let stored: Self = serde_json::from_slice(&text).map_err(|_| damaged())?;
        let Some(membership) = &stored.membership else { return Ok((stored, None)) };
        let mut roster = Roster::restore(&membership.statements).map_err(|_| damaged())?;
        roster.await_root(membership.awaited_root);
        let (key, stage) = (NodeKey::new(membership.key.clone()), membership.stage);
        Ok((stored, Some(Credentials { key, roster, stage })))
    }

    /// Replaces the file. It is synced when this returns.
    pub(super) async fn save(&self, state_dir: &Path) -> Result<(), IdentityError> {
        let (stored, dir) = (self.clone(), state_dir.to_owned());
        let written = tokio::task::spawn_blocking(move || stored.write(&dir)).await;
        written.unwrap_or_else(|crash| Err(crash.into())).map_err(|source| IdentityError::Disk {
            operation: "write",
            path: state_dir.join(IDENTITY_FILE),
            source,
        })
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        // A write goes on if its caller stops waiting, and must not meet the next one.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let (path, new) = (dir.join(IDENTITY_FILE), dir.join(format!("{IDENTITY_FILE}.new")));
        let text = serde_json::to_vec_pretty(self)?;
        fs::create_dir_all(dir)?;
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new);
        let replaced = file.and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_all()?;
            fs::rename(&new, path)
        });
        // The rest of a new file may contain the key.
        replaced.inspect_err(|_| drop(fs::remove_file(&new)))?;
        File::open(dir)?.sync_all()
    }
}

impl Membership {
    pub(super) fn of(credentials: &Credentials) -> Self {
        Self {
            key: credentials.key.seed().clone(),
            stage: credentials.stage,
            awaited_root: credentials.roster.awaited_root(),
            statements: credentials.roster.log().to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_file_is_private_and_is_refused_if_damaged_or_newer() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, key) = (dir.path(), NodeKey::new(Secret::new([7; 32])));
        assert!(Stored::load(dir).unwrap().1.is_none());
        let roster = Roster::found(&key, "n1", 1).unwrap();
        let credentials = Credentials { key, roster, stage: Stage::Required };
        let stored = Stored { membership: Some(Membership::of(&credentials)), ..Stored::default() };
        stored.write(dir).unwrap();
        let (loaded, restored) = Stored::load(dir).unwrap();
        assert_eq!(loaded, stored);
        assert!(restored.unwrap().is_member());

        let path = dir.join(IDENTITY_FILE);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, &text[..text.len() / 2]).unwrap();
        assert!(matches!(Stored::load(dir), Err(IdentityError::Damaged(_))));
        fs::write(&path, text.replace("\"format\": 1", "\"format\": 2")).unwrap();
        assert!(matches!(Stored::load(dir), Err(IdentityError::Newer { found: 2, .. })));
    }
}
