//! The tables of Docker's balancers. Each overlay network has one such namespace on each of its nodes.

mod ipvs_weights;
mod nft_map;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::Ipv4Addr,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
    thread,
};

use portolan_netfilter::MapReader;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::docker_sandboxes::{files, is_docker_balancer};
use crate::{
    netlink::ipvs::{self, Ipvs},
    netns::{Netns, NetnsRef, engine_mounts::visible_netns, if_present},
};
use ipvs_weights::IpvsWeights;
use nft_map::NftMap;

/// The addresses to which a balancer sends new connections, for each of its services. It is empty if Docker has
/// programmed nothing.
pub type BalancerTable = Vec<BTreeSet<Ipv4Addr>>;

/// The part of the kernel with which Docker balances the connections of a Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Balancer {
    /// IPVS, with the `iptables` back end.
    Ipvs,
    /// An nftables map, with the `nftables` back end.
    Nftables,
}

impl Balancer {
    /// Reads the tables of some namespaces, each with a key. Leaves out the namespaces that no longer exist.
    pub fn tables<K: Send>(
        self,
        balancers: Vec<(K, &Path)>,
    ) -> Vec<(K, io::Result<BalancerTable>)> {
        let read = |(key, path): (K, &Path)| {
            let table = if_present(enter(path)).transpose()?.and_then(|()| match self {
                Self::Ipvs => ipvs::read_table(),
                Self::Nftables => nft_map::read_table(&MapReader::open()?),
            });
            Some((key, table))
        };
        if balancers.is_empty() {
            return Vec::new();
        }
        // Entering a namespace changes the thread for good.
        let all = || balancers.into_iter().filter_map(read).collect();
        thread::scope(|scope| scope.spawn(all).join()).unwrap_or_default()
    }
}

/// Returns true if every balancer in a directory certainly lacks its nftables map. Docker creates one with a network's
/// first task, and fails to if the node's `nft` is too old.
pub fn lacks_nft_balancers(dir: &Path) -> bool {
    let lacks_map = |path: &Path| {
        let table = enter(path).and_then(|()| nft_map::read_table(&MapReader::open()?));
        if_present(table).is_ok_and(|table| table.is_none_or(|table| table.is_empty()))
    };
    let all = || {
        let Ok(files) = files(dir) else { return false };
        files.iter().filter(|path| is_docker_balancer(path)).all(|path| lacks_map(path))
    };
    thread::scope(|scope| scope.spawn(all).join()).unwrap_or_default()
}

fn enter(netns: &Path) -> io::Result<()> {
    let netns = File::open(visible_netns(netns))?;
    Ok(move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Follows some tasks in one balancer. It keeps the balancer's namespace alive.
#[derive(Debug, Default)]
pub struct BalancerWatch {
    /// The kind of the balancer and the inode of its namespace at the last reading.
    identity: Option<(Balancer, u64)>,
    ipvs: Option<Ipvs>,
    weights: IpvsWeights,
    nftables: Option<MapReader>,
    map: NftMap,
}

impl BalancerWatch {
    /// Returns those of some tasks that Docker has taken out of rotation. A task that was never in it is not among
    /// them.
    ///
    /// # Errors
    /// The namespace or its table cannot be read.
    pub fn withdrawn(
        &mut self,
        (kind, path): (Balancer, &Path),
        tasks: &BTreeSet<Ipv4Addr>,
    ) -> io::Result<BTreeSet<Ipv4Addr>> {
        // After an error, a socket may have unread messages, so only a successful reading puts it back.
        let mut ipvs = self.ipvs.take();
        let mut nftables = self.nftables.take();
        let identity = Some((kind, fs::metadata(visible_netns(path))?.ino()));
        if self.identity != identity {
            *self = Self { identity, ..Self::default() };
            (ipvs, nftables) = (None, None);
        }

        let netns = || Netns::open(&NetnsRef::Path(path.to_owned()));
        match kind {
            Balancer::Ipvs => {
                let socket = ipvs.map_or_else(|| netns()?.run(Ipvs::open), Ok)?;
                let withdrawn = self.weights.withdrawn(&socket, tasks)?;
                self.ipvs = Some(socket);
                Ok(withdrawn)
            }
            Balancer::Nftables => {
                let socket = nftables.map_or_else(|| netns()?.run(MapReader::open), Ok)?;
                let withdrawn = self.map.withdrawn(&socket, tasks)?;
                self.nftables = Some(socket);
                Ok(withdrawn)
            }
        }
    }
}
