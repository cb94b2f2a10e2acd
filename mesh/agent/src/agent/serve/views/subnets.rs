//! Networks whose addresses are also in use elsewhere.

use std::collections::BTreeMap;

use ipnetwork::Ipv4Network;
use portolan_api::{Code, Problem};
use portolan_model::{NetworkName, NetworkView, claims};

use super::Facts;

/// The maximum number of nodes that a message names.
const NAMED: usize = 3;

impl Facts {
    /// Returns the routes of nodes that lead into a network's subnet. Such addresses are reached
    /// either through the network or through the route, but never through both.
    pub(super) fn clashes(&self, view: &NetworkView) -> Vec<Problem> {
        let network = &view.network;
        let mut routes: BTreeMap<Ipv4Network, Vec<&str>> = BTreeMap::new();
        for range in network.ranges() {
            for (node, used) in claims::users(&self.snapshot, range) {
                routes.entry(used).or_default().push(&node.name);
            }
        }
        let remedy = match network.own_range {
            None => format!("move it with `portolan network move {}`", network.name),
            Some(_) => "remove it from Docker, and create it with another --subnet".to_owned(),
        };
        let word = |(route, nodes): (Ipv4Network, Vec<&str>)| {
            let (subnet, nodes) = (network.subnet, named(&nodes));
            let observed =
                format!("its subnet {subnet} overlaps {route}, to which {nodes} a route");
            Problem::new(Code::SubnetOverlapsRoute, format!("network {}", network.name), observed)
                .remedy(&remedy)
        };
        routes.into_iter().map(word).collect()
    }

    /// Returns a problem if this node is configured with another ingress subnet than the cluster
    /// uses.
    pub(super) fn other_ingress(&self) -> Option<Problem> {
        let given = self.config.ingress_subnet?;
        let ingress = self.snapshot.networks.get(&NetworkName::ingress())?;
        let present = ingress.network.subnet;
        (self.snapshot.synced && present != given).then(|| {
            let observed = format!("ingress_subnet is {given}, but the cluster uses {present}");
            Problem::of_node(Code::IngressSubnetDiffers, observed).remedy(format!(
                "change the key on this node, or the cluster with `portolan network move ingress {given}`"
            ))
        })
    }
}

/// Formats the nodes, such as `node n1 has` or `nodes n1, n2, n3 and 4 more have`.
fn named(nodes: &[&str]) -> String {
    if let [node] = nodes {
        return format!("node {node} has");
    }
    let shown: Vec<&str> = nodes.iter().copied().take(NAMED).collect();
    let more = match nodes.len() - shown.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("nodes {}{more} have", shown.join(", "))
}
