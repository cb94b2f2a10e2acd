//! Connected datagram sockets of containers. When such a socket sends, no program is called that could choose another task,
//! so it would keep sending to a task that has ended. A table inside its container redirects it to a running task.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use portolan_ebpf::{DockerOverlay, DockerVips, VipTasks};
use portolan_overlay::{ConnectedUdp, NetnsRef, RedirectTable, UdpRedirects};
use sandboxes::NetnsError;
use tokio::time::Instant;

/// The wait before another attempt after a failure, unless the tasks change.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The connected sockets of all containers, by namespace.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    containers: BTreeMap<PathBuf, Sockets>,
    /// The tasks of the last update.
    vips: VipTasks,
}

#[derive(Debug, Default)]
struct Sockets {
    /// The address that each socket has dialled. The kernel's map forgets it if other sockets need the room.
    dialled: BTreeMap<ConnectedUdp, Ipv4Addr>,
    /// The contents of the container's table, or `None` if they are unknown.
    programmed: Option<UdpRedirects>,
    /// The table, while it has redirects.
    table: Option<RedirectTable>,
    /// The reason of the last failure, and its time.
    failure: Option<(String, Instant)>,
}

impl Redirects {
    /// Redirects sockets to other tasks if theirs take no flows any more. Call this after the programs have got the new tasks.
    /// Returns the last failure.
    pub(super) fn update(
        &mut self,
        programs: Option<&DockerVips>,
        containers: &BTreeMap<PathBuf, BTreeSet<DockerOverlay>>,
        vips: VipTasks,
    ) -> Option<String> {
        let has_changed = std::mem::replace(&mut self.vips, vips) != self.vips;
        self.containers.retain(|netns, _| containers.contains_key(netns));
        for (netns, overlays) in containers {
            let sockets = self.containers.entry(netns.clone()).or_default();
            // A redirect must end with its socket, because another one may get the port.
            let is_settled = sockets.programmed.as_ref().is_some_and(UdpRedirects::is_empty)
                || sockets.failure.as_ref().is_some_and(|(_, at)| at.elapsed() < RETRY_DELAY);
            if is_settled && !has_changed {
                continue;
            }
            let tasks = |vip| overlays.iter().find_map(|overlay| self.vips.get(&(*overlay, vip)));
            sockets.failure = match sockets.update(netns, programs, tasks) {
                Err(NetnsError::Failed(reason)) => Some((reason, Instant::now())),
                _ => None,
            };
        }
        self.containers.values().find_map(|it| Some(it.failure.clone()?.0))
    }

    /// Gives the sockets that are connected to a virtual address back to IPVS.
    pub(super) fn release(&mut self) {
        let containers = self.containers.keys().map(|it| (it.clone(), BTreeSet::new())).collect();
        self.update(None, &containers, VipTasks::new());
        self.containers.retain(|_, it| it.failure.is_some());
    }
}

impl Sockets {
    fn update<'a>(
        &mut self,
        netns: &Path,
        programs: Option<&DockerVips>,
        tasks: impl Fn(Ipv4Addr) -> Option<&'a BTreeMap<Ipv4Addr, u16>>,
    ) -> Result<(), NetnsError> {
        let failed = |error| NetnsError::Failed(format!("{}: {error}", netns.display()));
        let before = self.programmed.take();
        let inside = sandboxes::enter(&NetnsRef::Path(netns.to_owned()))?;
        let before = before.map_or_else(|| inside.udp_redirects(), Ok).map_err(failed)?;
        self.dialled.extend(before.iter().map(|(socket, [vip, _])| (*socket, *vip)));
        // A socket that was connected while the service had no task still has the VIP as its peer.
        let dialled = inside.connected_udp().map_err(failed)?.into_iter().map(|socket| {
            let vip = programs
                .and_then(|it| it.dialled(socket.cookie, socket.peer))
                .or_else(|| self.dialled.get(&socket).copied());
            (socket, vip.unwrap_or(*socket.peer.ip()))
        });
        self.dialled = dialled.collect();
        let wanted = self.dialled.iter().filter_map(|(socket, vip)| {
            let is_for_ipvs = vip == socket.peer.ip() && tasks(*vip).is_none();
            let last = before.get(socket).filter(|_| !is_for_ipvs).map(|[_, task]| *task);
            Some((*socket, [*vip, new_peer(socket, last, tasks(*vip))?]))
        });
        let wanted: UdpRedirects = wanted.collect();
        if !before.is_empty() || !wanted.is_empty() {
            let table =
                self.table.take().map_or_else(|| inside.redirect_table(), Ok).map_err(failed)?;
            table.set(&wanted).map_err(failed)?;
            self.table = Some(table);
        }
        self.table.take_if(|_| wanted.is_empty());
        self.programmed = Some(wanted);
        Ok(())
    }
}

/// Returns the task to which a socket must be redirected. It stays with its `last` one if it can, or if there is no other.
fn new_peer(
    socket: &ConnectedUdp,
    last: Option<Ipv4Addr>,
    tasks: Option<&BTreeMap<Ipv4Addr, u16>>,
) -> Option<Ipv4Addr> {
    let peer = last.unwrap_or(*socket.peer.ip());
    let Some(tasks) = tasks.filter(|it| !it.is_empty() && !it.contains_key(&peer)) else {
        return last;
    };
    tasks
        .keys()
        .nth(usize::from(socket.port) % tasks.len())
        .copied()
        .filter(|it| it != socket.peer.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_moves_only_when_its_task_has_ended() {
        let socket = ConnectedUdp { cookie: 1, port: 4000, peer: "10.0.1.3:8125".parse().unwrap() };
        let ip = |last: u8| Ipv4Addr::new(10, 0, 1, last);
        let next = |last: Option<u8>, tasks: &[u8]| {
            new_peer(&socket, last.map(ip), Some(&tasks.iter().map(|it| (ip(*it), 1)).collect()))
        };
        assert_eq!(next(None, &[2, 3]), None);
        assert_eq!(next(None, &[4]), Some(ip(4)));
        assert_eq!(next(Some(4), &[2, 4]), Some(ip(4)));
        assert_eq!(next(Some(4), &[]), Some(ip(4)));
        assert_eq!(next(Some(4), &[3]), None);
    }
}
