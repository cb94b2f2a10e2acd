//! Docker's own overlay networks, while the tunnel carries them: finds this node's end, and lowers the containers' MTU.

use std::{
    collections::BTreeSet,
    net::{IpAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use portolan_docker::{EngineLink, EngineView};
use portolan_model::{DockerGoal, DockerPhase, DockerUnfit, Snapshot, Vtep};
use portolan_overlay::{DEFAULT_PORT, DockerLinks};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{link_changes::LinkChanges, overlay::OverlayStatus, sandboxes};

/// The wait before a look after links have changed. A container gets its address a moment after its link, so more looks follow.
const RESCAN_DELAY: Duration = Duration::from_millis(20);
/// The interval of the looks while nothing changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(20);

/// The result of the last look.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DockerOverlays {
    /// This node's end, or `None` while that is not known.
    pub end: Option<Result<Vtep, DockerUnfit>>,
    /// The addresses of the nodes to which Docker sends.
    pub remotes: BTreeSet<IpAddr>,
    /// The reason why a container's packets may be too large for the tunnel.
    pub no_mtu: Option<String>,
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
}

/// Follows the networks until the agent ends. It enters no namespace in a cluster that has never encrypted them.
pub(crate) async fn follow(
    mut sources: Sources,
    status: watch::Sender<DockerOverlays>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let links = LinkChanges::listen()?;
    let (mut look_at, mut pause, mut seen) = (Instant::now(), SCAN_INTERVAL, None);
    let mut is_active = false;
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = sources.snapshots.changed() => if changed.is_err() {
                return Ok(());
            },
            changed = links.next(), if is_active => {
                changed?;
                (look_at, pause) = (look_at.min(Instant::now() + RESCAN_DELAY), RESCAN_DELAY);
                continue;
            }
            () = sleep_until(look_at), if is_active => {}
        }
        let snapshot = Arc::clone(&sources.snapshots.borrow_and_update());
        let part = snapshot.own_docker_part();
        if part.setting.number == 0 {
            continue;
        }
        let now = Some((part.setting, part.phase, snapshot.nodes.len()));
        if std::mem::replace(&mut seen, now) != now {
            (look_at, pause) = (Instant::now(), RESCAN_DELAY);
        }
        if look_at > Instant::now() {
            continue;
        }
        pause = (pause * 4).min(SCAN_INTERVAL);
        look_at = Instant::now() + pause;
        let mtu = sources.overlay.borrow().encryption.mtu;
        let engine = sources.docker.borrow().clone();
        // This enters namespaces, which blocks.
        let mut found = block_in_place(|| look(&snapshot, &engine, mtu));
        is_active = part.phase > DockerPhase::Plain
            || matches!(part.setting.goal, DockerGoal::Survey | DockerGoal::On);
        if !is_active {
            found = DockerOverlays::default();
        }
        status.send_if_modified(|before| std::mem::replace(before, found) != *before);
    }
}

/// Removes the containers' routes.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean() -> Result<(), String> {
    let dir = sandboxes::directory(None);
    DockerLinks::default().limit_packets(&dir, None).map_err(|error| error.to_string())
}

fn look(snapshot: &Snapshot, engine: &EngineView, mtu: u32) -> DockerOverlays {
    let dir = sandboxes::directory(engine.known.as_deref());
    let links = DockerLinks::read(&dir);
    let is_used = snapshot.own_docker_part().phase > DockerPhase::Plain;
    // The MTU is 0 until the overlay's first pass.
    let limited = (!is_used || mtu > 0).then(|| links.limit_packets(&dir, is_used.then_some(mtu)));
    let no_mtu = limited.and_then(Result::err).map(|error| error.to_string());
    DockerOverlays { end: own_end(snapshot, engine, &links), remotes: links.remotes, no_mtu }
}

/// Docker tells nobody its `--data-path-addr`. But its links leave the source to the routes, and its networks only work if that
/// is the same address.
fn own_end(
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
    if UdpSocket::bind((advertised, 0)).is_err() {
        return Some(Err(DockerUnfit::Translated));
    }
    let mut others = snapshot.all_nodes().filter(|(id, _)| **id != snapshot.me);
    let other = others.find_map(|(_, node)| node.docker_part()?.end);
    let sources: BTreeSet<IpAddr> = links.remotes.iter().filter_map(|to| source(*to)).collect();
    let guess = || saved.map(|end| end.address.into()).or_else(|| source(other?.address.into()));
    let port = links.port.or(saved.or(other).map(|end| end.port)).unwrap_or(DEFAULT_PORT);
    Some(match sources.first().copied().or_else(guess).unwrap_or(advertised) {
        _ if sources.len() > 1 => Err(DockerUnfit::SeveralAddresses),
        IpAddr::V4(address) => Ok(Vtep { address, port }),
        IpAddr::V6(_) => Err(DockerUnfit::Ipv6),
    })
}

/// Returns the address from which the node's routes reach another one. This sends nothing.
fn source(to: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
