//! Keeps the bans in the state directory.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use base::cache;
use serde::{Deserialize, Serialize};
use tokio::{task::block_in_place, time::timeout};

use crate::{
    Clients,
    ledger::{BanEntry, Ledger},
    monotonic_ms,
    report::Progress,
    rest_after,
};

const FILE: &str = "bans.json";
const DAMAGED: &str = "bans.json.damaged";
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The machine's clocks at one moment.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Clocks {
    pub boot: Option<u32>,
    pub monotonic_ms: u64,
    pub unix_ms: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredBans {
    saved: Clocks,
    entries: Vec<BanEntry>,
    #[serde(default)]
    exempt: Vec<ipnetwork::IpNetwork>,
}

impl Clocks {
    pub(crate) fn read(boot: Option<u32>) -> Self {
        Self { boot, monotonic_ms: monotonic_ms(), unix_ms: base::now_ms() }
    }
}

impl Clients {
    /// Writes each change of the bans.
    pub(crate) async fn save(self, boot: Option<u32>) {
        let mut changes = self.ledger.subscribe();
        loop {
            let (ledger, begun) = (changes.borrow_and_update().clone(), Instant::now());
            let write = || write(&self.inputs.config.state_dir, &ledger, Clocks::read(boot));
            let failure = if ledger.revision == 0 { None } else { block_in_place(write).err() };
            let wait = if failure.is_some() { RETRY_DELAY } else { Duration::MAX };
            self.status.send_modify(|it| {
                it.saved.advance(Progress { revision: ledger.revision, failure });
            });
            rest_after(begun).await;
            drop(timeout(wait, changes.changed()).await);
        }
    }
}

/// Reads the bans. A file that cannot be read is moved aside.
pub(crate) fn load(dir: &Path, now: Clocks) -> Result<Ledger, String> {
    let path = dir.join(FILE);
    let StoredBans { saved, mut entries, exempt } = cache::read(&path).map_err(|error| {
        let kept = fs::rename(&path, dir.join(DAMAGED)).map(|()| format!(", and is now {DAMAGED}"));
        format!("{} could not be read ({error}){}, so this node has only the bans that other nodes know", path.display(), kept.unwrap_or_default())
    })?;
    let exact = now
        .monotonic_ms
        .checked_sub(saved.monotonic_ms)
        .filter(|_| now.boot.is_some() && now.boot == saved.boot);
    let passed = exact.unwrap_or(now.unix_ms.saturating_sub(saved.unix_ms));
    for entry in &mut entries {
        entry.left_ms = entry.left_ms.map(|left| left.saturating_sub_unsigned(passed));
        entry.is_estimate |= exact.is_none();
    }
    let mut ledger = Ledger::default();
    ledger.merge(entries, now.monotonic_ms);
    ledger.exempt = exempt;
    Ok(ledger)
}

pub(crate) fn write(dir: &Path, ledger: &Ledger, now: Clocks) -> Result<(), String> {
    let (path, stored) = (
        dir.join(FILE),
        StoredBans {
            saved: now,
            entries: ledger.differing(&[], now.monotonic_ms),
            exempt: ledger.exempt.clone(),
        },
    );
    cache::write(&path, &stored)
        .map_err(|error| format!("cannot save the bans in {}: {error}", path.display()))
}

pub(crate) fn remove(dir: &Path) -> Result<(), String> {
    cache::remove(&dir.join(FILE)).and(cache::remove(&dir.join(DAMAGED)))
}
