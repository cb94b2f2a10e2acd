//! Connected datagram sockets of containers. When such a socket sends, no program is called that could choose another task,
//! so it would keep sending to a task that has ended. A table inside its container leads it to a living one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use portolan_ebpf::{DockerOverlay, DockerVips, VipTasks};
use portolan_overlay::{ConnectedUdp, NetnsRef, UdpRedirects};
use sandboxes::NetnsError;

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
}

impl Redirects {
    /// Leads sockets to other tasks if theirs take no flows any more. Call this after the programs have got the new tasks.
    /// Returns the last failure, which the next call tries again.
    pub(super) fn update(
        &mut self,
        programs: &DockerVips,
        containers: &BTreeMap<PathBuf, BTreeSet<DockerOverlay>>,
        vips: VipTasks,
    ) -> Option<String> {
        let has_changed = std::mem::replace(&mut self.vips, vips) != self.vips;
        self.containers.retain(|netns, _| containers.contains_key(netns));
        let mut failure = None;
        for (netns, overlays) in containers {
            let sockets = self.containers.entry(netns.clone()).or_default();
            // A redirect must end with its socket, because another one may get the port.
            if !has_changed && sockets.programmed.as_ref().is_some_and(UdpRedirects::is_empty) {
                continue;
            }
            let tasks = |vip| overlays.iter().find_map(|overlay| self.vips.get(&(*overlay, vip)));
            if let Err(NetnsError::Failed(reason)) = sockets.update(netns, programs, tasks) {
                failure = Some(reason);
            }
        }
        failure
    }
}

impl Sockets {
    fn update<'a>(
        &mut self,
        netns: &Path,
        programs: &DockerVips,
        tasks: impl Fn(Ipv4Addr) -> Option<&'a BTreeMap<Ipv4Addr, u16>>,
    ) -> Result<(), NetnsError> {
        let failed = |error| NetnsError::Failed(format!("{}: {error}", netns.display()));
        let before = self.programmed.take();
        let inside = sandboxes::enter(&NetnsRef::Path(netns.to_owned()))?;
        // A socket that was connected while the service had no task still has the VIP as its peer.
        let dialled = inside.connected_udp().map_err(failed)?.into_iter().map(|socket| {
            let vip = programs
                .dialled(socket.cookie, socket.peer)
                .or_else(|| self.dialled.get(&socket).copied());
            (socket, vip.unwrap_or(*socket.peer.ip()))
        });
        self.dialled = dialled.collect();
        let wanted = self.dialled.iter().filter_map(|(socket, vip)| {
            let last = before.as_ref().and_then(|it| it.get(socket).copied());
            Some((*socket, new_peer(socket, last, tasks(*vip))?))
        });
        let wanted: UdpRedirects = wanted.collect();
        if before.as_ref() != Some(&wanted) {
            inside.set_udp_redirects(&wanted).map_err(failed)?;
        }
        self.programmed = Some(wanted);
        Ok(())
    }
}

/// Returns the task to which a socket must be led. It stays with its `last` one if it can, or if there is no other.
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
