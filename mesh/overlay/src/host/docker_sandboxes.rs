//! Docker's network namespaces on this node. Each container has one. Each overlay network has one too, with the other
//! ends of the containers' links.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, ErrorKind},
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use crate::tasks::netns::{Netns, NetnsRef};

/// Docker's default directory for network namespaces. `--exec-root` changes it.
pub const DOCKER_SANDBOXES: &str = "/var/run/docker/netns";

/// Finds the containers on Docker's overlay networks. Returns their namespaces, each with the first ten characters of
/// its networks' ids.
///
/// Docker attaches a container before its first process starts, and reports it later.
///
/// # Errors
/// Fails if the directory cannot be read. If it does not exist, there are no containers.
pub fn on_docker_overlays(dir: &Path) -> io::Result<BTreeMap<PathBuf, BTreeSet<String>>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let (mut overlays, mut containers) = (Vec::new(), Vec::new());
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        match name.split_once('-') {
            // A network's file name is a number and the start of the network's id: `1-n7q7irht4z`.
            Some((number, id)) if number.parse::<u32>().is_ok() => {
                overlays.push((id.to_owned(), path));
            }
            // A file that is not a namespace belongs to a container that is starting or has ended.
            _ => containers.extend(File::open(&path).map(|file| (path, file))),
        }
    }
    let mut found = BTreeMap::<PathBuf, BTreeSet<String>>::new();
    for (id, path) in overlays {
        // The network may have ended with its last container meanwhile.
        for container in linked(&path, &containers).unwrap_or_default() {
            found.entry(container.clone()).or_default().insert(id.clone());
        }
    }
    Ok(found)
}

/// Returns the containers to which links from a network's namespace lead.
fn linked<'a>(network: &Path, containers: &'a [(PathBuf, File)]) -> io::Result<Vec<&'a PathBuf>> {
    let mut inside = Netns::open(&NetnsRef::Path(network.to_owned()))?.netlink()?;
    let peers = inside.peer_namespaces().map_err(io::Error::other)?;
    let linked = containers.iter().filter(|(_, file)| {
        let number = inside.namespace_number(file.as_fd()).ok().flatten();
        number.is_some_and(|number| peers.contains(&number))
    });
    Ok(linked.map(|(path, _)| path).collect())
}
