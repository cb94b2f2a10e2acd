//! Cuts off the flows that forbidden clients have to a new container. They began before its rules were written, or with
//! the port's last owner, and the rules let every tracked flow pass.
//!
//! Such a flow gets a mark, which a table drops. If its entry were deleted, the server's next packet could create it
//! again.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use portolan_model::{Protocol, TaskId};
use portolan_netfilter::{Chain, Definition, Table};
use portolan_overlay::{NodeNetwork, mark_flows};
use portolan_plane::AllowLists;

use crate::containers::{ContainerPorts, Published};

/// The table, which exists only while some flow has the mark.
pub(crate) const TABLE: &str = "inet portolan_cutoff";
/// `ptco` in ASCII.
const MARK: u32 = 0x7074_636f;

/// Remembers the ports that are not new. A later change of their lists leaves open flows alone.
pub(crate) struct EarlyFlows {
    /// `None` until the engine has listed its containers, if those of the last agent are unknown.
    known: Option<BTreeMap<TaskId, Published>>,
    /// The named lists at the last call.
    lists: AllowLists,
    table: Table,
    has_marks: bool,
}

impl EarlyFlows {
    /// `known` are the containers of the last agent. Blocks.
    pub(crate) fn new(known: Option<&ContainerPorts>) -> Self {
        let table = Table::new(&[TABLE]);
        let known = known.map(|ports| ports.by_id().clone());
        Self { known, lists: AllowLists::default(), has_marks: table.exists(), table }
    }

    /// Call this once the packet filter has the containers' rules. Frees the flows that are no longer forbidden.
    /// Blocks.
    pub(crate) fn cut_off(&mut self, all: &ContainerPorts, lists: &AllowLists, node: &NodeNetwork) {
        let all = all.by_id();
        if self.known.as_ref() == Some(all) && self.lists == *lists {
            return;
        }
        self.lists = lists.clone();
        let before = self.known.replace(all.clone());
        let before = before.as_ref().unwrap_or(all);
        let restricted = all.iter().filter(|(_, it)| !it.owner.restrictions.allow.is_empty());
        let has_new_ports = restricted.clone().any(|(id, now)| {
            before.get(id).is_none_or(|old| {
                !now.bindings.is_subset(&old.bindings) || !now.direct.is_subset(&old.direct)
            })
        });
        if !has_new_ports && !self.has_marks {
            return;
        }

        let marked = mark_flows(MARK, |protocol, client, dialled, has_mark| {
            let is_client_of = |container| is_client_of(container, protocol, client, dialled, node);
            restricted.clone().any(|(id, container)| {
                is_client_of(container)
                    && !is_exempt(client, dialled, node)
                    && !lists.allows(&container.owner.restrictions, client)
                    && (has_mark || !before.get(id).is_some_and(is_client_of))
            })
        });
        let written = marked.map_err(|error| error.to_string()).and_then(|flows| {
            self.has_marks = flows > 0;
            let tables = Vec::from_iter(self.has_marks.then(definition));
            self.table.replace(tables).map_err(|error| error.to_string())
        });
        if let Err(error) = written {
            tracing::warn!(
                error,
                "forbidden clients that reached a new container before its allow list may stay connected"
            );
        }
    }
}

fn definition() -> Definition {
    let rule = format!("ct mark {MARK:#x} counter drop");
    // This hook comes before the chains in which other programs replace marks.
    let chain = Chain::hooked("prerouting", "type filter hook prerouting priority -190", [rule]);
    Definition::new(TABLE, Vec::new(), vec![chain])
}

/// Returns true for the flows that the rules exempt: those of host processes, of the overlay, and to the DNS server.
fn is_exempt(client: IpAddr, dialled: SocketAddr, node: &NodeNetwork) -> bool {
    let mut ranges = node.networks.values().flat_map(|network| &network.ranges);
    client.is_loopback()
        || node.own.contains(&client)
        || matches!(client, IpAddr::V4(ip) if ranges.any(|range| range.contains(ip)))
        || node.resolver.is_some_and(|ip| dialled == (ip, 53).into())
}

fn is_client_of(
    container: &Published,
    protocol: Protocol,
    client: IpAddr,
    dialled: SocketAddr,
    node: &NodeNetwork,
) -> bool {
    let ip = dialled.ip();
    let port = (protocol, dialled.port());
    let mut bindings = container.bindings.iter().filter(|it| (it.protocol, it.port) == port);
    let is_bound = bindings.any(|binding| match binding.address {
        Some(bound) if !bound.is_unspecified() => bound == ip && !ip.is_loopback(),
        Some(every) => every.is_ipv4() == ip.is_ipv4() && node.own.contains(&ip),
        None => node.own.contains(&ip),
    });
    let mut direct = container.direct.iter().filter(|it| it.is_open && it.address == ip);
    // The containers on its bridge are exempt.
    is_bound
        || direct.any(|it| (it.protocol, it.port) == port)
            && !container.subnets.iter().any(|subnet| subnet.contains(client))
}
