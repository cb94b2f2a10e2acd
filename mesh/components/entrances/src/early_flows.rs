//! Ends the flows that forbidden clients have to a new container. They began before its rules were written, or with the
//! port's last owner, and the rules let every tracked flow pass.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use portolan_model::{Protocol, TaskId};
use portolan_overlay::forget_flows;
use portolan_plane::AllowLists;

use crate::containers::{ContainerPorts, Published};

/// Remembers the containers that are not new. A later change of their lists leaves open flows alone.
pub(crate) struct EarlyFlows(BTreeSet<TaskId>);

impl EarlyFlows {
    /// `known` are the containers of the last agent.
    pub(crate) fn new(known: &ContainerPorts) -> Self {
        Self(known.by_id().keys().cloned().collect())
    }

    /// Call this once the packet filter has the containers' rules. `own` are the node's addresses. Blocks.
    pub(crate) fn end(&mut self, all: &ContainerPorts, lists: &AllowLists, own: &BTreeSet<IpAddr>) {
        let new = all.by_id().iter().filter(|(id, _)| !self.0.contains(*id)).map(|(_, it)| it);
        let restricted: Vec<_> = new.filter(|it| !it.owner.restrictions.allow.is_empty()).collect();
        *self = Self::new(all);
        if restricted.is_empty() {
            return;
        }

        let is_forbidden = |protocol, client: IpAddr, dialled| {
            // Host processes bypass allow lists.
            !client.is_loopback()
                && !own.contains(&client)
                && restricted.iter().any(|container| {
                    is_client_of(container, protocol, client, dialled, own)
                        && !lists.allows(&container.owner.restrictions, client)
                })
        };
        if let Err(error) = forget_flows(is_forbidden) {
            tracing::warn!(%error, "forbidden clients that reached a new container before its allow list stay connected");
        }
    }
}

fn is_client_of(
    container: &Published,
    protocol: Protocol,
    client: IpAddr,
    dialled: SocketAddr,
    own: &BTreeSet<IpAddr>,
) -> bool {
    let (ip, port) = (dialled.ip(), (protocol, dialled.port()));
    let mut bindings = container.bindings.iter().filter(|it| (it.protocol, it.port) == port);
    let is_bound = bindings.any(|binding| match binding.address {
        Some(bound) if !bound.is_unspecified() => bound == ip && !ip.is_loopback(),
        Some(every) => every.is_ipv4() == ip.is_ipv4() && own.contains(&ip),
        None => own.contains(&ip),
    });
    let mut direct = container.direct.iter().filter(|it| it.is_open && it.address == ip);
    // The containers on its bridge are no clients.
    is_bound
        || direct.any(|it| (it.protocol, it.port) == port)
            && !container.subnets.iter().any(|subnet| subnet.contains(client))
}
