//! The file with the node's key, its roster and its open tokens. Only its owner can read it. A copy stands in if it
//! is damaged.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::{Mutex, PoisonError},
};

use portolan_config::{ClusterSettings, IDENTITY_COPY, IDENTITY_FILE};
use portolan_gossip::Credentials;
use portolan_identity::{
    Digest, Invitations, NodeKey, PublicKey, Roster, Secret, Statement,
    message::{Restriction, Stage},
};
use serde::{Deserialize, Serialize};

use crate::IdentityError;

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

/// The file as it was read.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    pub stored: Stored,
    pub credentials: Option<Credentials>,
    /// A line for the operator if the copy has stood in.
    pub notice: Option<String>,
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
    #[serde(default, skip_serializing_if = "Restriction::is_unset")]
    restriction: Restriction,
}

impl Default for Stored {
    fn default() -> Self {
        let (membership, next_key, settings, used_token, invitations) = Default::default();
        Self { format: FORMAT, membership, next_key, settings, used_token, invitations }
    }
}

impl Stored {
    /// Reads the file. Without one, the node has no identity. With `founds` it would then found a cluster, so the copy stands
    /// in for a missing file too.
    pub(super) fn load(state_dir: &Path, founds: bool) -> Result<Loaded, IdentityError> {
        let path = state_dir.join(IDENTITY_FILE);
        let (first, copy) = (Self::read(&path), || Self::read(&state_dir.join(IDENTITY_COPY)));
        let fault = match &first {
            Err(IdentityError::Damaged(_) | IdentityError::Disk { .. }) => "damaged",
            Ok(_) if founds && !path.exists() => "missing",
            _ => return first,
        };
        let notice = Some(format!("{} was {fault}; using its backup copy instead", path.display()));
        let copy = copy().ok().filter(|copy| copy.credentials.is_some());
        copy.map_or(first, |copy| Ok(Loaded { notice, ..copy }))
    }

    /// Returns true if the file and its copy are equal.
    pub(super) fn has_copy(state_dir: &Path) -> bool {
        let [file, copy] =
            [IDENTITY_FILE, IDENTITY_COPY].map(|it| fs::read(state_dir.join(it)).ok());
        file == copy
    }

    /// Returns true if the roster has an admission by this node that the file lacks. Each one is saved before anybody sees
    /// it, so the file then comes from a backup.
    pub(super) fn is_restored(&self, own: &Credentials) -> bool {
        let saved = self.membership.iter().flat_map(|membership| &membership.statements);
        let saved: BTreeSet<PublicKey> = saved.filter_map(|it| Some(it.admission()?.key)).collect();
        own.roster.admitted_by(own.key.public()).any(|it| !saved.contains(&it.key))
    }

    /// Reads a file, and checks all signatures in it.
    fn read(path: &Path) -> Result<Loaded, IdentityError> {
        #[derive(Deserialize)]
        struct FormatOnly {
            format: u32,
        }
        let path = path.to_owned();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(Loaded::default());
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
        let Some(membership) = &stored.membership else {
            return Ok(Loaded { stored, ..Loaded::default() });
        };
        let mut roster = Roster::restore(&membership.statements).map_err(|_| damaged())?;
        roster.await_root(membership.awaited_root);
        let (key, stage) = (NodeKey::new(membership.key.clone()), membership.stage);
        // Nearly every change of the key gives another valid one.
        if roster.admissions().all(|admission| admission.key != key.public()) {
            return Err(damaged());
        }
        let credentials =
            Some(Credentials { key, roster, stage, restriction: membership.restriction });
        Ok(Loaded { stored, credentials, notice: None })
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
        let new = dir.join(format!("{IDENTITY_FILE}.new"));
        let text = serde_json::to_vec_pretty(self)?;
        fs::create_dir_all(dir)?;
        let replace = |name| {
            let file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new);
            let replaced = file.and_then(|mut file| {
                file.write_all(&text)?;
                file.sync_all()?;
                fs::rename(&new, dir.join(name))
            });
            // The rest of a new file may contain the key.
            replaced.inspect_err(|_| drop(fs::remove_file(&new)))
        };
        replace(IDENTITY_FILE)?;
        if replace(IDENTITY_COPY).is_err() {
            // An outdated copy would bring back used tokens and removed nodes.
            drop(fs::remove_file(dir.join(IDENTITY_COPY)));
        }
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
            restriction: credentials.restriction,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_file_is_private_and_only_its_copy_stands_in_if_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, key) = (dir.path(), NodeKey::new(Secret::new([7; 32])));
        assert!(Stored::load(dir, true).unwrap().credentials.is_none());
        let roster = Roster::found(&key, "n1", 1).unwrap();
        let credentials = Credentials {
            key,
            roster,
            stage: Stage::Required,
            restriction: Restriction { number: 7, is_on: true },
        };
        let stored = Stored { membership: Some(Membership::of(&credentials)), ..Stored::default() };
        stored.write(dir).unwrap();
        let loaded = Stored::load(dir, false).unwrap();
        assert_eq!((&loaded.stored, loaded.notice), (&stored, None));
        assert!(loaded.credentials.unwrap().is_member());

        let (path, copy) = (dir.join(IDENTITY_FILE), dir.join(IDENTITY_COPY));
        for file in [&path, &copy] {
            assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
        }
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("\"format\": 1", "\"format\": 2")).unwrap();
        assert!(matches!(Stored::load(dir, false), Err(IdentityError::Newer { found: 2, .. })));
        fs::remove_file(&path).unwrap();
        assert!(Stored::load(dir, false).unwrap().credentials.is_none());
        assert_eq!(Stored::load(dir, true).unwrap().stored, stored);

        let seed = text.find("\"key\": \"").unwrap() + 8;
        for at in [0, seed, text.find("\"statements").unwrap() + 60] {
            let mut damaged = text.clone().into_bytes();
            damaged[at] = if damaged[at] == b'1' { b'2' } else { b'1' };
            fs::write(&path, &damaged).unwrap();
            fs::write(&copy, &text).unwrap();
            let loaded = Stored::load(dir, false).unwrap();
            assert!(loaded.stored == stored && loaded.notice.is_some(), "{at}");
            fs::write(&copy, &damaged).unwrap();
            assert!(matches!(Stored::load(dir, false), Err(IdentityError::Damaged(_))), "{at}");
        }
    }
}
