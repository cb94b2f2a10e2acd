//! Connected datagram sockets of containers. When such a socket sends, no program is called that
//! could choose another task, so it would keep sending to a task that has ended. The agent connects
//! it again through a copy of the process's descriptor (`pidfd_getfd(2)`).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use portolan_ebpf::VipTasks;
use rustix::{
    fs::fstat,
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};

/// The prefix of an IPv4 address in a table of IPv6 sockets.
const MAPPED: &str = "0000000000000000FFFF0000";

/// Connects sockets to other tasks if their task takes no flows any more. Call this after the
/// programs have got the new tasks.
pub(super) fn renew<'a>(sandboxes: impl Iterator<Item = &'a PathBuf>, vips: &VipTasks) {
    let processes = Path::new("/proc");
    // In a separate container the agent cannot reach other processes.
    if portolan_overlay::processes() != processes {
        return;
    }
    let namespaces = sandboxes.filter_map(|path| Some(fs::metadata(path).ok()?.ino()));
    let namespaces: BTreeSet<u64> = namespaces.collect();
    let ready: BTreeSet<Ipv4Addr> = vips.values().flat_map(BTreeMap::keys).copied().collect();
    let mut stale: BTreeMap<u64, BTreeMap<u64, Ipv4Addr>> = BTreeMap::new();
    for process in fs::read_dir(processes).into_iter().flatten().flatten() {
        let name = process.file_name();
        let pid = name.to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
        let netns = fs::metadata(process.path().join("ns/net")).map(|netns| netns.ino());
        let (Some(pid), Ok(netns)) = (pid, netns) else {
            continue;
        };
        if !namespaces.contains(&netns) {
            continue;
        }
        let sockets = stale.entry(netns);
        let sockets = sockets.or_insert_with(|| connected(&process.path(), &ready));
        if sockets.is_empty() {
            continue;
        }
        for file in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let target = fs::read_link(file.path()).ok();
            let inode = target.and_then(|target| socket(&target));
            let number = file.file_name().to_str().and_then(|name| name.parse().ok());
            let task = inode.and_then(|inode| Some((inode, *sockets.get(&inode)?)));
            if let (Some((inode, task)), Some(number)) = (task, number)
                && let Err(error) = connect_again(pid, number, inode, task, vips)
            {
                tracing::debug!(%error, %task, "cannot reconnect a socket, which stays connected to a task that has ended");
            }
        }
    }
}

/// Parses the inode of a socket from a link in `/proc/PID/fd`.
fn socket(target: &Path) -> Option<u64> {
    let inode = target.to_str()?.strip_prefix("socket:[")?;
    inode.strip_suffix(']')?.parse().ok()
}

/// Returns the connected datagram sockets in the network namespace of a process whose peer is none
/// of the given tasks. The result contains the inodes and the peers.
fn connected(process: &Path, ready: &BTreeSet<Ipv4Addr>) -> BTreeMap<u64, Ipv4Addr> {
    let tables = ["net/udp", "net/udp6"].map(|table| fs::read_to_string(process.join(table)));
    let lines = tables.iter().flatten().flat_map(|table| table.lines());
    let peers = lines.filter_map(peer);
    peers.filter(|(_, peer)| !ready.contains(peer)).collect()
}

/// Parses the inode and the IPv4 peer from a line of `/proc/net/udp` or `udp6` (proc(5)).
fn peer(line: &str) -> Option<(u64, Ipv4Addr)> {
    let mut fields = line.split_whitespace();
    let (address, _) = fields.nth(2)?.split_once(':')?;
    let address = address.strip_prefix(MAPPED).unwrap_or(address);
    let address = (address.len() == 8).then(|| u32::from_str_radix(address, 16).ok())??;
    let peer = Ipv4Addr::from(address.to_ne_bytes());
    let inode = fields.nth(6)?.parse().ok()?;
    (!peer.is_unspecified()).then_some((inode, peer))
}

/// Connects a socket of a process again to the VIP that the process dialled. Does nothing if the
/// VIP has no tasks.
fn connect_again(
    process: Pid,
    descriptor: i32,
    inode: u64,
    task: Ipv4Addr,
    vips: &VipTasks,
) -> io::Result<()> {
    let process = pidfd_open(process, PidfdFlags::empty())?;
    let socket = pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty())?;
    // The process may have opened another file with this descriptor meanwhile.
    if fstat(&socket)?.st_ino != inode {
        return Ok(());
    }
    let socket = UdpSocket::from(socket);
    // The programs translate the peer's address back to the VIP.
    let dialled = socket.peer_addr()?;
    let is_served = |vip: IpAddr| {
        let mut served = vips.iter().filter(|(_, tasks)| !tasks.is_empty());
        vip != task && served.any(|((_, ip), _)| *ip == vip)
    };
    if is_served(dialled.ip().to_canonical()) {
        socket.connect(dialled)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_of_a_connected_socket_is_read() {
        let header = "   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops";
        let bound = "  212: 00000000:0050 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 41 2 0 0";
        assert_eq!((peer(header), peer(bound)), (None, None));
        let (server, client) =
            (UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("[::]:0").unwrap());
        let port = server.local_addr().unwrap().port();
        client.connect(format!("[::ffff:127.0.0.1]:{port}")).unwrap();
        let inode = fstat(&client).unwrap().st_ino;
        let own = Path::new("/proc/thread-self");
        let all = connected(own, &BTreeSet::new());
        assert_eq!(all.get(&inode), Some(&Ipv4Addr::LOCALHOST));
        assert!(!connected(own, &BTreeSet::from([Ipv4Addr::LOCALHOST])).contains_key(&inode));
    }
}
