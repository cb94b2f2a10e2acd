//! Docker's own overlay networks, while the tunnel carries them: finds this node's end, and lowers the containers' MTU.

mod kernel;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use assumptions::Findings;
use base::{LinkChanges, publish};
use forwarding::overlay::OverlayStatus;
use portolan_docker::{EngineLink, EngineView, Observed, observed::ContainerState};
use portolan_model::{
    Capability, DockerGoal, DockerPart, DockerPhase, DockerSetting, DockerUnfit, Node, Snapshot,
    Vtep,
};
use portolan_overlay::DockerLinks;
use sandboxes::{DockerNamespaces, Sandboxes};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use kernel::Kernel;

/// The wait before a scan after links have changed. A container gets its address a moment after its link, so more scans follow.
const RESCAN_DELAY: Duration = Duration::from_millis(20);
/// The interval of the scans while nothing changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(20);

/// The result of the last scan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerOverlays {
    /// This node's end, or `None` while that is not known.
    pub end: Option<Result<Vtep, DockerUnfit>>,
    /// The addresses of the nodes to which Docker sends.
    pub remotes: BTreeSet<IpAddr>,
    /// The reason why a container's packets may be too large for the tunnel.
    pub no_mtu: Option<String>,
    /// The node whose older agent keeps this one from announcing its end.
    pub held_by: Option<String>,
}

impl DockerOverlays {
    /// Returns the result for a node whose agent follows no engine.
    pub(crate) fn without_engine() -> Self {
        Self { end: Some(Err(DockerUnfit::NoSwarm)), ..Self::default() }
    }
}

/// The inputs.
pub(crate) struct Sources {
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub docker: watch::Receiver<EngineView>,
    pub overlay: watch::Receiver<OverlayStatus>,
    pub sandboxes: Sandboxes,
    pub findings: watch::Receiver<Findings>,
}

/// Follows the networks until the agent ends.
pub(crate) async fn follow(
    mut sources: Sources,
    status: watch::Sender<DockerOverlays>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let links = LinkChanges::listen()?;
    let mut scanner = Scanner::new(Instant::now());
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = sources.snapshots.changed() => if changed.is_err() {
                return Ok(());
            },
            changed = links.next(), if scanner.is_active => {
                changed?;
                scanner.links_changed(Instant::now());
                continue;
            }
            Ok(()) = sources.findings.changed(), if scanner.is_active => scanner.scan_at = Instant::now(),
            () = sleep_until(scanner.scan_at), if scanner.is_active => {}
        }
        let snapshot = Arc::clone(&sources.snapshots.borrow_and_update());
        if scanner.is_due(&snapshot, Instant::now()) {
            let mtu = sources.overlay.borrow().encryption.mtu;
            let engine = sources.docker.borrow().clone();
            let kernel = sources.sandboxes.of_docker();
            let findings = sources.findings.borrow_and_update().clone();
            scanner.is_engine_understood = findings.permit_encryption();
            scanner.has_peers = findings.has_peers;
            publish(&status, block_in_place(|| scanner.scan(&kernel, &snapshot, &engine, mtu)));
        }
    }
}

/// Decides when to enter Docker's namespaces. It enters none in a cluster that has never encrypted them.
struct Scanner {
    scan_at: Instant,
    interval: Duration,
    seen: Option<Seen>,
    /// True while scans have to be repeated.
    is_active: bool,
    /// See [`Findings::permit_encryption`].
    is_engine_understood: bool,
    /// See [`Findings::has_peers`].
    has_peers: bool,
}

/// What the cluster said at the last scan.
#[derive(Clone, PartialEq, Eq)]
struct Seen {
    setting: DockerSetting,
    phase: DockerPhase,
    nodes: usize,
    /// The parts of the nodes that may guess.
    guesses: Vec<Option<DockerPart>>,
    swarm_ports: BTreeSet<u16>,
}

impl Scanner {
    const fn new(now: Instant) -> Self {
        Self {
            scan_at: now,
            interval: SCAN_INTERVAL,
            seen: None,
            is_active: false,
            is_engine_understood: false,
            has_peers: false,
        }
    }

    fn links_changed(&mut self, now: Instant) {
        (self.scan_at, self.interval) = (self.scan_at.min(now + RESCAN_DELAY), RESCAN_DELAY);
    }

    /// Returns true if a scan is due, and then schedules the next one.
    fn is_due(&mut self, snapshot: &Snapshot, now: Instant) -> bool {
        let part = snapshot.own_docker_part();
        if part.setting.number == 0 {
            return false;
        }
        let state = Seen {
            setting: part.setting,
            phase: part.phase,
            nodes: snapshot.nodes.len(),
            guesses: guessing_nodes(snapshot).map(Node::docker_part).collect(),
            swarm_ports: snapshot.swarm_ports(),
        };
        if self.seen.replace(state.clone()) != Some(state) {
            (self.scan_at, self.interval) = (now, RESCAN_DELAY);
        }
        if self.scan_at > now {
            return false;
        }
        self.interval = (self.interval * 4).min(SCAN_INTERVAL);
        self.scan_at = now + self.interval;
        true
    }

    fn scan(
        &mut self,
        kernel: &impl Kernel,
        snapshot: &Snapshot,
        engine: &EngineView,
        mtu: u32,
    ) -> DockerOverlays {
        let (links, part) = (kernel.links(), snapshot.own_docker_part());
        let is_used = part.phase > DockerPhase::Plain;
        // The MTU is 0 until the overlay's first pass.
        let limited = (!is_used || mtu > 0).then(|| kernel.set_mtu(&links, is_used.then_some(mtu)));
        let no_mtu = limited.and_then(Result::err).map(|error| error.to_string());
        let is_asked = is_used || matches!(part.setting.goal, DockerGoal::Survey | DockerGoal::On);
        // A limit that could not be lifted costs only a little speed, and is tried again.
        self.is_active = is_asked || no_mtu.is_some();
        if !is_asked {
            return DockerOverlays::default();
        }

        // The own address follows from the remotes, which Docker's gossip may not have brought yet.
        let remotes = links.remotes();
        let held_by = doubtful_peer(snapshot, &remotes).map(|node| node.name.clone());
        let is_sure = self.is_engine_understood
            && !(self.has_peers && remotes.is_empty())
            && held_by.is_none();
        let end = own_end(kernel, snapshot, engine, &links);
        let end = end.filter(|end| is_sure || *end == Err(DockerUnfit::NoSwarm));
        DockerOverlays { end, remotes, no_mtu, held_by }
    }
}

/// Removes the containers' routes.
///
/// # Errors
/// Returns what could not be removed.
pub fn clean() -> Result<(), String> {
    DockerNamespaces::of(None)
        .set_mtu(&DockerLinks::default(), None)
        .map_err(|error| error.to_string())
}

/// Docker tells nobody its `--data-path-addr`. But its links leave the source to the routes, and its networks only work if that
/// is the same address. Returns `None` instead of a guess, so that a switch fails and an encrypted node keeps its end.
fn own_end(
    kernel: &impl Kernel,
    snapshot: &Snapshot,
    engine: &EngineView,
    links: &DockerLinks,
) -> Option<Result<Vtep, DockerUnfit>> {
    let saved = snapshot.own_docker_part().end;
    let Some(known) = &engine.known else {
        // After a boot, the engine may start later than the agent.
        let is_absent = matches!(engine.link, EngineLink::Absent(_)) && saved.is_none();
        return is_absent.then_some(Err(DockerUnfit::NoSwarm));
    };
    let Some(swarm) = &known.observed.engine.swarm else { return Some(Err(DockerUnfit::NoSwarm)) };
    let advertised = swarm.address?;
    if !kernel.has_address(advertised) {
        return Some(Err(DockerUnfit::Translated));
    }
    if !has_all_links(&known.observed, links) {
        return None;
    }

    let mut others = snapshot.all_nodes().filter(|(id, _)| **id != snapshot.me);
    let other = others.find_map(|(_, node)| node.docker_part()?.end);
    let sources: BTreeSet<IpAddr> =
        links.remotes().iter().filter_map(|to| kernel.source(*to)).collect();
    // Without remotes, Docker sends nothing yet. The next scan corrects this address once it does.
    let expected =
        || saved.map(|end| end.address.into()).or_else(|| kernel.source(other?.address.into()));
    let reported =
        swarm.data_path_port.map_or_else(|| snapshot.swarm_ports(), |port| [port].into());
    let port = data_path_port(&links.ports(), &reported, saved.or(other))?;
    Some(match sources.first().copied().or_else(expected).unwrap_or(advertised) {
        _ if sources.len() > 1 => Err(DockerUnfit::SeveralAddresses),
        IpAddr::V4(address) => Ok(Vtep { address, port }),
        IpAddr::V6(_) => Err(DockerUnfit::Ipv6),
    })
}

/// Returns another node that seems to have guessed its address: Docker sends nothing there, but sends to an address
/// that no node has announced. If this node announced its true address, the two would drop each other's packets.
///
/// During a survey, it also returns a node that may yet guess.
fn doubtful_peer<'a>(snapshot: &'a Snapshot, remotes: &BTreeSet<IpAddr>) -> Option<&'a Node> {
    let address = |node: &Node| Some(IpAddr::from(node.docker_part()?.end?.address));
    let announced: BTreeSet<IpAddr> =
        snapshot.all_nodes().filter_map(|(_, node)| address(node)).collect();
    let is_survey = snapshot.own_docker_part().setting.goal == DockerGoal::Survey;
    guessing_nodes(snapshot).find(|node| match address(node) {
        Some(address) => !remotes.is_subset(&announced) && !remotes.contains(&address),
        None => is_survey && node.docker_part().is_none_or(|part| part.unfit.is_none()),
    })
}

/// Returns the other nodes whose agents guess their end if they cannot read Docker's links.
///
/// A node that is away returns with its guess, so it counts while this node has an end to keep.
pub(crate) fn guessing_nodes(snapshot: &Snapshot) -> impl Iterator<Item = &Node> {
    let has_end = snapshot.own_docker_part().end.is_some();
    let away = snapshot.away.iter().filter(move |_| has_end);
    let others = snapshot.nodes.iter().chain(away).filter(|(id, _)| **id != snapshot.me);
    others.map(|(_, node)| &**node).filter(|node| !node.has(Capability::CheckedVtep))
}

/// Returns true if every overlay network with a running container has a VXLAN link.
fn has_all_links(observed: &Observed, links: &DockerLinks) -> bool {
    let running = observed.containers.iter().filter(|one| one.state == ContainerState::Running);
    let in_use: BTreeSet<&String> =
        running.flat_map(|one| &one.networks).map(|on| &on.id).collect();
    let mut overlays = (observed.networks.iter())
        .filter(|network| network.driver == "overlay" && in_use.contains(&network.id));
    overlays.all(|network| links.of(&network.id).is_some_and(|links| !links.ports.is_empty()))
}

/// Returns the port on which the node's links and the Swarm's managers agree. A node with neither has no overlay
/// network yet, and takes the port of an end that is `known`.
fn data_path_port(
    of_links: &BTreeSet<u16>,
    reported: &BTreeSet<u16>,
    known: Option<Vtep>,
) -> Option<u16> {
    let only = |ports: &BTreeSet<u16>| ports.first().copied().filter(|_| ports.len() == 1);
    match (of_links.is_empty(), reported.is_empty()) {
        (true, true) => known.map(|end| end.port),
        (true, false) => only(reported),
        (false, true) => only(of_links),
        (false, false) => only(of_links).filter(|port| reported.contains(port)),
    }
}
