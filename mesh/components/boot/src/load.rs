//! `portolan boot`, which the unit runs before Docker starts.

use std::path::Path;

use base::cache;
use clients::SavedBans;
use portolan_netfilter::{apply, removal, remove_own_tables};
use portolan_overlay::VXLAN_LINK;

use crate::files::{Outcome, StoredFilter};

/// Loads the restrictions that the last agent stored, and leaves the result for the next agent. Returns a line for the journal.
///
/// # Errors
/// Returns what could not be loaded. The rest is in force.
pub fn load(state_dir: &Path, boot: Option<u32>) -> Result<String, Vec<String>> {
    if !StoredFilter::path(state_dir).exists() {
        return Ok(format!("{} has no stored restrictions", state_dir.display()));
    }

    // This stays if systemd ends the command at its timeout.
    let note = |error| cache::write(&Outcome::path(state_dir), &Outcome { boot, error });
    // A full disk must not keep the restrictions from loading. The second attempt reports it.
    drop(note(Some("it did not finish".to_owned())));

    let mut loaded = if Path::new("/proc/sys/net/ipv4/conf").join(VXLAN_LINK).exists() {
        Ok("An agent has run since the boot, so its restrictions stay as they are".to_owned())
    } else {
        load_tables(state_dir, boot)
    };
    if let Err(error) = note(loaded.as_ref().err().map(|errors| errors.join("; "))) {
        let mut errors = loaded.err().unwrap_or_default();
        errors.push(format!("cannot write {}: {error}", Outcome::path(state_dir).display()));
        loaded = Err(errors);
    }
    loaded
}

fn load_tables(state_dir: &Path, boot: Option<u32>) -> Result<String, Vec<String>> {
    let path = StoredFilter::path(state_dir);
    let stored: StoredFilter = cache::read(&path)
        .map_err(|error| vec![format!("cannot read {}: {error}", path.display())])?;
    let mut errors = Vec::new();
    let mut kept = Vec::new();
    let mut loaded = Vec::new();
    let mut replace = |table: &'static str, script: &str| {
        if script.is_empty() {
            return;
        }
        // If this fails, a copy from a saved ruleset is better than none.
        kept.push(table);
        match apply(&(removal(table) + script)) {
            Ok(()) => loaded.push(table),
            Err(error) => errors.push(format!("cannot load the table {table}: {error}")),
        }
    };

    // Long block lists take seconds to read and to load, so they come last.
    replace(entrances::TABLE, &stored.allow_lists);
    let bans = SavedBans::load(state_dir, boot);
    for (table, script) in bans.tables(&stored.ban_chains) {
        replace(table, &script);
    }
    errors.extend(bans.failure().map(str::to_owned));

    // A saved ruleset brings back tables that are outdated, or that work only with an agent.
    if let Err(error) = remove_own_tables(&kept) {
        errors.push(format!("cannot remove Portolan's tables of a saved ruleset: {error}"));
    }

    if !errors.is_empty() {
        return Err(errors);
    }
    if loaded.is_empty() {
        return Ok("No port of this node is restricted".to_owned());
    }
    Ok(format!(
        "Restricted Docker's ports with the nftables tables {}. If Portolan was uninstalled, delete these tables and {}",
        loaded.join(", "),
        path.display()
    ))
}
