//! Tells the DNS server which tasks and networks the addresses of its clients belong to. It needs
//! this for queries to the node's own address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnetwork::IpNetwork;
use portolan_dns::{DnsServer, NodeClients};
use portolan_model::{NetworkName, TaskId};
use portolan_overlay::NodeNetwork;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::agent::kernel::overlay::OverlayStatus;

/// Follows the node's addresses and tasks until told to end. It cannot wait for the end of the
/// overlay's thread, which ends after the parts.
pub(crate) async fn follow(
    dns: Arc<DnsServer>,
    mut overlay: watch::Receiver<OverlayStatus>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut known = None;
    loop {
        let now = Some(clients(&overlay.borrow_and_update()));
        if now != known {
            dns.set_node_clients(now.clone().unwrap_or_default());
            known = now;
        }
        tokio::select! {
            () = ends.cancelled() => return Ok(()),
            changed = overlay.changed() => {
                changed.map_err(|_| anyhow::anyhow!("the overlay's thread has ended"))?;
            }
        }
    }
}

fn clients(overlay: &OverlayStatus) -> NodeClients {
    let containers = &overlay.containers;
    let mut clients = NodeClients {
        local: containers.iter().copied().map(IpNetwork::V4).collect(),
        incomplete: true,
        ..NodeClients::default()
    };
    let Some(node_network) = &overlay.node_network else {
        return clients;
    };
    clients.own.clone_from(&node_network.own);
    let networks = networks(node_network);
    // By now a new agent has attached the tasks of the previous one again and knows their
    // addresses.
    clients.incomplete = false;
    for (task, addresses) in &node_network.addresses {
        let Some(networks) = networks.get(task) else {
            continue;
        };
        // A container can give itself any address. Only an address on its own bridge is certain to
        // belong to it.
        let local = |ip: &&Ipv4Addr| containers.iter().any(|subnet| subnet.contains(**ip));
        let theirs = addresses.iter().filter(local);
        let theirs = theirs.map(|ip| (IpAddr::V4(*ip), networks.clone()));
        clients.tasks.extend(theirs);
    }
    clients
}

/// Returns the networks of each attached task.
fn networks(node_network: &NodeNetwork) -> BTreeMap<&TaskId, BTreeSet<NetworkName>> {
    let mut networks: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for end in node_network.tasks.values() {
        let of_task = networks.entry(&end.task).or_default();
        of_task.insert(end.network.clone());
    }
    networks
}

#[cfg(test)]
mod tests {
    use portolan_model::{MacAddress, TaskLink};

    use super::*;

    fn end(task: &str, network: &str) -> TaskLink {
        TaskLink {
            task: task.parse().unwrap(),
            network: network.parse().unwrap(),
            link: "ptv0".to_owned(),
            mac: MacAddress([2, 0, 0, 0, 0, 1]),
            gateway_mac: MacAddress([2, 0, 0, 0, 0, 2]),
            bridge: 0,
        }
    }

    fn ip(text: &str) -> Ipv4Addr {
        text.parse().unwrap()
    }

    #[test]
    fn a_task_asks_by_its_address_on_a_bridge_and_not_by_one_it_made_up() {
        let addresses = [ip("172.17.0.2"), ip("10.77.0.99")];
        let node_network = NodeNetwork {
            tasks: [(ip("10.208.1.2"), end("t1", "ingress")), (ip("10.224.1.2"), end("t1", "app"))]
                .into(),
            addresses: [("t1".parse().unwrap(), addresses.into())].into(),
            ..NodeNetwork::default()
        };
        let mut overlay = OverlayStatus {
            containers: ["172.17.0.0/16".parse().unwrap()].into(),
            node_network: Some(node_network),
            ..OverlayStatus::default()
        };
        let known = clients(&overlay);
        let networks: BTreeSet<NetworkName> =
            ["app", "ingress"].map(|name| name.parse().unwrap()).into();
        assert_eq!(known.tasks, [(ip("172.17.0.2").into(), networks)].into());
        assert!(!known.incomplete);

        overlay.node_network = None;
        let early = clients(&overlay);
        assert!(early.incomplete && early.tasks.is_empty() && early.local.len() == 1);
    }
}
