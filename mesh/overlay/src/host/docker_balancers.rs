//! The tables of IPVS in Docker's balancers. Each overlay network has one such namespace on each of its nodes.

use std::{fs::File, io::ErrorKind, os::fd::AsFd, path::Path, thread};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::netlink::ipvs::{IpvsTable, read_table};

/// Returns true if one of Docker's namespaces belongs to a balancer.
pub fn is_docker_balancer(netns: &Path) -> bool {
    let name = netns.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with("lb_") || name == "ingress_sbox")
}

/// Reads the tables of some namespaces, each with a key. Leaves out those that cannot be read.
pub fn ipvs_tables<K: Send>(balancers: Vec<(K, &Path)>) -> Vec<(K, IpvsTable)> {
    let read = |(key, path): (K, &Path)| {
        let netns = File::open(crate::visible_netns(path)).ok()?;
        move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network)).ok()?;
        match read_table() {
            // In a user namespace IPVS refuses Docker too, so the table is empty.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Some((key, IpvsTable::new()))
            }
            table => Some((key, table.ok()?)),
        }
    };
    if balancers.is_empty() {
        return Vec::new();
    }
    // Entering a namespace changes the thread for good.
    let all = || balancers.into_iter().filter_map(read).collect();
    thread::scope(|scope| scope.spawn(all).join()).unwrap_or_default()
}
