//! The clients of published ports: `portolan top`, and the cluster's bans.
//!
//! Every node holds all bans (`ledger.rs`) and stores them (`store.rs`). A command sends its change to all members, and
//! `sync.rs` repairs what one of them has missed. `enforce.rs` passes the bans to the planes, and to a packet filter for the ports
//! that Docker serves. The planes count clients and apply their limits themselves.

mod commands;
mod enforce;
mod exempt;
mod filter;
mod ledger;
mod report;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod top;

use std::{
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use base::{Inputs, Tasks};
use entrances::Entrances;
use forwarding::Forwarding;
use peers::{Answer, Peers, Request, fan_out};
use portolan_api::BanRow;
use portolan_plane::BanList;
use tokio::{sync::watch, time::timeout};

use ledger::Ledger;

pub use report::{METRICS, Status};
pub use sync::{BansRequest, DIGEST_KEY};
pub use top::TopRequest;

/// The name of the component's tasks.
pub const TASK: &str = "the bans";

/// The time for which a request waits for the kernel and the disk. A request between nodes ends after 3 s.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

/// The handle to this component.
#[derive(Clone)]
pub struct Clients {
    inputs: Inputs,
    peers: Peers,
    forwarding: Forwarding,
    entrances: Entrances,
    ledger: watch::Sender<Ledger>,
    /// The bans that the planes have got.
    list: watch::Sender<Arc<BanList>>,
    status: watch::Sender<Status>,
    digest: watch::Sender<u64>,
    started: Instant,
}

impl Clients {
    /// Reads the stored bans, and adds the component's tasks. `boot` changes when the machine boots.
    pub fn new(
        inputs: &Inputs,
        peers: &Peers,
        forwarding: &Forwarding,
        entrances: &Entrances,
        boot: Option<u32>,
        tasks: &mut Tasks,
    ) -> Self {
        let loaded = store::load(&inputs.config.state_dir, store::Clocks::read(boot));
        let status = Status { lost: loaded.as_ref().err().cloned(), ..Status::default() };
        let ledger = loaded.unwrap_or_default();
        let clients = Self {
            inputs: inputs.clone(),
            peers: peers.clone(),
            forwarding: forwarding.clone(),
            entrances: entrances.clone(),
            digest: watch::Sender::new(ledger.digest()),
            ledger: watch::Sender::new(ledger),
            list: watch::Sender::default(),
            status: watch::Sender::new(status),
            started: Instant::now(),
        };
        // The relay must have the bans before it opens a port.
        clients.update_planes(&clients.ledger(), &clients.exempt());
        tasks.add_endless(TASK, clients.clone().enforce());
        tasks.add_endless(TASK, clients.clone().save(boot));
        tasks.add_endless(TASK, clients.clone().follow_members());
        clients
    }

    /// Returns the value that the node has to publish under [`DIGEST_KEY`], unless it is 0.
    pub fn digest(&self) -> watch::Receiver<u64> {
        self.digest.subscribe()
    }

    /// Returns the component's state.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns all bans, sorted by their ranges.
    pub fn bans(&self) -> Vec<BanRow> {
        self.ledger().rows(monotonic_ms(), |_| true)
    }

    /// Returns the bans that keep a client out.
    pub fn bans_of(&self, client: IpAddr) -> Vec<BanRow> {
        let is_banned = self.list.borrow().contains(client);
        self.ledger()
            .rows(monotonic_ms(), |ban| is_banned && ban.range.contains(client.to_canonical()))
    }

    fn ledger(&self) -> Ledger {
        self.ledger.borrow().clone()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Ledger, u64) -> T) -> Option<T> {
        let mut result = None;
        self.ledger.send_if_modified(|ledger| {
            let before = ledger.revision;
            result = Some(change(ledger, monotonic_ms()));
            ledger.revision != before
        });
        result
    }

    /// Waits until the kernel and the disk have the present bans.
    async fn confirm(&self) -> Result<(), String> {
        let (revision, mut status) = (self.ledger().revision, self.status.subscribe());
        let done = status.wait_for(|it| it.enforced.revision.min(it.saved.revision) >= revision);
        let Ok(Ok(status)) = timeout(CONFIRM_TIMEOUT, done).await else {
            return Err(
                "its agent is starting, or its kernel or disk is slow; run `portolan status` there"
                    .to_owned(),
            );
        };
        status.enforced.failure.clone().or_else(|| status.saved.failure.clone()).map_or(Ok(()), Err)
    }

    /// Asks the other members. Does not wait for those that are down.
    async fn ask_all<R: Request>(&self, request: &R) -> Vec<(String, Answer<R>)> {
        let (view, snapshot) = (self.inputs.view(), self.inputs.snapshot());
        let others = view.remaining().filter(|(id, _)| *id != view.me);
        let asked = others.map(async |(_, member)| {
            let name = &member.name;
            let answer = if member.state.is_active() {
                self.peers.ask(member, request).await
            } else {
                Err(format!("member {name} is down"))
            };
            (name.clone(), answer)
        });
        let mut answers = fan_out(asked).await;
        // Gossip forgets a silent member, whose kernel may still serve clients.
        let forgotten = snapshot.away.iter().filter(|(id, _)| !view.members.contains_key(id));
        answers
            .extend(forgotten.map(|(_, node)| {
                (node.name.clone(), Err(format!("member {} is down", node.name)))
            }));
        answers
    }
}

/// Removes the component's table and files. Call this after [`TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    filter::Filter::new()
        .table
        .remove()
        .map_err(|error| error.to_string())
        .and(store::remove(state_dir))
}

/// Pauses after work on all bans, so that a stream of changes to a long list is handled in batches.
async fn rest_after(begun: Instant) {
    tokio::time::sleep((begun.elapsed() * 4).min(Duration::from_millis(500))).await;
}

/// Returns the clock by which bans end. Nobody can set it, and the eBPF programs read it too.
fn monotonic_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    (now.tv_sec * 1000 + now.tv_nsec / 1_000_000).cast_unsigned()
}
