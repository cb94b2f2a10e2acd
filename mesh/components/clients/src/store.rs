//! Keeps the ledger in the state directory: a whole copy, and a journal with one line for each later change.
//!
//! Both have the same form, and merging is harmless in any order. So a crash between two writes loses nothing that was
//! confirmed. Each file has a second copy, which replaces it if it is damaged or missing.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use base::cache::{self, Stored};
use serde::{Deserialize, Serialize};
use tokio::{task::block_in_place, time::timeout};

use crate::{
    Clients,
    ledger::{BanEntry, BanSetting, Delta, Ledger, OwnRanges, Series},
    monotonic_ms,
    report::Progress,
    rest_after,
};

const FILE: &str = "bans.json";
const JOURNAL: &str = "bans.journal";
const FILE_COPY: &str = "bans.json.copy";
const JOURNAL_COPY: &str = "bans.journal.copy";
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The size in bytes up to which the journal grows, even if the whole copy is smaller.
const MIN_JOURNAL: u64 = 64 << 10;

/// The machine's clocks at one moment.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Clocks {
    pub boot: Option<u32>,
    pub monotonic_ms: u64,
    pub unix_ms: u64,
}

/// The whole copy, or a line of the journal.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredBans {
    saved: Clocks,
    /// These three are a [`Delta`].
    entries: Vec<BanEntry>,
    #[serde(default)]
    settings: Vec<BanSetting>,
    #[serde(default)]
    ended: Vec<Series>,
    /// These two are the [`OwnRanges`].
    #[serde(default)]
    exempt: Vec<ipnetwork::IpNetwork>,
    #[serde(default)]
    networks: Vec<ipnetwork::IpNetwork>,
}

/// Writes the states of one ledger.
pub(crate) struct Store {
    dir: PathBuf,
    /// The ledger on the disk, and the bytes that the journal may still take. `None` if that is not known.
    written: Option<(Ledger, u64)>,
}

impl Clocks {
    pub(crate) fn read(boot: Option<u32>) -> Self {
        Self { boot, monotonic_ms: monotonic_ms(), unix_ms: base::now_ms() }
    }
}

impl Clients {
    /// Writes each change of the ledger.
    pub(crate) async fn save(self, boot: Option<u32>) {
        let mut changes = self.ledger.subscribe();
        let mut store = Store::new(&self.inputs.config.state_dir);
        loop {
            let ledger = changes.borrow_and_update().clone();
            let begun = Instant::now();
            let write = || store.write(&ledger, Clocks::read(boot));
            // Files that cannot be read are replaced, so that the next agent does not report them again.
            let is_unused = ledger.revision == 0 && self.status.borrow().lost.is_none();
            let failure = if is_unused { None } else { block_in_place(write).err() };
            let wait = if failure.is_some() { RETRY_DELAY } else { cache::PRESENCE_INTERVAL };
            self.status.send_modify(|it| {
                it.saved.advance(Progress { revision: ledger.revision, failure });
            });
            rest_after(begun).await;
            drop(timeout(wait, changes.changed()).await);
        }
    }
}

impl Store {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), written: None }
    }

    /// Writes a ledger, and waits for the disk.
    pub(crate) fn write(&mut self, ledger: &Ledger, now: Clocks) -> Result<(), String> {
        // After a failure the journal may end in a part of a line, so the whole copy replaces it.
        let are_present = || {
            [FILE, JOURNAL, FILE_COPY, JOURNAL_COPY].iter().all(|name| self.dir.join(name).exists())
        };
        let appended = self.written.take().filter(|_| are_present()).and_then(|(earlier, room)| {
            let delta = ledger.since(&earlier, now.monotonic_ms);
            if delta.is_empty() && ledger.own == earlier.own {
                return Some(room);
            }
            self.append(&StoredBans::of(ledger, delta, now), room)
        });
        let room = appended.map_or_else(|| self.replace(ledger, now), Ok).map_err(|error| {
            format!("cannot save the bans in {}: {error}", self.dir.join(FILE).display())
        })?;
        self.written = Some((ledger.clone(), room));
        Ok(())
    }

    /// Adds a line to the journal. Returns the room that is left, or `None` if the line is not on the disk.
    fn append(&self, change: &StoredBans, room: u64) -> Option<u64> {
        let mut line = serde_json::to_vec(change).ok()?;
        line.push(b'\n');
        let room = room.checked_sub(line.len() as u64)?;
        let open = |name: &str| File::options().append(true).open(self.dir.join(name)).ok();
        let mut journal = open(JOURNAL)?;
        journal.write_all(&line).and_then(|()| journal.sync_data()).ok()?;
        // The change is safe now, so a ban does not wait for the disk again.
        open(JOURNAL_COPY)?.write_all(&line).ok()?;
        Some(room)
    }

    /// Writes the whole copy, and empties the journal. Returns the room for the journal.
    fn replace(&self, ledger: &Ledger, now: Clocks) -> io::Result<u64> {
        let all = StoredBans::whole(ledger, now);
        for (whole, journal) in [(FILE, JOURNAL), (FILE_COPY, JOURNAL_COPY)] {
            cache::write(&self.dir.join(whole), &all)?;
            File::create(self.dir.join(journal))?.sync_all()?;
        }
        File::open(&self.dir)?.sync_all()?;
        Ok(fs::metadata(self.dir.join(FILE))?.len().max(MIN_JOURNAL))
    }
}

impl StoredBans {
    pub(crate) fn whole(ledger: &Ledger, now: Clocks) -> Self {
        Self::of(ledger, ledger.select(|_| true, now.monotonic_ms), now)
    }

    fn of(ledger: &Ledger, delta: Delta, saved: Clocks) -> Self {
        let Delta { entries, settings, ended } = delta;
        let OwnRanges { exempt, networks } = OwnRanges::clone(&ledger.own);
        Self { saved, entries, settings, ended, exempt, networks }
    }

    pub(crate) fn add_to(mut self, ledger: &mut Ledger, now: Clocks) {
        let is_same_boot = now.boot.is_some() && now.boot == self.saved.boot;
        let exact = now.monotonic_ms.checked_sub(self.saved.monotonic_ms).filter(|_| is_same_boot);
        let passed = exact.unwrap_or(now.unix_ms.saturating_sub(self.saved.unix_ms));
        for entry in &mut self.entries {
            entry.left_ms = entry.left_ms.map(|left| left.saturating_sub_unsigned(passed));
            entry.is_estimate |= exact.is_none();
        }
        let Self { entries, settings, ended, exempt, networks, .. } = self;
        ledger.absorb(Delta { entries, settings, ended }, now.monotonic_ms);
        ledger.own = Arc::new(OwnRanges { exempt, networks });
    }
}

/// Adds the stored entries to a ledger. Returns false if there are no files.
///
/// # Errors
/// Neither copy of a file can be read.
pub(crate) fn load(dir: &Path, ledger: &mut Ledger, now: Clocks) -> Result<bool, String> {
    // Merging is harmless, so all files are read. An agent of 0.7 updates only the originals, so these come last.
    let [whole_copy, journal_copy, whole, journal] =
        [FILE_COPY, JOURNAL_COPY, FILE, JOURNAL].map(|name| read(dir, name, ledger, now));
    ledger.expire(now.monotonic_ms);

    // An agent of 0.4 had no journal, but also no copies.
    let needs_journal = whole_copy != Stored::Missing;
    let missing = |name: &str| {
        Err(format!(
            "{} is missing, so any bans known only to this node may be missing too",
            dir.join(name).display()
        ))
    };
    match (whole.or(whole_copy), journal.or(journal_copy)) {
        (Stored::Damaged(reason), _) | (_, Stored::Damaged(reason)) => {
            Err(format!("{reason}, so any bans known only to this node may be missing"))
        }
        (Stored::Missing, Stored::Intact(())) => missing(FILE),
        (_, Stored::Missing) if needs_journal => missing(JOURNAL),
        (whole, _) => Ok(whole != Stored::Missing),
    }
}

/// Adds one file to a ledger, as far as it can be read.
fn read(dir: &Path, name: &str, ledger: &mut Ledger, now: Clocks) -> Stored<()> {
    let path = dir.join(name);
    let is_journal = name.starts_with(JOURNAL);
    let result = fs::read(&path).and_then(|bytes| {
        // A crash may cut off the journal's last line, whose change nobody has confirmed.
        let lines =
            bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
        let records: Vec<&[u8]> = if is_journal { lines.collect() } else { vec![&bytes] };
        let mut result = Ok(());
        for record in records {
            match serde_json::from_slice::<StoredBans>(record) {
                Ok(change) => change.add_to(ledger, now),
                Err(error) => result = Err(error.into()),
            }
        }
        result
    });

    match result {
        Ok(()) => Stored::Intact(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Stored::Missing,
        Err(error) => {
            // The original stays, so that the agent also sees the damage if the boot unit saw it first.
            let kept = fs::copy(&path, dir.join(damaged(name)));
            let kept =
                kept.map(|_| format!(", and was copied to {}", damaged(name))).unwrap_or_default();
            let reason = format!("{} could not be read ({error}){kept}", path.display());
            tracing::warn!("{reason}");
            Stored::Damaged(reason)
        }
    }
}

pub(crate) fn remove(dir: &Path) -> Result<(), String> {
    let names = [FILE, JOURNAL, FILE_COPY, JOURNAL_COPY];
    let names = names.into_iter().flat_map(|name| [name.to_owned(), damaged(name)]);
    names.map(|name| cache::remove(&dir.join(name))).fold(Ok(()), Result::and)
}

fn damaged(name: &str) -> String {
    format!("{name}.damaged")
}
