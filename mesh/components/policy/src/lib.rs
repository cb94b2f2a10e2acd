//! The rules between services: their enforcement in this node's containers, their problems, and `portolan explain` for a call.
//!
//! Each container with rules has a packet filter, which outlives the agent. `enforcer.rs` decides, and `kernel.rs` changes the
//! filters. The meaning of rules is in `portolan_model`, because the relay applies them too.

mod enforcer;
mod explain;
mod kernel;
mod problems;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use base::{Inputs, Tasks, publish};
use sandboxes::{Inventory, Sandboxes};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};

pub use enforcer::{Enforcement, Status};
pub use explain::verdicts;
pub use kernel::remove_filters;
pub use problems::problems;

use enforcer::Enforcer;
use kernel::Nftables;

/// The name of the component's task.
pub const TASK: &str = "the rules";
/// The file in the state directory that lists the namespaces with filters, for [`clean`].
const LIST: &str = "guarded.json";

/// Adds the component's task, and returns the channel of its status.
pub fn add(inputs: &Inputs, sandboxes: &Sandboxes, tasks: &mut Tasks) -> watch::Receiver<Status> {
    let (sender, status) = watch::channel(Status::new());
    tasks.add_endless(TASK, follow(inputs.clone(), sandboxes.inventory.clone(), sender));
    status
}

/// Removes all filters, because nobody would add new callers to them.
///
/// # Errors
/// Returns the last filter that could not be removed.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    let file = state_dir.join(LIST);
    // Most nodes have no such file.
    remove_filters(load(&file)).inspect(|()| drop(fs::remove_file(file)))
}

async fn follow(
    mut inputs: Inputs,
    mut inventories: watch::Receiver<Inventory>,
    status: watch::Sender<Status>,
) {
    let file = inputs.config.state_dir.join(LIST);
    let (mut enforcer, mut listed) = (Enforcer::new(Instant::now()), load(&file));
    loop {
        let check_at = enforcer.next_check();
        let changed = tokio::select! {
            changed = inputs.snapshots.changed() => changed,
            changed = inventories.changed() => changed,
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
        let snapshot = Arc::clone(&inputs.snapshots.borrow_and_update());
        let inventory = inventories.borrow_and_update().clone();
        block_in_place(|| {
            let Some(now) = enforcer.step(&Nftables, &snapshot, &inventory, Instant::now()) else {
                return;
            };
            let paths = enforcer.filtered_namespaces(&inventory, &listed);
            let save = || fs::write(&file, serde_json::to_vec(&paths)?);
            if listed != paths && save().is_ok() {
                listed = paths;
            }
            publish(&status, now);
        });
    }
}

fn load(file: &Path) -> BTreeSet<PathBuf> {
    serde_json::from_slice(&fs::read(file).unwrap_or_default()).unwrap_or_default()
}
