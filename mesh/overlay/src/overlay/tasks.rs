//! The methods of [`Overlay`] that connect tasks to their networks.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
};

use portolan_model::{INGRESS_VNI, TaskId};

use crate::{
    AttachEndpoint, Attachment, Failure, Overlay, OverlayError, Plug, Subject,
    alias::Alias,
    error::Doing,
    names::{self, Role},
    netlink::Link,
    networks::{desired::Desired, links},
    tasks::{attach, configure, delivery::Outcome, plug},
};

impl Overlay {
    /// Connects a network namespace to the given networks and disconnects it from all others. A repeated call repairs
    /// what differs.
    ///
    /// On the ingress network, a task's answers to clients outside leave through the overlay, whatever other links the
    /// task has. If the task gets another link later, call this again.
    ///
    /// # Errors
    /// After an error, no veth pair remains that this call created.
    pub fn attach(&mut self, request: &Attachment) -> Result<(), OverlayError> {
        let failures = self.prepare(&request.endpoints)?;
        let mtus = self.mtus();
        let Self { netlink, filter, known, deliveries, .. } = self;
        let mut kept = deliveries.take(&request.id);
        let attached = attach::attach(netlink, filter, mtus, request, known, &mut kept);
        deliveries.put(request, kept, attached.is_ok());
        // If the bridge could not be created, that error says more than the missing bridge.
        let attached =
            attached.map_err(|error| failures.into_iter().next().map_or(error, |f| f.error))?;

        match attached.delivery {
            Outcome::Refused(reason) => deliveries.refused.insert(request.id.clone(), reason),
            Outcome::Engine | Outcome::Overlay => deliveries.refused.remove(&request.id),
        };
        self.attached.insert(request.id.clone(), request.endpoints.len());
        self.addresses.insert(request.id.clone(), attached.addresses);
        Ok(())
    }

    /// Creates a veth pair for a namespace that another program creates. Returns the name of the link that the other
    /// program must move into the namespace. The other program also sets the addresses and routes there. The task
    /// counts as attached from now on. A repeated call changes nothing until the link is moved. After that it creates
    /// another pair.
    ///
    /// # Errors
    /// After an error, no veth pair remains that this call created.
    pub fn plug(&mut self, plug: &Plug) -> Result<String, OverlayError> {
        let failures = self.prepare(std::slice::from_ref(&plug.endpoint))?;
        let movable = plug::plug(&mut self.netlink, &mut self.filter, self.mtu, plug)
            .map_err(|error| failures.into_iter().next().map_or(error, |f| f.error))?;
        self.attached.insert(plug.id.clone(), 1);
        Ok(movable)
    }

    /// Disconnects a task's namespace from all its networks. Does nothing if the task is not attached.
    ///
    /// # Errors
    /// Returns the first link that could not be removed. The others are removed.
    pub fn detach(&mut self, id: &TaskId) -> Result<(), OverlayError> {
        self.filter.in_tasks.remove(id);
        self.deliveries.forget(id);
        attach::detach(&mut self.netlink, id)?;
        self.attached.remove(id);
        self.addresses.remove(id);
        Ok(())
    }

    /// Returns the tasks that had lost a link at the last call of [`Self::node_network`], most likely together with
    /// their namespace. A task is returned until it is detached or attached again.
    pub fn vanished(&self) -> BTreeSet<TaskId> {
        let lost = self
            .attached
            .iter()
            .filter(|(id, expected)| self.present.get(*id).is_none_or(|links| links < *expected));
        lost.map(|(id, _)| id.clone()).collect()
    }

    /// Reads the addresses of the next task in turn, because the kernel does not report changes in other namespaces.
    pub(crate) fn read_next(&mut self, links: &[Link]) {
        let after = self.last_read.as_ref().map_or(Unbounded, Excluded);
        let mut later = self.addresses.range::<TaskId, _>((after, Unbounded));
        let next = later.next().or_else(|| self.addresses.iter().next());
        self.last_read = next.map(|(task, _)| task.clone());
        let Some(task) = &self.last_read else { return };
        let mut aliases = links.iter().filter_map(Alias::of);
        let alias = aliases.find(|alias| alias.task == *task);
        // A namespace that cannot be entered now is disappearing, or is read next time.
        if let Some(addresses) = alias.and_then(|alias| configure::addresses_of(&alias)) {
            self.addresses.insert(task.clone(), addresses);
        }
    }

    /// Updates the routes of the tasks on the ingress network after nodes came or left.
    pub(crate) fn update_task_routes(&mut self) -> Vec<Failure> {
        const TASKS: &str = "routes of tasks";
        let Some(ingress) = self.known.get(&INGRESS_VNI) else {
            return Vec::new();
        };
        let ranges = ingress.used_ranges();
        self.deliveries.set_ranges(&ranges);
        if self.task_routes == ranges {
            return Vec::new();
        }
        let links = match self.netlink.links().doing("list", || "links".into()) {
            Ok(links) => links,
            Err(error) => return vec![Subject::Part(TASKS).failed(error)],
        };
        let tasks = links.iter().filter_map(Alias::of);
        let tasks =
            tasks.filter(|alias| alias.network == ingress.name && alias.hidden_end().is_none());
        let errors = tasks.filter_map(|alias| configure::update_routes(&alias, ingress).err());
        let failures: Vec<_> = errors.map(|error| Subject::Part(TASKS).failed(error)).collect();
        // After a failure, some tasks have the new routes and some the old ones.
        self.task_routes = if failures.is_empty() { ranges } else { BTreeSet::new() };
        failures
    }

    /// Sets up the networks of a task that is attached before the next pass.
    fn prepare(&mut self, endpoints: &[AttachEndpoint]) -> Result<Vec<Failure>, OverlayError> {
        let (links, addresses) = self.dump()?;
        let underlay = self.observe(&links, &addresses);
        // Keep the networks that are known from a snapshot: the task's description contains less.
        for (vni, network) in Desired::minimal(endpoints.iter()).networks {
            self.known.entry(vni).or_insert(network);
        }
        links::set_groups(&mut self.netlink, &links)?;
        // The next pass completes the rules.
        let bridges = links.iter().filter_map(|link| match names::role(&link.name)? {
            Role::Bridge(vni) => Some(vni),
            Role::Vxlan => None,
        });
        let vnis = bridges.chain(endpoints.iter().map(|endpoint| endpoint.vni)).collect();
        let rules = self.filter_rules(vnis).sparing(&underlay.addresses);
        self.filter.add_networks(rules)?;
        let new = endpoints.iter().filter(|endpoint| {
            let bridge = names::bridge(endpoint.vni);
            links.iter().all(|link| link.name != bridge)
        });
        let desired = Desired::minimal(new);
        Ok(self.upsert(&links, &desired))
    }
}
