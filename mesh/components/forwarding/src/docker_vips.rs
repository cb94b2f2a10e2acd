//! Docker's own virtual addresses. This part serves them for the node's containers if Docker has no balancer, or with
//! `docker_vips = "always"` alongside it. There it uses only tasks that the balancer uses too, and renews a lease. A
//! service with a list of callers is always served, and without a lease, because the balancer hides them.

mod backends;
mod connected;
mod limits;
mod timed;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base::{Inputs, LinkChanges, bpf_fs, cgroup::Cgroup, publish};
use portolan_api::Problem;
use portolan_config::VipChoice;
use portolan_docker::{EngineView, observed::FirewallBackend};
use portolan_ebpf::{DockerOverlay, DockerVips, EbpfError, VipTasks};
use portolan_model::{Snapshot, with_causes};
use portolan_overlay::{Balancer, BalancerTable, is_docker_balancer, visible_netns};
use sandboxes::{DockerNamespaces, Sandboxes};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::balancer::{engine_balancer, has_nft_balancer_failed};
use backends::{Balancers, Peers};
use connected::Redirects;
use timed::TimedReader;

/// The name of the task that serves Docker's virtual addresses.
pub const TASK: &str = "Docker's virtual addresses";
/// The wait before another search for containers after links have changed. A container's link
/// appears a moment after the notification, and its process about ten milliseconds later.
const RESCAN_DELAY: Duration = Duration::from_millis(5);
/// The interval of the search while nothing changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The same alongside Docker's balancer, which serves the containers that a search has missed.
const LEASED_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which the balancers' tables are read, and the lease is renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the programs rely on those tables. A task leaves them two seconds before its stop signal.
const LEASE_DURATION: Duration = Duration::from_millis(1500);
/// The time after which a reading of those tables counts as hung.
const TABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which Docker's ways to other nodes are read while a task lacks one.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The wait before another attempt to load the programs after the kernel has refused them.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(30);

const NO_CGROUP: &str = "cgroup2 is not mounted: mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified";

/// The status of Docker's virtual addresses on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum VipsStatus {
    /// There are no virtual addresses, or there is no Docker on this node.
    #[default]
    Unused,
    /// Docker serves them.
    Docker,
    /// This agent serves them.
    Served,
    /// This agent serves some for TCP, and Docker serves the rest.
    Beside {
        /// The addresses that this agent serves.
        served: Vips,
        /// The reason why a balancer's table cannot be read.
        failure: Option<String>,
    },
    /// Docker serves them although this agent should, for this reason.
    Failed(String),
    /// Nobody serves them, for this reason.
    Lost(String),
}

/// Serves the virtual addresses until the agent ends. The programs stay at work afterwards.
pub(crate) async fn follow(
    Inputs { config, mut snapshots, docker, .. }: Inputs,
    sandboxes: Sandboxes,
    status: watch::Sender<VipsStatus>,
    udp_failure: watch::Sender<Option<String>>,
    exceeded_limits: watch::Sender<Vec<Problem>>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let links = LinkChanges::listen()?;
    let mut server = Server::new(config.bpf_dir.clone(), config.docker_vips);
    let (mut look_at, mut pause) = (Instant::now(), SCAN_INTERVAL);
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
                (look_at, pause) = (look_at.min(Instant::now() + RESCAN_DELAY), RESCAN_DELAY);
                continue;
            }
            () = sleep_until(look_at), if searches => {}
            () = sleep(PEER_POLL_INTERVAL), if server.peers.is_incomplete => {}
            () = sleep_until(server.read_at + RENEWAL_INTERVAL), if server.has_lease => {
                if block_in_place(|| server.renew()) {
                    continue;
                }
            }
        }
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let is_needed = has_docker_vips(&snapshot);
        let before = std::mem::replace(&mut server.unleased, unleased(&snapshot));
        let firewall = docker.as_ref().map(|engine| EngineView::firewall(&engine.borrow()));
        let firewall = firewall.unwrap_or_default();
        let has_other_firewall =
            std::mem::replace(&mut server.firewall, firewall) != server.firewall;
        let is_due = before != server.unleased || has_other_firewall || look_at <= Instant::now();
        let looks = (searches || is_needed) && (server.seen.is_none() || is_due);
        if looks {
            pause = (pause * 4).min(if server.has_lease {
                LEASED_SCAN_INTERVAL
            } else {
                SCAN_INTERVAL
            });
            look_at = Instant::now() + pause;
        }
        // This enters namespaces, which blocks.
        let now = block_in_place(|| {
            if looks {
                server.look(&sandboxes.of_docker(), &snapshot);
            }
            let now = server.serve(&snapshot);
            publish(&udp_failure, server.redirect_sockets());
            publish(&exceeded_limits, server.exceeded_limits());
            now
        });
        // A removal that failed needs another attempt.
        searches = is_needed || matches!(now, VipsStatus::Lost(_) | VipsStatus::Failed(_));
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

/// Returns the virtual addresses of the services that list their callers.
fn unleased(snapshot: &Snapshot) -> Vips {
    let services = snapshot.services.values().filter(|view| view.service.lists_callers());
    let vips = services.flat_map(|view| &view.service.docker_vips);
    vips.filter_map(|vip| Some((DockerOverlay::of_id(&vip.network)?, vip.ip))).collect()
}

/// Removes the programs. Call this after their task has ended.
///
/// # Errors
/// Returns what could not be removed.
pub fn clean(pins: &Path) -> Result<(), String> {
    DockerVips::clean(pins).map_err(|error| with_causes(&error))
}

struct Server {
    pins: PathBuf,
    choice: VipChoice,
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
    redirects: Redirects,
    unleased: Vips,
    firewall: FirewallBackend,
    /// Docker's balancer, or `None` if it has none that works.
    balancer: Option<Balancer>,
    /// True if Docker's nftables balancer did not load.
    has_balancer_failed: bool,
    tables: Balancers,
    table_reader: TimedReader<Vec<(BalancerNetns, io::Result<BalancerTable>)>>,
    /// The reason why one of the tables could not be read.
    table_failure: Option<String>,
    /// The time at which the tables were read.
    read_at: Instant,
    /// True if the programs work alongside Docker's balancer, and follow those tables.
    has_lease: bool,
}

/// The state of Docker on this node.
enum Seen {
    /// The directory of the containers' namespaces does not exist.
    Absent,
    /// Docker serves its virtual addresses itself.
    LeftToDocker,
    /// The containers on Docker's overlay networks.
    Containers(Containers),
    /// The containers cannot be listed, for this reason.
    Hidden(String),
}

type Containers = BTreeMap<PathBuf, BTreeSet<DockerOverlay>>;
type BalancerNetns = (DockerOverlay, PathBuf);
type Vips = BTreeSet<(DockerOverlay, Ipv4Addr)>;
type Programmed = (VipTasks, BTreeMap<u64, BTreeSet<DockerOverlay>>, Vips);

impl Server {
    fn new(pins: PathBuf, choice: VipChoice) -> Self {
        Self {
            pins,
            choice,
            cgroup: Cgroup::default(),
            seen: None,
            programs: None,
            attached: false,
            refused: None,
            cookies: BTreeMap::new(),
            programmed: None,
            peers: Peers::default(),
            redirects: Redirects::default(),
            unleased: Vips::new(),
            firewall: FirewallBackend::default(),
            balancer: None,
            has_balancer_failed: false,
            tables: Balancers::new(),
            table_reader: TimedReader::new(),
            table_failure: None,
            read_at: Instant::now(),
            has_lease: false,
        }
    }

    /// Reads the current state of Docker on this node.
    fn look(&mut self, namespaces: &DockerNamespaces, snapshot: &Snapshot) {
        let dir = namespaces.dir();
        self.attached = false;
        self.peers = Peers::below(dir);
        self.tables.clear();
        let balancer = engine_balancer(&self.firewall);
        self.has_balancer_failed = balancer == Some(Balancer::Nftables)
            && has_nft_balancer_failed(dir, snapshot, self.has_balancer_failed);
        self.balancer = balancer.filter(|_| !self.has_balancer_failed);
        self.seen = Some(
            if self.balancer.is_some() && self.choice == VipChoice::Auto && self.unleased.is_empty()
            {
                Seen::LeftToDocker
            } else if dir.exists() {
                match containers(namespaces) {
                    Ok(containers) => Seen::Containers(containers),
                    Err(error) => Seen::Hidden(format!("{}: {error}", dir.display())),
                }
            } else {
                Seen::Absent
            },
        );
        self.read_tables();
    }

    /// Reads the balancers' tables. Returns true if they are as before.
    fn read_tables(&mut self) -> bool {
        self.read_at = Instant::now();
        let (Some(kind), Some(Seen::Containers(containers))) = (self.balancer, &self.seen) else {
            return true;
        };
        let balancers = containers.iter().filter(|(netns, _)| is_docker_balancer(netns));
        let balancers = balancers.filter_map(|(netns, on)| Some((*on.first()?, netns.clone())));
        // Each service costs a netlink request, so the networks that are left to Docker are not read.
        let balancers = balancers.filter(|(overlay, _)| {
            self.choice != VipChoice::Auto || self.unleased.iter().any(|(it, _)| it == overlay)
        });
        let (mut now, mut failure) = (Balancers::new(), None);
        let balancers: Vec<BalancerNetns> = balancers.collect();
        let request = move || {
            kind.tables(balancers.iter().map(|balancer| (balancer.clone(), &*balancer.1)).collect())
        };
        let read = self.table_reader.read(TABLE_TIMEOUT, request).unwrap_or_else(|error| {
            failure = Some(error.to_string());
            Vec::new()
        });
        for ((overlay, netns), table) in read {
            match table {
                Ok(table) => drop(now.insert(overlay, table)),
                Err(error) => {
                    failure = Some(format!("{}: {}", netns.display(), with_causes(&error)));
                }
            }
        }
        let is_same = self.tables == now && self.table_failure == failure;
        self.tables = now;
        self.table_failure = failure;
        is_same
    }

    /// Renews the lease if the balancers' tables are as before. Returns false if the programs need more than that.
    fn renew(&mut self) -> bool {
        self.read_tables()
            && self.programs.as_mut().is_some_and(|it| it.set_lease(Some(LEASE_DURATION)).is_ok())
    }

    fn serve(&mut self, snapshot: &Snapshot) -> VipsStatus {
        self.peers.is_incomplete = false;
        if !std::mem::take(&mut self.has_lease) {
            self.read_tables();
        }
        // Until the snapshot is complete, the programs of an earlier agent stay.
        let Some(seen) = self.seen.as_ref().filter(|_| snapshot.synced) else {
            return VipsStatus::Unused;
        };
        let wanted = has_docker_vips(snapshot);
        let failed = if self.balancer.is_some() { VipsStatus::Failed } else { VipsStatus::Lost };
        let status = match seen {
            // Load the programs before the first container exists, because its first connection
            // needs them.
            Seen::Containers(containers) if wanted => {
                let containers = containers.clone();
                return match self.program(snapshot, &containers) {
                    Ok(()) if self.balancer.is_some() => {
                        self.has_lease = true;
                        let served = self.programmed.iter().flat_map(|(vips, ..)| vips.keys());
                        VipsStatus::Beside {
                            served: served.copied().collect(),
                            failure: self.table_failure.clone(),
                        }
                    }
                    Ok(()) => VipsStatus::Served,
                    Err(reason) => failed(reason),
                };
            }
            Seen::Hidden(reason) if wanted => return failed(reason.clone()),
            Seen::LeftToDocker if wanted => VipsStatus::Docker,
            _ => VipsStatus::Unused,
        };
        self.programs = None;
        self.redirects.release();
        clean(&self.pins).err().map_or(status, failed)
    }

    /// Moves the connected UDP sockets of the addresses that Docker does not serve. Returns the reason of a failure.
    fn redirect_sockets(&mut self) -> Option<String> {
        let Seen::Containers(containers) = self.seen.as_ref()? else { return None };
        let mut vips = self.programmed.as_ref()?.0.clone();
        vips.retain(|vip, _| self.balancer.is_none() || self.unleased.contains(vip));
        let is_needed = !vips.is_empty();
        self.redirects.update(Some(self.programs.as_ref()?), containers, vips).filter(|_| is_needed)
    }

    fn exceeded_limits(&self) -> Vec<Problem> {
        match (&self.programs, &self.programmed) {
            (Some(_), Some((vips, containers, _))) => limits::problems(vips, containers),
            _ => Vec::new(),
        }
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
            self.refused = Some((reason.clone(), Instant::now() + LOAD_RETRY_DELAY));
        }
        programmed
    }

    fn try_to_program(
        &mut self,
        snapshot: &Snapshot,
        containers: &Containers,
    ) -> Result<(), String> {
        let failed = |error: EbpfError| with_causes(&error);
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
                None => match programs.cookie(&visible_netns(netns)) {
                    Ok(cookie) => *self.cookies.entry(netns.clone()).or_insert(cookie),
                    Err(_) => continue,
                },
            };
            inside.insert(cookie, overlays.clone());
        }
        let overlays = inside.values().flatten().copied().collect();
        let mut vips = self.peers.vips(snapshot, &overlays, self.balancer.map(|_| &self.tables));
        if self.balancer.is_some() && self.choice == VipChoice::Auto {
            vips.retain(|vip, _| self.unleased.contains(vip));
        }
        let wanted = (vips, inside, self.unleased.clone());
        let lease =
            self.balancer.is_some().then(|| LEASE_DURATION.saturating_sub(self.read_at.elapsed()));
        if self.programmed.as_ref() == Some(&wanted) {
            return programs.set_lease(lease).map_err(failed);
        }
        let before = self.programmed.take();
        if before.is_none() && lease.is_some() {
            // New maps have no lease, and those of an earlier agent have old tasks.
            programs.set_lease(Some(Duration::ZERO)).map_err(failed)?;
        }
        programs.serve(&wanted.0).map_err(failed)?;
        programs.set_unleased(&wanted.2).map_err(failed)?;
        programs.set_containers(&wanted.1).map_err(failed)?;
        programs.set_lease(lease).map_err(failed)?;
        self.programmed = Some(wanted);
        Ok(())
    }
}

/// Returns the node's containers on overlay networks of Docker, by namespace.
fn containers(namespaces: &DockerNamespaces) -> io::Result<Containers> {
    let found = namespaces.on_overlays()?;
    let containers = found.into_iter().map(|(netns, networks)| {
        let overlays = networks.iter().filter_map(|id| DockerOverlay::of_id(id));
        (netns, overlays.collect())
    });
    Ok(containers.collect())
}
