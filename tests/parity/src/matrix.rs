//! Who reaches what: every source calls every listening port at every address of every container, on TCP and UDP.
//!
//! A question names a source, a container and one of its addresses. Its answer lists the ports that were reached.

mod calls;
mod order;
mod routes;
mod targets;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use crate::{
    answers::{Answers, Difference, Selection},
    carrier::Carrier,
    container::Container,
    netns::{Netns, in_parallel},
    workload::{Kind, PUBLIC_PORT, Workload},
    world::World,
};
use calls::{Call, Outcome, Routing};
use order::Reach;
use targets::{Scope, Target};

pub(crate) use order::{check_controls, merge};
pub(crate) use routes::OwnRoutes;
pub(crate) use targets::{BALANCER, needs_ipvs};

/// The service with an allow list.
const RESTRICTED: &str = "shop-db";
/// The machine outside the Swarm, which is the only one on that list.
const CLIENT: &str = "client";
/// A later round catches the paths whose first packet was lost, for example to ARP.
const ROUNDS: usize = 2;

/// Returns two stacks that share no network, and containers outside both. Each is a source and a target.
pub(crate) fn workloads() -> Vec<Workload> {
    let probe = Workload::probe;
    vec![
        probe("shop-web", Kind::Task(1)).on("shop").publish(8001, PUBLIC_PORT),
        probe(RESTRICTED, Kind::Task(1))
            .on("shop")
            .publish(8002, PUBLIC_PORT)
            .label("portolan.allow=10.77.0.101,fd77::101"),
        probe("shop-job", Kind::Task(0)).on("shop"),
        probe("blog-web", Kind::Task(0)).on("blog").publish(8003, PUBLIC_PORT),
        probe("blog-admin", Kind::Task(1))
            .on("blog")
            .publish(8004, PUBLIC_PORT)
            .options("--cap-add NET_ADMIN"),
        probe("api", Kind::Task(1)).publish(8005, PUBLIC_PORT).label("portolan.from=blog-web"),
        probe("cron", Kind::Task(1)),
        probe("plain-web", Kind::Container(1)).publish(8006, PUBLIC_PORT),
        probe("plain-job", Kind::Container(0)),
    ]
}

/// Makes the calls of the selected questions, to and from these workloads.
pub(crate) fn observe(
    world: &World,
    workloads: &[Workload],
    is_selected: Selection,
) -> Result<Answers> {
    let mut containers = world.containers()?;
    containers.retain(|container| workloads.iter().any(|load| load.name == container.name));
    ensure!(containers.len() == workloads.len(), "only these containers run: {containers:?}");

    let targets = targets::discover(world, workloads, &containers)?;
    let sources = sources(world, &containers);
    let rows = in_parallel(&sources, |source| call_from(world, source, &targets, is_selected))?;
    Ok(rows.into_iter().flatten().collect())
}

/// Returns the paths that Portolan opens or closes.
pub(crate) fn judge(docker: &Answers, portolan: &Answers) -> Result<Vec<Difference>> {
    check_controls(portolan)?;
    order::differences(docker, portolan, |source, target| {
        // A node's processes reach every port of the node's containers anyway.
        target == RESTRICTED && source != CLIENT && !source.starts_with("process")
    })
}

/// Returns true for a question about a container's address on a stack's network, which every Docker answers alike.
pub(crate) fn is_on_overlay(question: &str) -> bool {
    question.ends_with(" at shop") || question.ends_with(" at blog")
}

/// A namespace from which calls are made.
struct Source {
    name: String,
    netns: Netns,
    /// The node whose local subnets it has routes to.
    node: Option<usize>,
    is_host_process: bool,
}

impl Source {
    /// Returns false for an address that means something else here, as all nodes use the same local subnets.
    fn can_name(&self, target: &Target) -> bool {
        match target.scope {
            Scope::Global => true,
            Scope::OtherContainers => self.name != target.container.name,
            Scope::Node(node) => self.node == Some(node),
            Scope::Loopback(node) => self.is_host_process && self.node == Some(node),
        }
    }
}

fn sources(world: &World, containers: &[Container]) -> Vec<Source> {
    let source = |name, netns, node| Source { name, netns, node, is_host_process: false };
    let mut sources = vec![source(CLIENT.to_owned(), world.client(), None)];
    for container in containers {
        sources.push(source(container.name.clone(), container.netns(), Some(container.node)));
    }

    for (node, neighbour) in world.neighbours.iter().enumerate() {
        let label = world.cluster.node(node).label();
        let process = source(format!("process on {label}"), world.host(node), Some(node));
        sources.push(Source { is_host_process: true, ..process });
        sources.push(source(format!("neighbour of {label}"), Netns(neighbour.path()), Some(node)));
    }
    sources
}

fn call_from(
    world: &World,
    source: &Source,
    targets: &[Target],
    is_selected: Selection,
) -> Result<Answers> {
    let question =
        |target: &Target| order::question(&source.name, &target.container.name, &target.way);
    let targets = targets.iter().filter(|it| source.can_name(it) && is_selected(&question(it)));
    let targets: Vec<&Target> = targets.collect();

    // A task has an IPv6 route only for sockets that bind its address.
    let mut own_ipv6 = source.netns.addresses()?;
    own_ipv6.retain(|address| address.is_ipv6() && !source.is_host_process);

    let sets_routes = world.workloads.iter().any(|it| it.name == source.name && it.sets_routes());
    let routes = sets_routes.then(|| OwnRoutes::add(&source.netns)).transpose()?;
    let mut outcomes = vec![Outcome::Closed; targets.len()];
    for _ in 0..ROUNDS {
        let mut calls = Vec::new();
        let mut indices = Vec::new();
        for (index, (target, outcome)) in targets.iter().zip(&outcomes).enumerate() {
            if matches!(outcome, Outcome::Answered(_)) {
                continue;
            }
            let address = target.address.ip();
            let bound = own_ipv6.iter().filter(|_| address.is_ipv6()).copied().map(Routing::From);
            let marked = routes.iter().flat_map(|routes| routes.marks(address)).map(Routing::Mark);
            for routing in [Routing::Default].into_iter().chain(bound).chain(marked) {
                calls.push(Call::new(target, routing));
                indices.push(index);
            }
        }

        for (index, outcome) in indices.into_iter().zip(calls::make(&source.netns, &calls)?) {
            if let Some(best) = outcomes.get_mut(index) {
                *best = outcome.max(*best);
            }
        }
    }
    if let Some(routes) = routes {
        routes.remove()?;
    }

    let mut reached: BTreeMap<String, (Reach, BTreeSet<Carrier>)> = BTreeMap::new();
    for (target, outcome) in targets.into_iter().zip(outcomes) {
        let (reach, carriers) = reached.entry(question(target)).or_default();
        match outcome {
            Outcome::Closed => {}
            Outcome::Arrived => reach.add_one_way(target.port),
            Outcome::Answered(peer) => {
                reach.add_answered(target.port);
                carriers.extend(target.carrier(world, peer, source.is_host_process));
            }
        }
    }
    let answers = reached.into_iter();
    Ok(answers.map(|(question, (reach, carriers))| (question, reach.answer(carriers))).collect())
}
