//! The ports that the relay shares with the node's engine, or leaves to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use portolan_model::{Protocol, with_causes};
use portolan_plane::{EnginePorts, Frontend, FrontendAddress, OpError};

use super::Relay;
use crate::{
    Detours, detour,
    listener::{self, Listener},
    served::Served,
};

impl Relay {
    /// Returns the sockets that expect the packets for the ports that the relay does not bind. Their datagrams have the mark
    /// [`DETOUR_MARK`], and need the published port as their source.
    ///
    /// [`DETOUR_MARK`]: crate::DETOUR_MARK
    pub fn detours(&self) -> Detours {
        let all = self.detoured().filter(|(frontend, _)| frontend.address == FrontendAddress::Node);
        all.map(|(frontend, sockets)| ((frontend.protocol, frontend.port), sockets.clone()))
            .collect()
    }

    /// Returns the same for the TCP ports that are published at a single address.
    pub fn detours_by_address(&self) -> BTreeMap<SocketAddr, SocketAddr> {
        let all = self.detoured().filter_map(|(frontend, sockets)| {
            let FrontendAddress::Ip(ip) = frontend.address else { return None };
            let socket = sockets.iter().find(|socket| socket.is_ipv4() == ip.is_ipv4())?;
            Some((SocketAddr::new(ip, frontend.port), *socket))
        });
        all.collect()
    }

    /// Sets the ports that Docker holds for Swarm's own mesh. The relay serves no other port that a process holds.
    pub fn set_dockers_ports(&mut self, ports: BTreeSet<(Protocol, u16)>) {
        self.dockers = ports;
    }

    /// Gives up the ports that the engine publishes for its containers, and refuses them from now on.
    pub fn set_engine_ports(&mut self, ports: EnginePorts) {
        let specs = self.specs.values().filter(|spec| !spec.policy.is_swarms);
        let lost = specs.map(|spec| &spec.frontend).filter(|it| ports.owner(it).is_some());
        for frontend in lost.cloned().collect::<Vec<_>>() {
            self.remove(&frontend);
        }
        self.engine_ports = ports;
    }

    /// Closes the listeners at the ports that have to be free. TCP ports stay bound unless `has_filter` says that a packet
    /// filter leads their clients to the detours. Open connections stay.
    pub fn free_ports(&mut self, has_filter: bool) {
        for (frontend, spec) in self.specs.iter().filter(|(_, spec)| spec.policy.frees_port) {
            let has_detour = has_filter && self.transparent.contains_key(frontend);
            if (has_detour || spec.frontend.protocol == Protocol::Udp)
                && let Some(closing) = self.bound.remove(frontend)
            {
                closing.cancel();
                self.listeners.entry(frontend.clone()).or_default().retain(|listener| {
                    matches!(listener, Listener::Tcp(it) if detour::is_transparent(it.get_ref()))
                });
            }
        }
    }

    /// Opens the detour of a port that has to be free, or binds that port again afterwards. The detour then stays open for the
    /// handshakes that have begun there.
    pub(super) fn follow_port(&mut self, served: &Arc<Served>) -> Result<(), OpError> {
        let (frontend, spec) = (&served.frontend, Arc::clone(&served.route().spec));
        if spec.policy.is_swarms || !frontend.is_published() {
            return Ok(());
        }

        if !spec.policy.frees_port && !self.bound.contains_key(frontend) {
            let bound = listener::open(frontend).and_then(|it| self.listen_on_all(served, it));
            return bound.inspect_err(|_| self.remove(frontend));
        }
        if spec.policy.frees_port
            && frontend.protocol == Protocol::Tcp
            && !self.transparent.contains_key(frontend)
            && let Err(error) = detour::open(frontend).and_then(|it| self.listen_on_all(served, it))
        {
            let error = with_causes(&error);
            tracing::warn!(%frontend, error, "the port stays bound while its clients are held");
        }
        Ok(())
    }

    fn detoured(&self) -> impl Iterator<Item = (&Frontend, &Vec<SocketAddr>)> {
        self.transparent.iter().filter(|(frontend, _)| {
            self.specs.get(*frontend).is_some_and(|it| it.policy.is_swarms || it.policy.frees_port)
        })
    }
}
