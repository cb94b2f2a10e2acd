//! Connects processes of the node itself to tasks, with programs on socket calls that are attached to the root cgroup
//! (see `bpf/sockets.bpf.c`). They choose backends from the same maps as the programs on packets.

mod cgroup;
mod links;

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use aya::Ebpf;
use portolan_model::{Protocol, with_causes};
use portolan_plane::{Frontend, FrontendAddress};

use crate::{
    EbpfError,
    error::Doing,
    hooks::rank,
    inherit, layout,
    maps::{self, Hash, fill},
    node_config::NodeConfig,
    pins, sizes,
};

pub use cgroup::cgroup2_root;
pub(crate) use links::attach;

const NO_CGROUP: &str = "cgroup2 is not mounted: mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified";

/// Returns true for a published UDP port. Virtual addresses do not count, because every service has one for UDP.
pub(crate) fn needs_udp_hooks(frontend: &Frontend) -> bool {
    frontend.protocol == Protocol::Udp && !matches!(frontend.address, FrontendAddress::Vip(..))
}

/// The programs on sockets, and their state.
#[derive(Default)]
pub(crate) struct Sockets {
    /// The loaded programs, since the first time that they were wanted.
    loaded: Option<Loaded>,
    lost: Option<String>,
    /// True if the programs for datagrams are wanted.
    serves_udp: bool,
}

struct Loaded {
    object: Ebpf,
    sources: Hash<u32, layout::Sources>,
}

impl Sockets {
    /// Attaches the programs to the configured cgroup, or to none. Those for datagrams are attached only if a frontend
    /// needs them, because they slow down all UDP traffic of the node's processes. `sources` are the addresses to
    /// connect from, by the network's index. `pins` is the directory of the maps and the links. Copies the state of a
    /// `predecessor` with other layouts. Adds the pins of programs that someone had detached to `detached`.
    pub(crate) fn settle(
        &mut self,
        node_config: &NodeConfig,
        sources: &BTreeMap<u32, &[Ipv4Addr]>,
        serves_udp: bool,
        pins: &Path,
        predecessor: Option<&Path>,
        detached: &mut Vec<PathBuf>,
    ) {
        self.serves_udp = serves_udp;
        let done = match &node_config.cgroup {
            Some(cgroup) => self.attach(cgroup, sources, pins, predecessor, detached),
            None => self.detach(pins),
        };
        self.lost = match done {
            Err(error) => Some(with_causes(&error)),
            Ok(()) if node_config.cgroup.is_none() => Some(NO_CGROUP.into()),
            Ok(()) => None,
        };
    }

    /// Returns true if the programs for datagrams are wanted, as of the last [`Self::settle`].
    pub(crate) const fn serves_udp(&self) -> bool {
        self.serves_udp
    }

    /// Returns the reason why processes of the node are left to the relay, or `None` if they are not.
    pub(crate) fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    fn detach(&mut self, pins: &Path) -> Result<(), EbpfError> {
        self.loaded = None;
        Ok(pins::remove(pins, |pin| rank(pin).is_some())?)
    }

    fn attach(
        &mut self,
        cgroup: &Path,
        sources: &BTreeMap<u32, &[Ipv4Addr]>,
        pins: &Path,
        predecessor: Option<&Path>,
        detached: &mut Vec<PathBuf>,
    ) -> Result<(), EbpfError> {
        let loaded = match self.loaded.take() {
            Some(loaded) => loaded,
            None => Loaded::new(pins, predecessor)?,
        };
        let loaded = self.loaded.insert(loaded);
        let sources = sources.iter().map(|(network, ips)| (*network, listed(ips)));
        fill(&mut loaded.sources, &sources.collect(), "source addresses")?;
        attach(&mut loaded.object, cgroup, pins, self.serves_udp, detached)
    }
}

impl Loaded {
    /// Loads the programs. The maps tell them which network namespace is theirs.
    fn new(pins: &Path, predecessor: Option<&Path>) -> Result<Self, EbpfError> {
        let is_new = !inherit::knows_sockets(pins);
        let sizes = inherit::SOCKETS.map(|name| (name, sizes::of_sockets()));
        let [_, object] = maps::objects();
        let mut object = maps::load(object, pins, &sizes)?;
        if let Some(from) = predecessor.filter(|_| is_new) {
            inherit::sockets(from, pins).doing(format_args!("copy from {}", from.display()))?;
        }
        let sources = maps::take(&mut object, "sources")?;
        Ok(Self { object, sources })
    }
}

fn listed(ips: &[Ipv4Addr]) -> layout::Sources {
    let (ip, count) = layout::array(ips.iter().map(Ipv4Addr::octets));
    layout::Sources { count, ip }
}

#[cfg(test)]
mod tests;
