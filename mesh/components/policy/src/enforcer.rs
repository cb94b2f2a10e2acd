//! Enforces rules, with a packet filter inside each container that has some. The filters outlive the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    num::NonZero,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use portolan_model::{CompiledPolicy, Directory, Snapshot, TaskId};
use portolan_overlay::{ContainerNetns, NetnsRef};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};

use super::places::{Inventory, Netns, Sandbox};

/// The name of this part of the agent.
pub(crate) const PART: &str = "the rules";
/// The interval at which lost filters are found, and failed ones are tried again.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The file in the state directory that lists the namespaces with filters, for [`clean`].
const LIST: &str = "guarded.json";
const OWN_KERNEL: &str = "its runtime has a kernel of its own";

/// The containers and tasks of this node that have rules, each with the reason if they are not enforced.
pub(crate) type Guarded = BTreeMap<TaskId, (String, Result<(), String>)>;

/// The filter of a namespace, as far as it is known.
struct Filter {
    netns: Netns,
    guard: Option<CompiledPolicy>,
    result: Result<(), String>,
}

/// Follows the rules and the addresses that they mean.
pub(crate) async fn follow(
    state_dir: PathBuf,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut places: watch::Receiver<Inventory>,
    status: watch::Sender<Guarded>,
) {
    let file = state_dir.join(LIST);
    let (mut filters, mut listed) = (BTreeMap::<TaskId, Filter>::new(), load(&file));
    let mut check_at = Instant::now() + CHECK_INTERVAL;
    loop {
        let has_work = filters.values().any(|it| it.guard.is_some() || it.result.is_err());
        let changed = tokio::select! {
            changed = snapshots.changed() => changed,
            changed = places.changed() => changed,
            () = sleep_until(check_at), if has_work => Ok(()),
        };
        if changed.is_err() {
            return;
        }
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let places = places.borrow_and_update().clone();
        let checks = check_at <= Instant::now();
        if checks {
            check_at = Instant::now() + CHECK_INTERVAL;
        }
        // An incomplete snapshot would refuse callers that the last agent has allowed.
        if !snapshot.synced {
            continue;
        }
        let now = block_in_place(|| {
            if checks {
                filters.retain(|_, it| {
                    it.result.is_ok() && (it.guard.is_none() || is_guarded(&it.netns))
                });
            }
            let now = enforce(&snapshot, &places.all, &mut filters);
            let guarded = filters.values().filter(|it| it.guard.is_some());
            let mut paths: BTreeSet<PathBuf> = guarded.map(|it| it.netns.at.path()).collect();
            if !places.is_complete {
                paths.extend(listed.iter().cloned());
            }
            let save = || fs::write(&file, serde_json::to_vec(&paths)?);
            if listed != paths && save().is_ok() {
                listed = paths;
            }
            now
        });
        status.send_if_modified(|before| std::mem::replace(before, now) != *before);
    }
}

fn is_guarded(netns: &Netns) -> bool {
    netns.open().is_some_and(|inside| inside.has_policy().unwrap_or(false))
}

/// Programs the filters that differ.
fn enforce(
    snapshot: &Snapshot,
    places: &[Sandbox],
    filters: &mut BTreeMap<TaskId, Filter>,
) -> Guarded {
    let (mut before, mut directory) = (std::mem::take(filters), None);
    let (mut status, mut changed) = (Guarded::new(), Vec::new());
    for place in places {
        let workload = place.workload(snapshot);
        let netns = place.netns.clone();
        let netns = netns
            .and_then(|it| if workload.has_own_kernel { Err(OWN_KERNEL.into()) } else { Ok(it) });
        if workload.rules.is_some() {
            let result = netns.as_ref().map(drop).map_err(Clone::clone);
            status.insert(place.id.clone(), (workload.name().to_owned(), result));
        }
        let Ok(netns) = netns else { continue };
        let guard = workload.rules.as_ref().and_then(|_| {
            let directory = directory.get_or_insert_with(|| Directory::of(snapshot));
            CompiledPolicy::of(
                (snapshot, directory),
                &workload,
                &place.network.completed(snapshot, &workload),
            )
        });
        match before.remove(&place.id).filter(|it| it.netns == netns && it.guard == guard) {
            Some(same) => drop(filters.insert(place.id.clone(), same)),
            None => changed.push((place.id.clone(), Filter { netns, guard, result: Ok(()) })),
        }
    }
    // `nft` waits for the kernel most of the time.
    let threads = 4 * thread::available_parallelism().map_or(1, NonZero::get).min(4);
    let share = changed.len().div_ceil(threads).max(1);
    thread::scope(|scope| {
        for part in changed.chunks_mut(share) {
            scope.spawn(|| part.iter_mut().for_each(|(_, filter)| filter.program()));
        }
    });
    filters.extend(changed);
    for (id, (_, result)) in &mut status {
        if let Some(filter) = filters.get(id) {
            result.clone_from(&filter.result);
        }
    }
    status
}

impl Filter {
    fn program(&mut self) {
        // The container may have ended.
        let Some(inside) = self.netns.open() else { return };
        if self.guard.is_some() || inside.has_policy().unwrap_or(false) {
            let done = inside.set_policy(self.guard.as_ref());
            self.result =
                done.map_err(|error| format!("its packet filter cannot be changed ({error})"));
        }
    }
}

fn load(file: &Path) -> BTreeSet<PathBuf> {
    serde_json::from_slice(&fs::read(file).unwrap_or_default()).unwrap_or_default()
}

/// Removes all filters, because nobody would add new callers to them.
///
/// # Errors
/// Returns the last filter that could not be removed.
pub(crate) fn clean(state_dir: &Path) -> Result<(), String> {
    let file = state_dir.join(LIST);
    // Most nodes have no such file.
    remove_rules(load(&file)).inspect(|()| drop(fs::remove_file(file)))
}

/// Removes the filters of these network namespaces.
///
/// # Errors
/// Returns the last filter that could not be removed.
pub(crate) fn remove_rules(namespaces: impl IntoIterator<Item = PathBuf>) -> Result<(), String> {
    let mut done = Ok(());
    for path in namespaces {
        if let Ok(Some(inside)) = ContainerNetns::open(&NetnsRef::Path(path.clone()))
            && inside.has_policy().unwrap_or(true)
            && let Err(error) = inside.set_policy(None)
        {
            done = Err(format!("cannot remove the rules in {}: {error}", path.display()));
        }
    }
    done
}
