//! `portolan boot`, which the unit runs before Docker starts.

use std::{
    fs::{File, TryLockError},
    path::Path,
};

use allow_lists::AllowLists;
use base::cache::{self, Stored};
use clients::SavedBans;
use entrances::{AllowTable, StoredFilter};
use portolan_netfilter::{Definition, apply, parse_chains, removal, remove_own_tables};
use portolan_overlay::VXLAN_LINK;

use crate::outcome::Outcome;

/// A file that every agent's state directory has.
const AGENT_STATE: &str = "node.json";

/// Loads the restrictions that the last agent stored, and leaves the result for the next agent. Returns a line for the journal.
///
/// # Errors
/// Returns what could not be loaded. The rest is in force.
pub fn load(state_dir: &Path, boot: Option<u32>) -> Result<String, Vec<String>> {
    let stored = match StoredFilter::read(state_dir) {
        Stored::Intact(filter) => Ok(filter),
        Stored::Damaged(reason) => Err(vec![reason]),
        Stored::Missing if state_dir.join(AGENT_STATE).exists() => {
            return Ok(format!("{} has no stored restrictions", state_dir.display()));
        }
        Stored::Missing => {
            return Err(vec![format!(
                "{} is not an agent's state directory, because it has no {AGENT_STATE}; check the path, and that its disk is mounted",
                state_dir.display()
            )]);
        }
    };

    // This stays if systemd ends the command at its timeout.
    let note = |error| cache::write(&Outcome::path(state_dir), &Outcome { boot, error });
    // A full disk must not keep the restrictions from loading. The second attempt reports it.
    drop(note(Some("it did not finish".to_owned())));

    let mut loaded = if has_agent(state_dir) {
        Ok("An agent is running, so its restrictions were left unchanged".to_owned())
    } else {
        stored.and_then(|filter| load_tables(&filter, state_dir, boot))
    };
    if let Err(error) = note(loaded.as_ref().err().map(|errors| errors.join("; "))) {
        let mut errors = loaded.err().unwrap_or_default();
        errors.push(format!("cannot write {}: {error}", Outcome::path(state_dir).display()));
        loaded = Err(errors);
    }
    loaded
}

/// Returns true if an agent holds the lock of its state directory.
fn has_agent(state_dir: &Path) -> bool {
    File::open(state_dir).is_ok_and(|dir| matches!(dir.try_lock(), Err(TryLockError::WouldBlock)))
}

fn load_tables(
    stored: &StoredFilter,
    state_dir: &Path,
    boot: Option<u32>,
) -> Result<String, Vec<String>> {
    let mut errors = Vec::new();
    let mut kept = Vec::new();
    let mut loaded = Vec::new();
    let mut replace = |table: Definition| {
        match apply(&(removal(&table.name) + &table.script())) {
            Ok(()) => loaded.push(table.name.clone()),
            Err(error) => errors.push(format!("cannot load the table {}: {error}", table.name)),
        }
        // After a failure, a copy from a saved ruleset is better than none.
        kept.push(table.name);
    };

    let (lists, unreadable_lists) = allow_lists::stored(state_dir);
    // The ports are closed first, and stay so if `nft` fails on a long named list.
    let chains = parse_chains(&stored.allow_lists);
    let [closed, whole] =
        [&AllowLists::default(), &lists].map(|lists| AllowTable::new(chains.clone(), lists));
    let tables = [Some(&closed), Some(&whole).filter(|whole| **whole != closed)];
    tables.into_iter().flatten().filter_map(AllowTable::definition).for_each(&mut replace);
    // Long block lists take seconds to read and to load, so they come last.
    let bans = SavedBans::load(state_dir, boot, None);
    bans.tables(&parse_chains(&stored.ban_chains)).for_each(replace);

    errors.extend(unreadable_lists);
    errors.extend(bans.failure().map(str::to_owned));
    errors.extend(bans.unreadable_lists().map(|name| {
        format!(
            "cannot read the block list {name} in its current version; the agent will fetch it again if another node has it"
        )
    }));

    // A saved ruleset brings back tables that are outdated, or that work only with an agent. An overlay still needs its own.
    let has_overlay = Path::new("/proc/sys/net/ipv4/conf").join(VXLAN_LINK).exists();
    let kept: Vec<&str> = kept.iter().map(String::as_str).collect();
    if !has_overlay && let Err(error) = remove_own_tables(&kept) {
        errors.push(format!(
            "cannot remove the Portolan tables loaded from a saved ruleset: {error}"
        ));
    }

    if !errors.is_empty() {
        return Err(errors);
    }
    loaded.dedup();
    if loaded.is_empty() {
        return Ok("No ports on this node are restricted".to_owned());
    }
    Ok(format!(
        "Restricted Docker's ports with the nftables tables {}. If Portolan was uninstalled, delete these tables and {}",
        loaded.join(", "),
        state_dir.join("boot-filter.json*").display()
    ))
}
