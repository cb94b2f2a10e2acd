//! Networks whose addresses are also in use elsewhere.

use std::{collections::BTreeMap, net::IpAddr};

use ipnetwork::Ipv4Network;
use portolan_api::{Code, Problem, Subject};
use portolan_model::{NetworkName, NetworkView, Standing, TaskState, TaskView, claims};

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
            for (node, used) in claims::users(&self.cx.snapshot, range) {
                routes.entry(used).or_default().push(&node.name);
            }
        }
        let remedy = match network.own_range {
            None => format!("move it with `portolan network move {}`", network.name),
            Some(_) => "remove it from Docker and recreate it with a different --subnet".to_owned(),
        };
        let word = |(route, nodes): (Ipv4Network, Vec<&str>)| {
            let (subnet, nodes) = (network.subnet, named(&nodes));
            let observed =
                format!("its subnet {subnet} overlaps {route}, to which {nodes} a route");
            Problem::new(Code::SubnetOverlapsRoute, Subject::network(&network.name), observed)
                .remedy(&remedy)
        };
        routes.into_iter().map(word).collect()
    }

    /// Returns the addresses that Docker has given to tasks on two nodes. Containers of one node may share a namespace, and
    /// Docker rightly reuses the address of a task that has ended.
    pub(super) fn shared_addresses(&self) -> Vec<Problem> {
        let snapshot = &self.cx.snapshot;
        let is_dockers = |name: &NetworkName| {
            snapshot.networks.get(name).is_some_and(|view| view.network.own_range.is_some())
        };
        let living = snapshot.tasks.values().filter(|view| {
            (view.task.state, view.standing) == (TaskState::Healthy, Standing::Normal)
                && snapshot.nodes.contains_key(&view.node)
        });
        let mut first = BTreeMap::<(&NetworkName, IpAddr), &TaskView>::new();
        let name = |it: &TaskView| {
            format!("{} on {}", snapshot.task_name(&it.task), snapshot.node_name(&it.node))
        };
        let mut problems = Vec::new();
        for view in living {
            for end in view.task.endpoints.iter().filter(|end| is_dockers(&end.network)) {
                let other = *first.entry((&end.network, end.ip)).or_insert(view);
                if other.node != view.node {
                    let text = format!("address {} of network {}", end.ip, end.network);
                    let subject = Subject::cluster(text).named(end.ip);
                    let observed = format!("both {} and {} have it", name(other), name(view));
                    problems.push(Problem::new(Code::AddressShared, subject, observed));
                }
            }
        }
        problems
    }

    /// Returns a problem if this node is configured with another ingress subnet than the cluster
    /// uses.
    pub(super) fn other_ingress(&self) -> Option<Problem> {
        let given = self.cx.config.ingress_subnet?;
        let ingress = self.cx.snapshot.networks.get(&NetworkName::ingress())?;
        let present = ingress.network.subnet;
        (self.cx.snapshot.synced && present != given).then(|| {
            let observed = format!("ingress_subnet is {given}, but the cluster uses {present}");
            Problem::of_node(Code::IngressSubnetDiffers, observed).remedy(format!(
                "change the setting on this node, or change the cluster's subnet with `portolan network move ingress {given}`"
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

#[cfg(test)]
mod tests {
    use portolan_fixtures::{node, task};

    use portolan_model::{Catalog, Network, NodeId, NodeState, Record};

    use super::{super::testing::facts, *};

    #[test]
    fn two_living_tasks_with_one_address_of_docker_are_a_problem() {
        let network = Network {
            name: "back".parse().unwrap(),
            vni: 7,
            subnet: "10.10.3.0/24".parse().unwrap(),
            internal: false,
            encrypted: false,
            spec_version: 1,
            created_ms: 1,
            removed: false,
            stack: None,
            own_range: "10.209.0.0/24".parse().ok(),
        };
        for (second, expected) in [(TaskState::Healthy, 1), (TaskState::Draining, 0)] {
            let mut catalog = Catalog::new(NodeId::of_name("n1"));
            for (name, id, state) in [("n1", "t1", TaskState::Healthy), ("n2", "t2", second)] {
                let mut task = task(id, None, 0, "10.10.3.4", state);
                task.endpoints[0].network = network.name.clone();
                let records = [
                    node(name, NodeState::Up),
                    Record::Network(network.clone()),
                    Record::Task(task),
                ];
                catalog.set_owner(NodeId::of_name(name), true, records);
            }
            let problems = facts().with_catalog(&mut catalog).problems();
            assert_eq!(problems.iter().filter(|it| it.code == "address_shared").count(), expected);
        }
    }
}
