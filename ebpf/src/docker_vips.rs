//! Docker's own virtual addresses, served without IPVS or beside it (see `bpf/docker_vips.bpf.c`).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
    os::fd::AsFd,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use aya::{
    Ebpf,
    maps::{Array, Map, MapData, MapError},
};
use portolan_plane::OpError;
use rustix::{
    io::Errno,
    net::sockopt::socket_cookie,
    thread::{LinkNameSpaceType, move_into_link_name_space},
    time::{ClockId, clock_gettime},
};

use crate::{
    DOCKER_VIPS, EbpfError,
    error::Doing,
    layout::{Container, MAX_OVERLAYS, MAX_TASKS, OverlayIp, Talk, Vip, VipCall, array},
    maps::{self, Hash, fill, read},
    pins,
    round::round,
    sizes, sockets, syscall,
};

/// An overlay network of Docker, known by the first 8 characters of its id. The name of the network's namespace has at
/// least that many.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DockerOverlay(u64);

impl DockerOverlay {
    /// Returns the network with this id, or with this start of an id. Returns `None` if the text is too short.
    pub fn of_id(id: &str) -> Option<Self> {
        id.as_bytes().first_chunk().map(|start| Self(u64::from_ne_bytes(*start)))
    }
}

/// The tasks that take new flows, with their weights, by network and VIP.
pub type VipTasks = BTreeMap<(DockerOverlay, Ipv4Addr), BTreeMap<Ipv4Addr, u16>>;

/// The programs that serve Docker's virtual addresses to the containers of this node. They are pinned and keep working
/// without an agent.
pub struct DockerVips {
    object: Ebpf,
    containers: Hash<u64, Container>,
    vips: Hash<OverlayIp, Vip>,
    ready: Hash<OverlayIp, u32>,
    unleased: Hash<OverlayIp, u32>,
    asked: Hash<u64, u64>,
    udp_vips: Hash<Talk, [u8; 4]>,
    lease: Array<MapData, u64>,
    pins: PathBuf,
}

impl DockerVips {
    /// The most tasks of one VIP that get flows.
    pub const MAX_TASKS: usize = MAX_TASKS as usize;
    /// The most networks of one container whose VIPs are served.
    pub const MAX_OVERLAYS: usize = MAX_OVERLAYS as usize;

    /// The name of the directory of the pins. Its number increases with every change of the maps' layouts.
    const DIR: &str = "docker-v1";

    /// Loads the programs, and pins them below a directory. Takes over the maps that an earlier agent left there.
    ///
    /// # Errors
    /// The kernel refuses them, or this build has none.
    pub fn open(pins: &Path) -> Result<Self, EbpfError> {
        let pins = pins.join(Self::DIR);
        let sizes = ["tcp_vips", "udp_vips", "partners"].map(|name| (name, sizes::of_sockets()));
        let mut object = maps::load(DOCKER_VIPS, &pins, &sizes)?;
        Ok(Self {
            containers: maps::take(&mut object, "containers")?,
            vips: maps::take(&mut object, "vips")?,
            ready: maps::take(&mut object, "ready")?,
            unleased: maps::take(&mut object, "unleased")?,
            asked: maps::take(&mut object, "asked")?,
            udp_vips: maps::take(&mut object, "udp_vips")?,
            lease: maps::take(&mut object, "vip_lease")?,
            object,
            pins,
        })
    }

    /// Attaches the programs to the root cgroup. Attaches programs again that someone has detached.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn attach(&mut self, cgroup: &Path) -> Result<(), EbpfError> {
        sockets::attach(&mut self.object, cgroup, &self.pins, true, &mut Vec::new())
    }

    /// Leaves UDP to IPVS, and after this time TCP too. With `None`, the programs serve both for good.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_lease(&mut self, time: Option<Duration>) -> Result<(), EbpfError> {
        let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
        let until = time.map_or(0, |time| (now + time).as_nanos() as u64);
        Ok(self.lease.set(0, until, 0).doing("write the lease for Docker's VIPs")?)
    }

    /// Makes the programs serve these VIPs for TCP and UDP whatever the lease says.
    ///
    /// # Errors
    /// The map is full, or cannot be written.
    pub fn set_unleased(
        &mut self,
        vips: &BTreeSet<(DockerOverlay, Ipv4Addr)>,
    ) -> Result<(), EbpfError> {
        let keys = vips.iter().map(|(overlay, vip)| (overlay_ip(*overlay, *vip), 1));
        fill(&mut self.unleased, &keys.collect(), "the VIPs of services with rules")?;
        Ok(())
    }

    /// Serves these VIPs and no others.
    ///
    /// # Errors
    /// A map is full, or cannot be written.
    pub fn serve(&mut self, wanted: &VipTasks) -> Result<(), EbpfError> {
        let ready = wanted.iter().flat_map(|((overlay, _), tasks)| {
            let tasks = tasks.keys().take(MAX_TASKS as usize);
            tasks.map(|task| (overlay_ip(*overlay, *task), 1))
        });
        fill(&mut self.ready, &ready.collect(), "Docker's tasks")?;
        let present = read(&self.vips, "Docker's VIPs")?;
        let wanted: BTreeMap<OverlayIp, Vip> = wanted
            .iter()
            .map(|((overlay, vip), tasks)| {
                let key = overlay_ip(*overlay, *vip);
                // Round robin goes on where it was.
                let turn = present.get(&key).map_or(0, |vip| vip.turn);
                let (tasks, count) = array(turns(tasks).iter().map(Ipv4Addr::octets));
                (key, Vip { turn, count, tasks })
            })
            .collect();
        fill(&mut self.vips, &wanted, "Docker's VIPs")?;
        Ok(())
    }

    /// Serves the VIPs to these containers and no others. A key is the cookie of a container's network namespace, and
    /// the value has the networks that the container is on.
    ///
    /// # Errors
    /// A map is full, or cannot be written.
    pub fn set_containers(
        &mut self,
        containers: &BTreeMap<u64, BTreeSet<DockerOverlay>>,
    ) -> Result<(), EbpfError> {
        let values = containers.iter().map(|(netns, overlays)| {
            let (overlays, count) = array(overlays.iter().map(|overlay| overlay.0));
            (*netns, Container { count, pad: 0, overlays })
        });
        fill(&mut self.containers, &values.collect(), "Docker's containers")?;
        Ok(())
    }

    /// Returns the VIP through which the UDP socket with this cookie has reached a task.
    pub fn dialled(&self, socket: u64, task: SocketAddrV4) -> Option<Ipv4Addr> {
        let get = |port: u16| {
            self.udp_vips
                .get(&Talk { socket, ip: task.ip().octets(), direct_port: port.to_be().into() }, 0)
                .ok()
        };
        get(0).filter(|_| get(task.port()).is_none()).map(Ipv4Addr::from)
    }

    /// Opens the counters of connections to VIPs without tasks, if the programs are pinned below a directory.
    pub(crate) fn without_task(pins: &Path) -> Result<Option<Hash<VipCall, u64>>, OpError> {
        Self::counters(pins, "without_task")
    }

    /// Opens the counters of the containers' connections to other addresses than VIPs, in the same way.
    pub(crate) fn not_by_vip(pins: &Path) -> Result<Option<Hash<VipCall, u64>>, OpError> {
        Self::counters(pins, "not_by_vip")
    }

    fn counters(pins: &Path, name: &str) -> Result<Option<Hash<VipCall, u64>>, OpError> {
        match MapData::from_pin(pins.join(Self::DIR).join(name)) {
            Err(MapError::SyscallError(call))
                if call.io_error.kind() == io::ErrorKind::NotFound =>
            {
                Ok(None)
            }
            opened => opened
                .and_then(|map| Map::LruHashMap(map).try_into())
                .map(Some)
                .doing(format_args!("open the counters {name}")),
        }
    }

    /// Returns the cookie of the network namespace at a path. The programs have to be attached, because before Linux
    /// 5.14 only they can read it.
    ///
    /// # Errors
    /// There is no network namespace at the path any more, or not yet.
    pub fn cookie(&mut self, netns: &Path) -> io::Result<u64> {
        let file = fs::File::open(netns)?;
        let inside = || {
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
            match syscall::netns_cookie() {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NOPROTOOPT) => {
                    self.ask_programs()
                }
                told => told,
            }
        };
        // Entering a namespace changes the thread for good.
        thread::scope(|scope| scope.spawn(inside).join())
            .unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace panicked")))
    }

    /// Asks the programs for the namespace of the calling thread.
    fn ask_programs(&mut self) -> io::Result<u64> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let key = socket_cookie(&socket)?;
        self.asked.insert(key, 0, 0).map_err(io::Error::other)?;
        socket.connect("127.0.0.1:0")?;
        let told = self.asked.get(&key, 0);
        match self.asked.remove(&key).and(told).map_err(io::Error::other)? {
            0 => Err(io::Error::other("the programs are not attached")),
            cookie => Ok(cookie),
        }
    }

    /// Detaches the programs and removes their pins below a directory.
    ///
    /// # Errors
    /// The first pin that could not be removed. All others are removed.
    pub fn clean(pins: &Path) -> Result<(), EbpfError> {
        Ok(pins::remove_dir(&pins.join(Self::DIR))?)
    }
}

/// Returns one round of the tasks. If their weights do not fit, each gets one turn.
fn turns(tasks: &BTreeMap<Ipv4Addr, u16>) -> Vec<Ipv4Addr> {
    let weighted: Vec<_> = tasks.iter().map(|(task, weight)| (*weight, *task)).collect();
    let turns = round(&weighted, MAX_TASKS / 2);
    if turns.len() > MAX_TASKS as usize { tasks.keys().copied().collect() } else { turns }
}

fn overlay_ip(overlay: DockerOverlay, ip: Ipv4Addr) -> OverlayIp {
    OverlayIp { overlay: overlay.0, ip: ip.octets(), pad: 0 }
}

#[cfg(test)]
mod tests;
