//! Collects this node's part of the map: the kernel's counters, the open connections, and what rules have refused.

#[path = "names.rs"]
mod names;
#[path = "tally.rs"]
mod tally;
#[cfg(test)]
#[path = "tests.rs"]
mod tests;

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc, time::Duration};

use portolan_api::NodeMap;
use portolan_ebpf::Calls;
use portolan_model::Snapshot;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::block_in_place,
    time::{Instant, sleep_until, timeout},
};

use crate::agent::kernel::{
    calls,
    guards::Guarded,
    places::{Inventory, Sandbox},
};
use names::Names;
use tally::{Reading, Tally};

/// The interval at which the counters are read while nobody asks. They must get their names before Docker reuses an address.
const READ_INTERVAL: Duration = Duration::from_secs(10);
/// The same for the open connections, which cost more.
const LIST_INTERVAL: Duration = Duration::from_mins(1);
/// The least interval between two readings.
const MIN_READ_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a question waits.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const OFF: &str = "it has `map = false`";

/// The way to ask for this node's rows.
#[derive(Debug, Clone)]
pub(crate) struct MapHandle {
    pub questions: mpsc::Sender<oneshot::Sender<NodeMap>>,
    /// The services whose rules have lately refused an address that no agent reports.
    pub refusing_unknown: watch::Receiver<BTreeSet<String>>,
}

impl MapHandle {
    pub(crate) async fn rows(&self) -> NodeMap {
        let (reply, answer) = oneshot::channel();
        let asked = async {
            self.questions.send(reply).await.ok()?;
            answer.await.ok()
        };
        let busy =
            || NodeMap { rows: Vec::new(), off: Some("its agent is busy; ask again".into()) };
        timeout(QUERY_TIMEOUT, asked).await.ok().flatten().unwrap_or_else(busy)
    }
}

pub(crate) struct Sources {
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub places: watch::Receiver<Inventory>,
    pub guarded: watch::Receiver<Guarded>,
    pub pins: PathBuf,
    pub is_on: bool,
}

pub(crate) async fn follow(
    mut sources: Sources,
    mut questions: mpsc::Receiver<oneshot::Sender<NodeMap>>,
    refusing_unknown: watch::Sender<BTreeSet<String>>,
) {
    let mut program: Option<Result<Calls, String>> = None;
    if !sources.is_on {
        let cleaned = block_in_place(|| calls::clean(&sources.pins));
        program = Some(Err(cleaned.err().unwrap_or_else(|| OFF.to_owned())));
    }
    let mut unread = None;
    let (mut names, mut tally) = (Names::default(), Tally::default());
    let (mut read_at, mut list_at, mut free_at) = (Instant::now(), Instant::now(), Instant::now());
    loop {
        let mut question = None;
        tokio::select! {
            asked = questions.recv() => question = Some(asked),
            changed = sources.places.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = sources.snapshots.changed(), if program.is_some() && read_at > free_at => {
                read_at = free_at;
                continue;
            }
            () = sleep_until(read_at), if program.is_some() => {}
        }
        let places = Arc::clone(&sources.places.borrow_and_update().all);
        let snapshot = Arc::clone(&sources.snapshots.borrow_and_update());
        let now = Instant::now();
        // A node without containers does not load it.
        if program.is_none() && places.iter().any(|it| it.netns.is_ok()) {
            program = Some(block_in_place(|| calls::open(&sources.pins)));
        }
        names.meet(&snapshot, &places, now);
        let lists = list_at <= now
            || question.is_some() && list_at + MIN_READ_INTERVAL / 5 <= now + LIST_INTERVAL;
        if snapshot.synced && (lists || read_at <= now) {
            let guarded = sources.guarded.borrow().clone();
            block_in_place(|| {
                let mut calls = program.as_mut().and_then(|it| it.as_mut().ok());
                let (reading, failure) = read(calls.as_deref(), &places, &guarded, lists);
                unread = failure.or(unread.take().filter(|_| !lists));
                for idle in tally.take(reading, &mut names, now) {
                    if let Some(calls) = &mut calls {
                        calls.forget(&idle);
                    }
                }
            });
            let unknown = tally.refusing_unknown(now);
            refusing_unknown
                .send_if_modified(|before| std::mem::replace(before, unknown) != *before);
            (read_at, free_at) = (now + READ_INTERVAL, now + MIN_READ_INTERVAL);
            if lists {
                list_at = now + LIST_INTERVAL;
            }
        } else if read_at <= now {
            read_at = now + MIN_READ_INTERVAL;
        }
        match question {
            Some(Some(reply)) => {
                let off = program.as_ref().and_then(|it| it.as_ref().err().cloned());
                let off = off.or_else(|| unread.clone());
                // The other side may have stopped waiting.
                let _ = reply.send(NodeMap { rows: tally.rows(now), off });
            }
            Some(None) => return,
            None => {}
        }
    }
}

/// The counters come first, so that a connection which closes meanwhile is not counted twice. Also returns a container
/// that could not be read, with the reason.
fn read(
    calls: Option<&Calls>,
    places: &[Sandbox],
    guarded: &Guarded,
    lists: bool,
) -> (Reading, Option<String>) {
    let mut failure = None;
    let mut reading =
        Reading { counted: calls.map(Calls::read).unwrap_or_default(), ..Reading::default() };
    let mut open = (lists && calls.is_some()).then(Vec::new);
    for place in places {
        let is_guarded = guarded.contains_key(&place.id);
        let netns = place.netns.as_ref().ok().filter(|_| is_guarded || open.is_some());
        // A container that ends meanwhile has nothing to tell.
        let Some((inside, cookie)) = netns.and_then(|it| Some((it.open()?, it.cookie))) else {
            continue;
        };
        let mut fail = |what: &str, error: &io::Error| {
            failure = Some(format!("the {what} of {} cannot be read ({error})", place.id));
        };
        if let Some((open, cookie)) = open.as_mut().zip(cookie) {
            let listed = inside.connections().inspect_err(|it| fail("open connections", it));
            open.extend(listed.into_iter().flatten().map(|it| (cookie, it)));
        }
        if is_guarded {
            let refused =
                inside.refused().inspect_err(|it| fail("refusals", it)).into_iter().flatten();
            reading.refused.extend(refused.map(|(it, packets)| ((place.id.clone(), it), packets)));
        }
    }
    (Reading { open, ..reading }, failure)
}
