//! Finds out how well each node would serve the clients of a floating address.

use std::{collections::BTreeSet, net::IpAddr};

use crate::{
    AddressOptions, AddressView, Fitness, NodeId, PublishMode, PublishedPort, ServiceView, Snapshot,
};

/// The services with ports in host mode. These ports answer only on the nodes of their tasks.
#[derive(Debug)]
pub struct HostServices<'a>(Vec<HostService<'a>>);

/// A service with ports in host mode.
#[derive(Debug)]
pub struct HostService<'a> {
    /// The service's name.
    pub name: &'a str,
    /// The nodes with a healthy task.
    pub nodes: BTreeSet<NodeId>,
    ports: Vec<&'a PublishedPort>,
}

/// The things that clients of an address would miss at a node, the worst first. The node with the least value holds it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shortfall {
    /// True if the node has no default route, and so answers only clients nearby.
    pub lacks_route: bool,
    /// The number of services in host mode without a task on the node, among those that name the address.
    pub own: usize,
    /// The same among the other services that answer at the address.
    pub others: usize,
}

impl<'a> HostServices<'a> {
    /// Lists the services of a snapshot.
    pub fn of(snapshot: &'a Snapshot) -> Self {
        let of_service = |view: &'a ServiceView| {
            let ours = view.ports.iter().filter(|port| port.mode == PublishMode::Host);
            let ports: Vec<_> = ours.chain(&view.service.docker_ports).collect();
            // A drain counts by itself, so take the state in the task's record.
            let tasks = snapshot.tasks_of(&view.service.id);
            let healthy = tasks.filter(|it| it.is_healthy_itself());
            (!ports.is_empty()).then(|| HostService {
                name: &view.service.name,
                nodes: healthy.map(|it| it.node).collect(),
                ports,
            })
        };
        Self(snapshot.services.values().filter_map(of_service).collect())
    }

    /// Returns the services that have no task on a node, each with its ports at an address.
    pub fn missing(
        &self,
        (ip, options): (IpAddr, &AddressOptions),
        node: NodeId,
    ) -> impl Iterator<Item = (&HostService<'a>, Vec<&'a PublishedPort>)> {
        let is_there = move |port: &&PublishedPort| {
            port.address.map_or(!options.exclusive, |named| named == ip)
        };
        let elsewhere = self.0.iter().filter(move |service| !service.nodes.contains(&node));
        elsewhere.filter_map(move |service| {
            let ports: Vec<_> = service.ports.iter().copied().filter(is_there).collect();
            (!ports.is_empty()).then_some((service, ports))
        })
    }

    /// Returns the services that answer at an address while a node holds it, but not at the best node that could take it over.
    pub fn left_behind(
        &self,
        (ip, options, view): (IpAddr, &AddressOptions, &AddressView),
        holder: NodeId,
        is_present: impl Fn(&NodeId) -> bool,
    ) -> Vec<&'a str> {
        let others = view.parts.iter().filter(|(node, _)| **node != holder && is_present(node));
        let fitter = others.filter(|(_, part)| part.fitness() < Fitness::Draining);
        let successor = fitter.min_by_key(|(node, part)| {
            (part.fitness(), self.shortfall((ip, options, view), **node))
        });
        let missing =
            successor.into_iter().flat_map(|(node, _)| self.missing((ip, options), *node));
        missing.filter(|(it, _)| it.nodes.contains(&holder)).map(|(it, _)| it.name).collect()
    }

    /// Returns what the clients of an address would miss at a node.
    pub fn shortfall(
        &self,
        (ip, options, view): (IpAddr, &AddressOptions, &AddressView),
        node: NodeId,
    ) -> Shortfall {
        let candidate = view.parts.get(&node).and_then(|part| part.candidate);
        let lacks_route = candidate.is_some_and(|it| it.lacks_route);
        let mut shortfall = Shortfall { lacks_route, ..Shortfall::default() };
        for (service, ports) in self.missing((ip, options), node) {
            let is_own = view.services.iter().any(|name| name == service.name)
                || ports.iter().any(|port| port.address.is_some());
            *(if is_own { &mut shortfall.own } else { &mut shortfall.others }) += 1;
        }
        shortfall
    }
}
