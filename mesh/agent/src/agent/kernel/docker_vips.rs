//! Docker's own virtual addresses. Docker serves them with IPVS. If the node's kernel has no IPVS,
//! this part serves them for the node's containers.

mod backends;
mod connected;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use portolan_docker::EngineView;
use portolan_ebpf::{DockerOverlay, DockerVips, EbpfError, VipTasks};
use portolan_model::Snapshot;
use portolan_overlay::DOCKER_SANDBOXES;
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{bpf_fs, cgroup::Cgroup, ipvs::has_ipvs, link_changes::LinkChanges};
use backends::Peers;

/// The name of this part of the agent.
pub(crate) const PART: &str = "Docker's virtual addresses";
/// The wait before another search for containers after links have changed. A container's link
/// appears a moment after the notification, and its process about ten milliseconds later.
const SOON: Duration = Duration::from_millis(5);
/// The interval of the search while nothing changes.
const LOOK: Duration = Duration::from_secs(5);
/// The interval at which Docker's ways to other nodes are read while a task lacks one.
const UNREACHED: Duration = Duration::from_millis(200);
/// The wait before another attempt to load the programs after the kernel has refused them.
const RELOAD: Duration = Duration::from_secs(30);

const NO_CGROUP: &str = "no cgroup2 is mounted: mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified";

/// The status of Docker's virtual addresses on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum VipsStatus {
    /// There are no virtual addresses, or there is no Docker on this node.
    #[default]
    Unused,
    /// Docker serves them.
    Docker,
    /// This agent serves them.
    Served,
    /// Nobody serves them, for this reason.
    Lost(String),
}

/// Serves the virtual addresses until the agent ends. The programs stay at work afterwards.
pub(crate) async fn follow(
    pins: PathBuf,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    docker: Option<watch::Receiver<EngineView>>,
    status: watch::Sender<VipsStatus>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let links = LinkChanges::listen()?;
    let mut server = Server::new(pins);
    let (mut look_at, mut pause) = (Instant::now(), LOOK);
    // The search opens every container's namespace, so it pauses while no service needs it.
    let mut searches = true;
    loop {
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = snapshots.changed() => if changed.is_err() {
                return Ok(());
            },
            changed = links.next() => {
                changed?;
                (look_at, pause) = (look_at.min(Instant::now() + SOON), SOON);
                continue;
            }
            () = sleep_until(look_at), if searches => {}
            () = sleep(UNREACHED), if server.peers.is_incomplete => {}
        }
        let sandboxes = docker.as_ref().and_then(|engine| sandboxes(&engine.borrow()));
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let is_needed = has_docker_vips(&snapshot);
        let looks = (searches || is_needed) && (server.seen.is_none() || look_at <= Instant::now());
        if looks {
            pause = (pause * 4).min(LOOK);
            look_at = Instant::now() + pause;
        }
        // This enters namespaces, which blocks.
        let now = block_in_place(|| {
            if looks {
                server.look(sandboxes.as_deref().unwrap_or(Path::new(DOCKER_SANDBOXES)));
            }
            server.serve(&snapshot)
        });
        // A removal that failed needs another attempt.
        searches = is_needed || matches!(now, VipsStatus::Lost(_));
        status.send_if_modified(|before| {
            if let VipsStatus::Lost(reason) = &now
                && *before != now
            {
                tracing::warn!(reason, "containers cannot reach Docker's services by name");
            }
            let changed = *before != now;
            *before = now;
            changed
        });
    }
}

fn has_docker_vips(snapshot: &Snapshot) -> bool {
    snapshot.services.values().any(|view| !view.service.docker_vips.is_empty())
}

/// Returns the directory of the containers' namespaces. It depends on Docker's configuration, for
/// example in Ubuntu's snap.
fn sandboxes(engine: &EngineView) -> Option<PathBuf> {
    let mut containers = engine.known.as_ref()?.observed.containers.iter();
    let sandbox = containers.find_map(|container| container.sandbox.as_ref())?;
    sandbox.parent().map(Path::to_owned)
}

/// Removes the programs. Call this after [`follow`] has ended.
///
/// # Errors
/// Returns what could not be removed.
pub(crate) fn clean(pins: &Path) -> Result<(), String> {
    DockerVips::clean(pins).map_err(|error| crate::agent::with_causes(&error))
}

struct Server {
    pins: PathBuf,
    cgroup: Cgroup,
    /// The result of the last search, or `None` before the first.
    seen: Option<Seen>,
    programs: Option<DockerVips>,
    /// True if the programs have been attached since the last search.
    attached: bool,
    /// The reason why the programs could not be loaded, and the time of the next attempt.
    refused: Option<(String, Instant)>,
    /// The cookies of the containers' namespaces.
    cookies: BTreeMap<PathBuf, u64>,
    /// The last contents of the programs' maps.
    programmed: Option<Programmed>,
    peers: Peers,
}

/// The state of Docker on this node.
enum Seen {
    /// The directory of the containers' namespaces does not exist.
    Absent,
    /// The kernel has IPVS, so Docker serves its virtual addresses itself.
    Ipvs,
    /// The containers on Docker's overlay networks.
    Containers(Containers),
    /// The containers cannot be listed, for this reason.
    Hidden(String),
}

type Containers = BTreeMap<PathBuf, BTreeSet<DockerOverlay>>;
type Programmed = (VipTasks, BTreeMap<u64, BTreeSet<DockerOverlay>>);

impl Server {
    fn new(pins: PathBuf) -> Self {
        Self {
            pins,
            cgroup: Cgroup::default(),
            seen: None,
            programs: None,
            attached: false,
            refused: None,
            cookies: BTreeMap::new(),
            programmed: None,
            peers: Peers::default(),
        }
    }

    /// Reads the current state of Docker on this node.
    fn look(&mut self, sandboxes: &Path) {
        self.attached = false;
        self.peers = Peers::below(sandboxes);
        self.seen = Some(if has_ipvs() {
            Seen::Ipvs
        } else if sandboxes.exists() {
            match containers(sandboxes) {
                Ok(containers) => Seen::Containers(containers),
                Err(error) => Seen::Hidden(format!("{}: {error}", sandboxes.display())),
            }
        } else {
            Seen::Absent
        });
    }

    fn serve(&mut self, snapshot: &Snapshot) -> VipsStatus {
        self.peers.is_incomplete = false;
        // Until the snapshot is complete, the programs of an earlier agent stay.
        let Some(seen) = self.seen.as_ref().filter(|_| snapshot.synced) else {
            return VipsStatus::Unused;
        };
        let wanted = has_docker_vips(snapshot);
        let status = match seen {
            // Load the programs before the first container exists, because its first connection
            // needs them.
            Seen::Containers(containers) if wanted => {
                let containers = containers.clone();
                return match self.program(snapshot, &containers) {
                    Ok(()) => VipsStatus::Served,
                    Err(reason) => VipsStatus::Lost(reason),
                };
            }
            Seen::Hidden(reason) if wanted => return VipsStatus::Lost(reason.clone()),
            Seen::Ipvs if wanted => VipsStatus::Docker,
            _ => VipsStatus::Unused,
        };
        self.programs = None;
        clean(&self.pins).err().map_or(status, VipsStatus::Lost)
    }

    fn program(&mut self, snapshot: &Snapshot, containers: &Containers) -> Result<(), String> {
        if let Some((reason, until)) = &self.refused
            && Instant::now() < *until
        {
            return Err(reason.clone());
        }
        let programmed = self.try_to_program(snapshot, containers);
        if self.programs.is_none()
            && let Err(reason) = &programmed
        {
            self.refused = Some((reason.clone(), Instant::now() + RELOAD));
        }
        programmed
    }

    fn try_to_program(
        &mut self,
        snapshot: &Snapshot,
        containers: &Containers,
    ) -> Result<(), String> {
        let failed = |error: EbpfError| crate::agent::with_causes(&error);
        let programs = if let Some(programs) = &mut self.programs {
            programs
        } else {
            bpf_fs::prepare(&self.pins).map_err(|error| format!("{error:#}"))?;
            (self.programmed, self.attached) = (None, false);
            self.programs.insert(DockerVips::open(&self.pins).map_err(failed)?)
        };
        // Another program may have detached them.
        if !self.attached {
            let root = self.cgroup.root().ok_or(NO_CGROUP)?;
            programs.attach(&root).map_err(failed)?;
            self.attached = true;
        }
        self.cookies.retain(|netns, _| containers.contains_key(netns));
        let mut inside = BTreeMap::new();
        for (netns, overlays) in containers {
            let cookie = match self.cookies.get(netns) {
                Some(cookie) => *cookie,
                // A container that has just ended has no cookie.
                None => match programs.cookie(netns) {
                    Ok(cookie) => *self.cookies.entry(netns.clone()).or_insert(cookie),
                    Err(_) => continue,
                },
            };
            inside.insert(cookie, overlays.clone());
        }
        let overlays = inside.values().flatten().copied().collect();
        let wanted = (self.peers.vips(snapshot, &overlays), inside);
        if self.programmed.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let before = self.programmed.take();
        programs.serve(&wanted.0).map_err(failed)?;
        programs.set_containers(&wanted.1).map_err(failed)?;
        if before.is_none_or(|(vips, _)| vips != wanted.0) {
            connected::renew(containers.keys(), &wanted.0);
        }
        self.programmed = Some(wanted);
        Ok(())
    }
}

/// Returns the node's containers on overlay networks of Docker, by namespace.
fn containers(sandboxes: &Path) -> io::Result<Containers> {
    let found = portolan_overlay::on_docker_overlays(sandboxes)?;
    let containers = found.into_iter().map(|(netns, networks)| {
        let overlays = networks.iter().filter_map(|id| DockerOverlay::of_id(id));
        (netns, overlays.collect())
    });
    Ok(containers.collect())
}
