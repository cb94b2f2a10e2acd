//! The thread that programs the overlay. It is a thread of its own because netlink sockets belong
//! to the namespace of their thread, and because programming blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, mpsc},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_api::{Code, Problem};
use portolan_model::{DockerPhase, NetworkName, NodeId, Setting, Snapshot, TaskId, with_causes};
use portolan_netfilter::Watch;
use portolan_overlay::{
    Attachment, Counters, Diversion, Failure, LeftLink, LinkTable, Looks, NodeNetwork, Overlay,
    OverlayError, Plug, Subject, TunnelPeer,
};
use tokio::sync::{oneshot, watch};

use crate::{
    mailbox::{Inbox, Mailbox, mailbox},
    stamps::StampPrograms,
};

/// The interval at which the thread asks whether the node's network has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The wait before another attempt after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The interval between two passes if nothing changes. Other programs can remove the overlay's routes and links.
const RESYNC_INTERVAL: Duration = Duration::from_mins(1);

/// The interval at which the thread looks at the peers of the WireGuard link.
const TUNNEL_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Desired {
    snapshot: Option<Arc<Snapshot>>,
    has_fast_path: Option<bool>,
}

#[derive(Debug)]
enum Request {
    Attach(Attachment, oneshot::Sender<Result<(), String>>),
    Plug(Plug, oneshot::Sender<Result<String, String>>),
    Detach(TaskId, oneshot::Sender<Result<(), String>>),
    Compare(oneshot::Sender<Vec<String>>),
    Count(oneshot::Sender<()>),
    Observe(oneshot::Sender<()>),
    Clean(oneshot::Sender<Result<(), Vec<String>>>),
}

/// The status of the overlay.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OverlayStatus {
    /// True if a snapshot has been programmed and no failure affects the ingress network.
    pub programmed: bool,
    /// The MTU of the overlay's links, or 0 before the first pass.
    pub mtu: u32,
    /// The operations that failed in the last pass.
    pub failures: Vec<OverlayFailure>,
    /// The faults of the node's own network and packet filter.
    pub problems: Vec<String>,
    /// The number of failed operations since the start.
    pub failed_total: u64,
    /// See [`Overlay::refused_deliveries`].
    pub refused_deliveries: BTreeMap<TaskId, String>,
    /// The attachments whose namespace is gone.
    pub vanished: BTreeSet<TaskId>,
    /// The attachments that an earlier agent left.
    pub adopted: BTreeSet<TaskId>,
    /// The links of these attachments.
    pub left_links: Vec<LeftLink>,
    /// The adopted attachments whose link was not in a container.
    pub unplugged: BTreeSet<TaskId>,
    /// The reason why tasks of this node cannot have IPv6 addresses, or `None` if they can.
    pub no_ipv6: Option<String>,
    /// The ranges of containers that other software has put on bridges.
    pub containers: BTreeSet<Ipv4Network>,
    /// The private ranges that this node uses outside the overlay.
    pub ranges: Vec<Ipv4Network>,
    /// See [`NodeNetwork::link_addresses`].
    pub addresses: Vec<IpNetwork>,
    /// The node's links, addresses, networks and tasks, or `None` until a snapshot has
    /// been programmed.
    pub node_network: Option<NodeNetwork>,
    /// The same reading while `node_network` is `None`. Its links and addresses are right, but it may lack networks and tasks.
    pub partial_network: Option<NodeNetwork>,
    /// The node's end of the tunnel.
    pub encryption: EncryptionStatus,
}

/// An operation that the kernel has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayFailure {
    /// The network or the part of the overlay.
    pub subject: Subject,
    /// The error with its causes.
    pub reason: String,
}

impl OverlayFailure {
    pub(crate) fn problem(&self) -> Problem {
        let observed = match &self.subject {
            // The problem's subject already names the whole overlay, and the reason names the filter.
            Subject::All | Subject::Filter => self.reason.clone(),
            part => format!("{part}: {}", self.reason),
        };
        Problem::new(Code::OverlayFailed, "overlay", observed)
    }
}

/// The status of the node's end of the tunnel of encryption.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The last setting that was programmed in full.
    pub applied: Setting,
    /// The last phase of Docker's networks that was programmed in full.
    pub docker_applied: DockerPhase,
    /// True if all its pairs are sealed.
    pub docker_refuses_all: bool,
    /// The public key of the WireGuard link.
    pub key: Option<[u8; 32]>,
    /// The MTU that the overlay has with encryption.
    pub mtu: u32,
    /// The setting that cannot be programmed, with the reason.
    pub flaw: Option<(Setting, String)>,
    /// The reason why only the packet filter refuses plain packets.
    pub no_stamps: Option<String>,
    /// The packets that have lately been dropped because they missed the tunnel.
    pub diversion: Option<Diversion>,
    /// True if the WireGuard link has threaded NAPI, and this kernel is not safe with it.
    pub may_stall: bool,
}

/// The state of the way through the tunnel to each node.
pub(crate) type TunnelPeers = BTreeMap<NodeId, TunnelPeer>;

/// A handle to the thread.
#[derive(Debug, Clone)]
pub struct OverlayHandle {
    mailbox: Arc<Mailbox<Desired, Request>>,
    counted: watch::Receiver<Counters>,
    tunnel_peers: watch::Receiver<TunnelPeers>,
    status: watch::Receiver<OverlayStatus>,
    link_table: LinkTable,
}

/// Starts the thread. It ends when the last handle is dropped.
pub fn start(
    config: portolan_overlay::Config,
    pins: PathBuf,
    (looks, rules): (Looks, Watch),
) -> Result<(OverlayHandle, JoinHandle<()>), OverlayError> {
    let (mailbox, inbox) = mailbox();
    let (counters, counted) = watch::channel(Counters::default());
    let (peers, tunnel_peers) = watch::channel(TunnelPeers::new());
    let (status, watcher) = watch::channel(OverlayStatus::default());
    let (ready, opened) = mpsc::sync_channel(1);
    let thread = base::spawn(c"overlay", move || match Overlay::open(config, rules) {
        Ok(mut overlay) => {
            status.send_modify(|status| {
                status.adopted = overlay.attachments();
                status.left_links = overlay.left_links().unwrap_or_default();
                status.unplugged = overlay.unplugged().unwrap_or_default();
                status.no_ipv6 = overlay.no_ipv6();
                status.encryption.key = overlay.tunnel_key();
                status.ranges = overlay.ranges().unwrap_or_default();
                // If this reading fails, the next observation tries again.
                status.partial_network = overlay.node_network().ok();
                let addresses = status.partial_network.iter().flat_map(|node| &node.link_addresses);
                status.addresses.extend(addresses);
            });
            drop(ready.send(Ok(overlay.link_table().clone())));
            let (snapshot, failures, all_known) = (None, Vec::new(), false);
            let last_pass = Instant::now();
            let (stamps, last_peers) = (StampPrograms::new(pins), last_pass);
            Worker {
                overlay,
                looks,
                status,
                counters,
                peers,
                last_peers,
                stamps,
                guarded: BTreeSet::new(),
                snapshot,
                failures,
                last_pass,
                all_known,
            }
            .run(inbox);
        }
        Err(error) => drop(ready.send(Err(error))),
    });
    let crashed = |_| OverlayError::Open(std::io::Error::other(ENDED));
    let link_table = opened.recv().map_err(crashed)??;
    Ok((OverlayHandle { mailbox, counted, tunnel_peers, status: watcher, link_table }, thread))
}

impl OverlayHandle {
    /// Programs a snapshot. If several wait, only the last one is programmed.
    pub fn reconcile(&self, snapshot: Arc<Snapshot>) {
        self.mailbox.update(|desired| desired.snapshot = Some(snapshot));
    }

    /// Does the same as [`Overlay::set_fast_path`], and makes a pass.
    pub fn set_fast_path(&self, is_complete: bool) {
        self.mailbox.update(|desired| desired.has_fast_path = Some(is_complete));
    }

    /// Attaches a namespace, after the snapshots that were sent before.
    pub async fn attach(&self, attachment: Attachment) -> Result<(), String> {
        let answer = self.mailbox.ask(|reply| Request::Attach(attachment, reply)).await;
        answer.unwrap_or_else(|| Err(ENDED.to_owned()))
    }

    /// Creates a veth pair for a namespace that another program creates. Returns the name of the
    /// link that the other program has to move there.
    pub async fn plug(&self, plug: Plug) -> Result<String, String> {
        let answer = self.mailbox.ask(|reply| Request::Plug(plug, reply)).await;
        answer.unwrap_or_else(|| Err(ENDED.to_owned()))
    }

    /// Detaches a namespace.
    pub async fn detach(&self, id: TaskId) -> Result<(), String> {
        let answer = self.mailbox.ask(|reply| Request::Detach(id, reply)).await;
        answer.unwrap_or_else(|| Err(ENDED.to_owned()))
    }

    /// Waits until the status has the node's present links and addresses.
    pub async fn observed(&self) {
        self.mailbox.ask(Request::Observe).await;
    }

    /// Returns the differences between the kernel and the last snapshot.
    pub async fn differences(&self) -> Vec<String> {
        let answer = self.mailbox.ask(Request::Compare).await;
        answer.unwrap_or_else(|| vec![ENDED.to_owned()])
    }

    /// Returns the packets that the overlay's packet filter has dropped. If the thread does not answer within `time`,
    /// returns the last known numbers.
    pub async fn counters(&self, time: Duration) -> Counters {
        let _late = tokio::time::timeout(time, self.mailbox.ask(Request::Count)).await;
        *self.counted.borrow()
    }

    /// Returns the state of the ways through the tunnel, as it was a few seconds ago at most.
    pub fn tunnel_peers(&self) -> TunnelPeers {
        self.tunnel_peers.borrow().clone()
    }

    /// Cuts the overlay off from all other nodes, and waits until that is done. Nodes that do not hear that this one has
    /// left then find it silent.
    pub async fn part_from_others(&self, snapshot: &Snapshot) {
        let (mut alone, me) = (snapshot.clone(), snapshot.me);
        alone.nodes.retain(|node, _| *node == me);
        alone.away.clear();
        for view in alone.networks.values_mut() {
            view.slices.retain(|node, _| *node == me);
        }
        self.reconcile(Arc::new(alone));
        self.mailbox.ask(Request::Count).await;
    }

    /// Removes all objects of the overlay from the kernel.
    pub async fn clean(&self) -> Result<(), Vec<String>> {
        let answer = self.mailbox.ask(Request::Clean).await;
        answer.unwrap_or_else(|| Err(vec![ENDED.to_owned()]))
    }

    /// Returns the table of the node's links.
    pub fn link_table(&self) -> LinkTable {
        self.link_table.clone()
    }

    /// Returns a receiver of the overlay's status.
    pub fn status(&self) -> watch::Receiver<OverlayStatus> {
        self.status.clone()
    }
}

const ENDED: &str = "the overlay thread has stopped";

struct Worker {
    overlay: Overlay,
    looks: Looks,
    status: watch::Sender<OverlayStatus>,
    counters: watch::Sender<Counters>,
    peers: watch::Sender<TunnelPeers>,
    last_peers: Instant,
    stamps: StampPrograms,
    /// The interfaces that those programs know.
    guarded: BTreeSet<String>,
    snapshot: Option<Arc<Snapshot>>,
    /// The failures of the last pass.
    failures: Vec<OverlayFailure>,
    last_pass: Instant,
    /// True if a synced snapshot has been programmed. Only then is an object that is not in the
    /// snapshot unwanted.
    all_known: bool,
}

impl Worker {
    fn run(mut self, mut inbox: Inbox<Desired, Request>) {
        while inbox.wait(if self.failures.is_empty() { POLL_INTERVAL } else { RETRY_DELAY }) {
            let (Desired { snapshot, has_fast_path }, requests) = inbox.take();
            let has_news = snapshot.is_some() || has_fast_path.is_some();
            let dirty = has_news
                || !self.failures.is_empty()
                || self.last_pass.elapsed() >= RESYNC_INTERVAL;
            self.snapshot = snapshot.or(self.snapshot);
            if let Some(is_complete) = has_fast_path {
                self.overlay.set_fast_path(is_complete);
            }
            if dirty {
                self.reconcile();
            } else if self.looks.are_due() {
                self.observe();
                if self.overlay.needs_repair() {
                    tracing::warn!(
                        "another program changed the overlay's interfaces or addresses; restoring them; make that program ignore interfaces whose names start with pt"
                    );
                    self.reconcile();
                }
            }
            if self.overlay.follow_deliveries() {
                self.observe();
            }
            let phase = self.status.borrow().encryption.docker_applied;
            if phase == DockerPhase::Sealed && self.guarded != self.interfaces() {
                self.reconcile();
            }
            if dirty || self.last_peers.elapsed() >= TUNNEL_POLL_INTERVAL {
                self.last_peers = Instant::now();
                // If the link is gone, the next observation repairs it.
                self.peers.send_replace(self.overlay.follow_tunnel().unwrap_or_default());
            }
            for request in requests {
                self.answer(request);
            }
        }
    }

    fn answer(&mut self, request: Request) {
        match request {
            Request::Compare(reply) => drop(reply.send(self.differences())),
            Request::Count(reply) => {
                self.counters.send_replace(self.overlay.counters());
                let _unheard = reply.send(());
            }
            Request::Observe(reply) => {
                self.observe();
                let _unheard = reply.send(());
            }
            // Update the status before the answer. Otherwise the caller could read an older status
            // that reports a vanished namespace.
            Request::Attach(attachment, reply) => {
                let attached = self.overlay.attach(&attachment);
                self.observe();
                drop(reply.send(attached.map_err(|e| with_causes(&e))));
            }
            Request::Plug(plug, reply) => {
                let plugged = self.overlay.plug(&plug);
                self.observe();
                drop(reply.send(plugged.map_err(|e| with_causes(&e))));
            }
            Request::Detach(id, reply) => {
                let detached = self.overlay.detach(&id);
                self.observe();
                drop(reply.send(detached.map_err(|e| with_causes(&e))));
            }
            Request::Clean(reply) => {
                self.snapshot = None;
                let cleaned = self.overlay.clean();
                let worded =
                    |errors: Vec<OverlayError>| errors.iter().map(|e| with_causes(e)).collect();
                drop(reply.send(cleaned.map_err(worded)));
            }
        }
    }

    fn differences(&mut self) -> Vec<String> {
        let Some(snapshot) = self.snapshot.clone() else {
            return vec!["the agent has not programmed the overlay yet".to_owned()];
        };
        let found = self.overlay.differences(&snapshot);
        found.unwrap_or_else(|error| vec![with_causes(&error)])
    }

    fn reconcile(&mut self) {
        self.last_pass = Instant::now();
        let Some(snapshot) = self.snapshot.clone() else {
            return;
        };
        let failures = self.overlay.reconcile(&snapshot);
        self.all_known |= snapshot.synced;
        let vital = [Subject::All, Subject::Network(NetworkName::ingress())];
        let worded = failures.iter().map(|it| OverlayFailure {
            subject: it.subject.clone(),
            reason: with_causes(&it.error),
        });
        let before = std::mem::replace(&mut self.failures, worded.collect());
        let encryption = self.follow_encryption(&snapshot, &failures);
        log_changes(&before, &self.failures);
        self.status.send_modify(|status| {
            status.encryption = encryption;
            status.programmed = failures.iter().all(|failure| !vital.contains(&failure.subject));
            status.failed_total += failures.len() as u64;
            status.failures.clone_from(&self.failures);
        });
        // The planes wait for the result.
        self.observe();
    }

    /// Attaches the programs that encryption needs after a pass, and returns the new status.
    fn follow_encryption(&mut self, snapshot: &Snapshot, failures: &[Failure]) -> EncryptionStatus {
        let (setting, key) = (snapshot.encryption(), self.overlay.tunnel_key());
        let mut status = self.status.borrow().encryption.clone();
        (status.key, status.mtu) = (key, self.overlay.encrypted_mtu());
        let flaw = failures.iter().find(|failure| failure.subject == Subject::Encryption);
        status.flaw = flaw.map(|failure| (setting, with_causes(&failure.error)));
        // The programs of an earlier agent stay until the setting is certain.
        if snapshot.synced {
            // Do not call `observe` here: it would tell the fast path that packets have no stamps, so unencrypted ones would pass.
            let is_observed = self.status.borrow().node_network.is_some();
            let interfaces = if is_observed {
                Ok(self.interfaces())
            } else {
                self.overlay.node_network().map(|node| node.cards.into_keys().collect())
            };
            self.guarded = match interfaces {
                Ok(interfaces) => interfaces,
                // With no interfaces, the programs of an earlier agent would be detached. The failure causes another pass.
                Err(error) => {
                    let reason = with_causes(&error);
                    self.failures.push(OverlayFailure { subject: Subject::Part("links"), reason });
                    return status;
                }
            };
            status.no_stamps = self.stamps.follow(snapshot, &mut self.overlay, &self.guarded).err();
            let needed = [Subject::All, Subject::Filter];
            if flaw.is_none() && failures.iter().all(|failure| !needed.contains(&failure.subject)) {
                status.applied = setting;
                if key.is_some() && failures.iter().all(|it| it.subject != Subject::DOCKER) {
                    status.docker_applied = snapshot.own_docker_part().phase;
                    status.docker_refuses_all = snapshot.docker_ways().is_some_and(|ways| {
                        ways.pairs.values().all(|it| *it == DockerPhase::Sealed)
                    });
                }
            }
        }
        status
    }

    /// Returns the links by which packets come from outside, as of the last observation.
    fn interfaces(&self) -> BTreeSet<String> {
        let status = self.status.borrow();
        status.node_network.iter().flat_map(|node| node.cards.keys().cloned()).collect()
    }

    fn observe(&mut self) {
        // Values that cannot be read now stay as they were.
        let has_stamps = self.stamps.is_stamping;
        let node_network = self.overlay.node_network().ok();
        let node_network = node_network.map(|seen| NodeNetwork { has_stamps, ..seen });
        let vanished = self.overlay.vanished();
        let ranges = self.overlay.ranges().ok();
        let diversion = self.overlay.diversion(Instant::now());
        let may_stall = portolan_overlay::tunnel_may_stall();
        let (mtu, problems, no_ipv6) =
            (self.overlay.mtu(), self.overlay.problems(), self.overlay.no_ipv6());
        self.status.send_if_modified(|status| {
            let before = status.clone();
            status.problems = problems;
            status.refused_deliveries.clone_from(self.overlay.refused_deliveries());
            (status.mtu, status.no_ipv6) = (mtu, no_ipv6);
            if let Ok(diversion) = diversion {
                status.encryption.diversion = diversion;
            }
            if let Ok(may_stall) = may_stall {
                status.encryption.may_stall = may_stall;
            }
            if let Some(ranges) = ranges {
                status.ranges = ranges;
            }
            if let Some(node_network) = node_network {
                status.vanished = vanished;
                status.containers.clone_from(&node_network.containers);
                status.addresses = node_network.link_addresses.iter().copied().collect();
                status.partial_network = (!self.all_known).then(|| node_network.clone());
                status.node_network = Some(node_network).filter(|_| self.all_known);
            }
            *status != before
        });
    }
}

/// Logs each failure once when it begins and once when it ends, however often it is tried in
/// between.
fn log_changes(before: &[OverlayFailure], now: &[OverlayFailure]) {
    for problem in
        now.iter().filter(|problem| !before.contains(problem)).map(OverlayFailure::problem)
    {
        tracing::warn!("{problem}; trying again");
    }
    for problem in
        before.iter().filter(|problem| !now.contains(problem)).map(OverlayFailure::problem)
    {
        tracing::info!("resolved: {problem}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_the_overlay_once() {
        for (subject, observed) in
            [(Subject::All, "EPERM"), (Subject::Encryption, "encryption: EPERM")]
        {
            let problem = OverlayFailure { subject, reason: "EPERM".to_owned() }.problem();
            assert!(problem.is(Code::OverlayFailed));
            assert_eq!(problem.subject, "overlay");
            assert_eq!(problem.observed, observed);
        }
    }
}
