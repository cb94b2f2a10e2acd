//! Docker's network namespaces on this node. Each container has one. Each overlay network has one too, with the other
//! ends of the containers' links.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, ErrorKind},
    net::IpAddr,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use crate::{
    netlink::Netlink,
    netns::{Netns, NetnsRef, if_present},
};

/// Docker's default directory for network namespaces. `--exec-root` changes it.
pub const DOCKER_SANDBOXES: &str = "/var/run/docker/netns";

/// The subdirectory for the namespaces of overlay networks, from Docker 29.10 on.
const OVERLAY_DIR: &str = "overlay";
/// The name of the namespace in which the `ingress` network has its balancer.
const INGRESS_BALANCER: &str = "ingress_sbox";
/// The start of the name of any other balancer's namespace.
const BALANCER_PREFIX: &str = "lb_";
/// The number of characters of a network's id that follow it.
const BALANCER_ID_LENGTH: usize = 9;

/// Returns the namespace of the balancer on Swarm's `ingress` network.
pub fn ingress_balancer(dir: &Path) -> PathBuf {
    dir.join(INGRESS_BALANCER)
}

/// Returns the namespace of the balancer on the overlay network with this id, unless that is `ingress`.
pub fn network_balancer(dir: &Path, network: &str) -> PathBuf {
    let id = network.get(..BALANCER_ID_LENGTH).unwrap_or(network);
    dir.join(format!("{BALANCER_PREFIX}{id}"))
}

/// Returns true if one of Docker's namespaces belongs to a balancer.
pub fn is_docker_balancer(netns: &Path) -> bool {
    let name = netns.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(BALANCER_PREFIX) || name == INGRESS_BALANCER)
}

/// Finds the containers on Docker's overlay networks. Returns their namespaces, each with its networks' ids. Docker
/// before 29.10 reveals only the start of an id.
///
/// Docker attaches a container before its first process starts, and reports it later.
///
/// # Errors
/// Fails if the directory or a namespace cannot be opened. If the directory does not exist, there are no containers.
pub fn on_docker_overlays(dir: &Path) -> io::Result<BTreeMap<PathBuf, BTreeSet<String>>> {
    let overlays = network_files(dir)?;
    let mut containers = Vec::new();
    for path in files(dir)?.into_iter().filter(|path| network_of(path).is_none()) {
        // A file that is not a namespace belongs to a container that is starting or has ended.
        let file = if_present(File::open(crate::visible_netns(&path)))?;
        containers.extend(file.map(|file| (path, file)));
    }

    let mut found = BTreeMap::<PathBuf, BTreeSet<String>>::new();
    for (id, path) in overlays {
        // The network may have ended with its last container meanwhile.
        let Some(network) = if_present(Netns::open(&NetnsRef::Path(path)))? else { continue };
        for container in linked(network.netlink()?, &containers).unwrap_or_default() {
            found.entry(container.clone()).or_default().insert(id.clone());
        }
    }
    Ok(found)
}

/// Returns the addresses on other nodes to which Docker has a way, by the start of each network's id. Docker
/// learns them by its own gossip, which can take a minute after a restart. Leaves out the networks that cannot be read.
pub fn docker_peers(dir: &Path) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let peers = networks(dir).filter_map(|(id, mut netlink)| {
        Some((id, netlink.neighbours().ok()?.into_iter().map(|peer| peer.ip).collect()))
    });
    peers.collect()
}

/// Returns the start of each network's id, with a socket in its namespace.
pub(super) fn networks(dir: &Path) -> impl Iterator<Item = (String, Netlink)> {
    network_files(dir).into_iter().flatten().filter_map(|(id, path)| {
        Some((id, Netns::open(&NetnsRef::Path(path)).ok()?.netlink().ok()?))
    })
}

/// Lists the files in a directory, which may not exist. Leaves out subdirectories.
pub(super) fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let files = entries.iter().filter(|entry| !entry.file_type().is_ok_and(|kind| kind.is_dir()));
    Ok(files.map(fs::DirEntry::path).collect())
}

/// Lists the namespaces of overlay networks, each with the start of the network's id.
fn network_files(dir: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let all = files(dir)?.into_iter().chain(files(&dir.join(OVERLAY_DIR))?);
    Ok(all.filter_map(|path| Some((network_of(&path)?, path))).collect())
}

/// Returns the id in the file name of a network's namespace, such as `1-n7q7irht4z` or `0-` with the whole id.
fn network_of(path: &Path) -> Option<String> {
    let (number, id) = path.file_name()?.to_str()?.split_once('-')?;
    number.parse::<u32>().is_ok().then(|| id.to_owned())
}

/// Returns the containers to which links from a network's namespace lead.
fn linked(mut inside: Netlink, containers: &[(PathBuf, File)]) -> io::Result<Vec<&PathBuf>> {
    let peers = inside.peer_namespaces().map_err(io::Error::other)?;
    let linked = containers.iter().filter(|(_, file)| {
        let number = inside.namespace_number(file.as_fd()).ok().flatten();
        number.is_some_and(|number| peers.contains(&number))
    });
    Ok(linked.map(|(path, _)| path).collect())
}
