//! Finds the services with `local_first` that draw a floating address to their tasks, so that their clients need no second node.

use std::{collections::BTreeSet, net::IpAddr};

use crate::{AddressView, NodeId, PublishMode, PublishedPort, ServiceView, Snapshot, TaskView};

/// The services that can draw an address.
#[derive(Debug)]
pub struct Attraction<'a> {
    services: Vec<DrawingService<'a>>,
}

/// A service with `local_first`.
#[derive(Debug)]
pub struct DrawingService<'a> {
    /// The service.
    pub view: &'a ServiceView,
    /// The nodes with a task in rotation.
    pub nodes: BTreeSet<NodeId>,
}

impl<'a> Attraction<'a> {
    /// Lists the services of a snapshot.
    pub fn of(snapshot: &'a Snapshot) -> Self {
        let views = snapshot.services.values().filter(|view| view.service.local_first);

        let services = views.map(|view| {
            let tasks = snapshot.tasks_of(&view.service.id).filter(|task| task.is_in_rotation());
            DrawingService { view, nodes: tasks.map(|task: &TaskView| task.node).collect() }
        });
        Self { services: services.collect() }
    }

    /// Returns the services that declare or name an address, and have an ingress port there.
    pub fn at(&self, ip: IpAddr, address: &AddressView) -> Vec<&DrawingService<'a>> {
        let is_exclusive = address.options.as_ref().is_some_and(|options| options.exclusive);
        let draws = |service: &&DrawingService<'a>| {
            let declares = address.services.contains(&service.view.service.name);
            let is_there = |port: &PublishedPort| {
                port.mode != PublishMode::Host
                    && port.address.map_or(declares && !is_exclusive, |named| named == ip)
            };
            service.view.ports.iter().any(is_there)
        };
        self.services.iter().filter(draws).collect()
    }
}
