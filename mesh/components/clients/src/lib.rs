//! The clients of published ports: `portolan top`, and the cluster's bans.
//!
//! Every node holds all bans, exemptions and versions of block lists (`ledger.rs`), and stores them (`store.rs`). A command sends
//! its change to all members (`exchange.rs`), and `sync.rs` repairs what one of them has missed. `lists.rs` fetches the entries of
//! block lists. `enforce.rs` passes the result to the planes, and to a packet filter for the ports that Docker serves. The planes
//! count clients and apply their limits themselves.

mod commands;
mod enforce;
mod exchange;
mod exempt;
mod filter;
mod form;
mod inherited;
mod ledger;
mod lists;
mod refusals;
mod report;
mod settings;
mod start;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod top;
mod unsaved;
mod witnesses;

use std::{
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use base::{Inputs, Tasks, monotonic_ms};
use entrances::Entrances;
use forwarding::Forwarding;
use peers::{Answer, Peers, Request, fan_out};
use portolan_api::{BanRow, Unanswered};
use portolan_gossip::Member;
use portolan_model::{NodeId, Roles};
use tokio::{sync::watch, task::block_in_place};

use enforce::InPlanes;
use filter::Filter;
use ledger::Ledger;
use lists::Contents;
use witnesses::Witnesses;

pub use exchange::LedgerRequest;
pub use ledger::Digest;
pub use lists::BlockListRequest;
pub use refusals::BanRefusal;
pub use report::{METRICS, Status};
pub use start::{CatchUp, SavedBans};
pub use sync::DIGEST_KEY;
pub use top::TopRequest;
pub use unsaved::UnsavedBans;

/// The name of the component's tasks.
pub const TASK: &str = "the bans";

/// The handle to this component.
#[derive(Clone)]
pub struct Clients {
    inputs: Inputs,
    peers: Peers,
    forwarding: Forwarding,
    entrances: Entrances,
    ledger: watch::Sender<Ledger>,
    contents: watch::Sender<Contents>,
    in_planes: watch::Sender<InPlanes>,
    status: watch::Sender<Status>,
    digest: watch::Sender<Digest>,
    tables: watch::Sender<Vec<String>>,
    witnesses: Arc<Mutex<Witnesses>>,
    has_caught_up: watch::Sender<bool>,
    started: Instant,
}

impl Clients {
    /// Adds the component's tasks.
    pub fn new(
        inputs: &Inputs,
        peers: &Peers,
        forwarding: &Forwarding,
        entrances: &Entrances,
        saved: SavedBans,
        tasks: &mut Tasks,
    ) -> Self {
        let inherited = block_in_place(|| saved.inherited());
        let SavedBans { boot, ledger, contents, lost, state, mut compiler, list, .. } = saved;
        compiler.inherit(inherited);
        let status = Status { lost, ledger: state, ..Status::default() };
        let clients = Self {
            inputs: inputs.clone(),
            peers: peers.clone(),
            forwarding: forwarding.clone(),
            entrances: entrances.clone(),
            digest: watch::Sender::new(ledger.digest()),
            tables: watch::Sender::default(),
            ledger: watch::Sender::new(ledger.clone()),
            contents: watch::Sender::new(contents.clone()),
            in_planes: watch::Sender::new(InPlanes { list, ..InPlanes::default() }),
            has_caught_up: watch::Sender::new(false),
            status: watch::Sender::new(status),
            witnesses: Arc::default(),
            started: Instant::now(),
        };
        // The fast path must have the bans before it takes a port.
        clients.update_planes(&mut compiler, &ledger, &contents);
        tasks.add_endless(TASK, clients.clone().enforce(compiler));
        tasks.add_endless(TASK, clients.clone().filter_lists());
        tasks.add_endless(TASK, clients.clone().follow_lists());
        tasks.add_endless(TASK, clients.clone().save(boot));
        tasks.add_endless(TASK, clients.clone().follow_members());
        tasks.add_endless(TASK, clients.clone().catch_up(clients.ledger().revision));
        clients
    }

    /// Returns the wait for the cluster's bans.
    pub fn catching_up(&self) -> CatchUp {
        CatchUp(self.has_caught_up.subscribe())
    }

    /// Returns the value that the node has to publish under [`DIGEST_KEY`].
    pub fn digest(&self) -> watch::Receiver<Digest> {
        self.digest.subscribe()
    }

    /// Returns the names of those tables for bans and block lists that have addresses.
    pub fn tables(&self) -> watch::Receiver<Vec<String>> {
        self.tables.subscribe()
    }

    /// Returns the component's state.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns all bans, sorted by their ranges.
    pub fn bans(&self) -> Vec<BanRow> {
        self.ledger().rows(monotonic_ms(), |_| true)
    }

    /// Returns the bans and the entries of block lists that keep a client out.
    pub fn bans_of(&self, client: IpAddr) -> Vec<BanRow> {
        let client = client.to_canonical();
        if !self.in_planes.borrow().list.contains(client) {
            return Vec::new();
        }
        let mut rows = self.ledger().rows(monotonic_ms(), |ban| ban.range.contains(client));
        rows.extend(self.entries_of(client));
        rows
    }

    /// Returns the clients in a range that a ban or a block list keeps out.
    pub fn banned(&self, range: ipnetwork::IpNetwork) -> portolan_plane::Clients {
        let (list, range) =
            (self.in_planes.borrow().list.clone(), portolan_plane::Clients::from(range));
        let bans = self.ledger().rows(monotonic_ms(), |ban| range.meets(&ban.range.into()));
        let bans = bans.iter().map(|it| it.ban.range).collect::<portolan_plane::Clients>();
        let all = bans
            .less(&self.spared(&self.ledger()).exempt())
            .prefixes()
            .into_iter()
            .chain(list.listed().and(&range).prefixes());
        all.collect()
    }

    /// Returns a line for each thing that a worker has made, and that only a signer could make or renew under a restriction.
    pub fn beyond_workers(&self) -> Vec<String> {
        let (ledger, roles) = (self.ledger(), self.roles());
        let is_worker = |name: &str| roles.workers.contains_key(&NodeId::of_name(name));
        let lists =
            ledger.lists().into_values().map(|it| (format!("block list {}", it.name), &it.node));
        let exemptions =
            ledger.exemptions().map(|it| (format!("exemption of {}", it.range), &it.node));
        let wide = ledger.bans().filter(|(ban, _)| !ledger::is_single_client(ban.range));
        let wide = wide.map(|(ban, _)| (format!("ban of {}", ban.range), &ban.node));
        let all = lists.chain(exemptions).chain(wide).filter(|(_, node)| is_worker(node));
        let mut lines: Vec<String> =
            all.map(|(what, node)| format!("{what}: made by worker {node}")).collect();
        let mut authors: Vec<&str> = ledger.bans().map(|(ban, _)| ban.node.as_str()).collect();
        authors.sort_unstable();
        let many = authors.chunk_by(|a, b| a == b).filter(|it| it.len() > ledger::MAX_WORKER_BANS);
        let many = many
            .filter_map(|it| Some((it.len(), *it.first()?)))
            .filter(|(_, node)| is_worker(node));
        lines.extend(many.map(|(count, node)| {
            format!(
                "{count} bans: made by worker {node}, which may keep {}",
                ledger::MAX_WORKER_BANS
            )
        }));
        lines
    }

    fn roles(&self) -> Arc<Roles> {
        Arc::clone(&self.inputs.view().admitted.roles)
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

    /// Returns the other members that may answer, and the nodes that are down.
    fn members(&self) -> (Vec<Member>, Vec<Unanswered>) {
        let view = self.inputs.view();
        let others = view.remaining().filter(|(id, _)| *id != view.me).map(|(_, it)| it.clone());
        let (active, down): (Vec<Member>, _) = others.partition(|it| it.state.is_active());
        let down = down
            .iter()
            .map(|member| (member.name.clone(), format!("member {} is down", member.name)));
        let down =
            down.chain(self.peers.forgotten()).map(|(node, reason)| Unanswered { node, reason });
        (active, down.collect())
    }

    /// Asks the other members. Does not wait for those that are down.
    async fn ask_all<R: Request>(&self, request: &R) -> Vec<(String, Answer<R>)> {
        let (active, down) = self.members();
        let asked =
            active.iter().map(async |it| (it.name.clone(), self.peers.ask(it, request).await));
        let mut answers = fan_out(asked).await;
        answers.extend(down.into_iter().map(|it| (it.node, Err(it.reason))));
        answers
    }
}

/// Removes the component's tables and files. Call this after [`TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    let tables = Filter::for_bans().remove().and(Filter::for_lists().remove());
    tables.and(store::remove(state_dir)).and(lists::remove(state_dir))
}

/// Pauses after work on all bans, so that a stream of changes to a long list is handled in batches.
async fn rest_after(begun: Instant) {
    tokio::time::sleep((begun.elapsed() * 4).min(Duration::from_millis(500))).await;
}
