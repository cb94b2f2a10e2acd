//! The ways on which clients try to reach tasks.

use std::fmt;

use super::{
    setting::{Name, Setting},
    state::{Absence, Group, NODES, State, TaskId},
};

/// A client with its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub client: Client,
    pub target: Target,
    pub ip: Ip,
    pub protocol: Protocol,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    Outside(Group),
    /// A container on the bridge of this node.
    Container(usize),
    /// A process on this node.
    Host(usize),
    Task(TaskId),
    /// The attached namespace, on this node.
    Attached(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// The published port of a service.
    Port(Name, Entry),
    /// The port of `docker run -p` on this node.
    DockerPort(usize),
    /// The virtual address of a service.
    Vip(Name),
    /// The own address of a task.
    Task(TaskId),
}

/// The address at which a client calls a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Node(usize),
    Floating,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ip {
    V4,
    V6,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl Route {
    /// Returns the service that the client calls.
    pub(crate) const fn service(self) -> Option<Name> {
        match self.target {
            Target::Port(name, _) | Target::Vip(name) | Target::Task(TaskId(name, _)) => Some(name),
            Target::DockerPort(_) => None,
        }
    }

    pub(crate) const fn group(self) -> Option<Group> {
        match self.client {
            Client::Outside(group) => Some(group),
            _ => None,
        }
    }

    /// Returns the first node that the client's packets reach. It is unknown at the floating address.
    pub(crate) const fn entry(self) -> Option<usize> {
        match (self.client, self.target) {
            (Client::Task(id), _) => Some(id.node()),
            (Client::Attached(node), _)
            | (_, Target::Port(_, Entry::Node(node)) | Target::DockerPort(node)) => Some(node),
            _ => None,
        }
    }

    /// Returns true if the client may enter at a node.
    pub(crate) fn may_enter(self, node: usize) -> bool {
        self.entry().is_none_or(|entry| entry == node)
    }

    /// Returns true for a call between services.
    pub(crate) const fn is_call(self) -> bool {
        matches!(self.target, Target::Vip(_) | Target::Task(_))
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.client {
            Client::Outside(group) => write!(f, "{group:?}"),
            Client::Container(node) => write!(f, "a container on n{}", node + 1),
            Client::Host(node) => write!(f, "a process on n{}", node + 1),
            Client::Task(id) => write!(f, "{id}"),
            Client::Attached(node) => write!(f, "the attachment on n{}", node + 1),
        }?;
        match self.target {
            Target::Port(name, Entry::Node(node)) => write!(f, " to {name} at n{}", node + 1),
            Target::Port(name, Entry::Floating) => write!(f, " to {name} at the floating address"),
            Target::DockerPort(node) => write!(f, " to Docker's port at n{}", node + 1),
            Target::Vip(name) => write!(f, " to the virtual address of {name}"),
            Target::Task(id) => write!(f, " to {id}"),
        }?;
        write!(f, " ({:?}, {:?})", self.protocol, self.ip)
    }
}

impl State {
    /// Returns all routes that the test tries in this state.
    pub(crate) fn routes(&self) -> Vec<Route> {
        let mut routes = Vec::new();
        let mut add = |client, target, ips: &[Ip]| {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                routes.extend(ips.iter().map(|ip| Route { client, target, ip: *ip, protocol }));
            }
        };
        let outside = [Group::Friends, Group::Strangers, Group::Regular].map(Client::Outside);
        for node in 0..NODES {
            let has_docker = self.setup.docker.contains(&node)
                && self.absence(node) != Some(Absence::DockerStopped);
            for name in Name::ALL {
                let target = Target::Port(name, Entry::Node(node));
                if self.services.get(&name).is_none_or(|service| service.has(Setting::Unpublished))
                {
                    add(Client::Outside(Group::Friends), target, &[Ip::V4]);
                    continue;
                }
                for client in outside.into_iter().chain([Client::Host(node)]) {
                    add(client, target, &[Ip::V4, Ip::V6]);
                }
                if has_docker {
                    add(Client::Container(node), target, &[Ip::V4]);
                }
                if node == 0 && self.setup.vpn {
                    add(Client::Outside(Group::Vpn), target, &[Ip::V4]);
                }
            }
            for client in outside.into_iter().filter(|_| has_docker) {
                add(client, Target::DockerPort(node), &[Ip::V4, Ip::V6]);
            }
        }
        for name in self.services.keys().filter(|_| self.floating().is_some()) {
            for client in outside {
                add(client, Target::Port(*name, Entry::Floating), &[Ip::V4]);
            }
        }
        let tasks = self.running().filter(|(id, _)| self.is_addressed(*id)).map(|(id, _)| id);
        let tasks: Vec<TaskId> = tasks.collect();
        for client in
            tasks.iter().copied().map(Client::Task).chain(self.attached.map(Client::Attached))
        {
            let is_other = |name: Name| !matches!(client, Client::Task(own) if self.is_side_of(own.service(), name));
            for (name, service) in &self.services {
                if is_other(*name) && !service.has(Setting::Dnsrr) {
                    add(client, Target::Vip(*name), &[Ip::V4]);
                }
            }
            for id in tasks.iter().filter(|id| is_other(id.service())) {
                add(client, Target::Task(*id), &[Ip::V4]);
            }
        }
        routes
    }

    /// Returns true if a route has no frontend of Portolan, so that no option for flows applies to it (docs/limits.md#ports-that-docker-serves).
    pub(crate) fn is_dockers(&self, route: Route) -> bool {
        match route.target {
            Target::Port(name, _) => {
                self.is_swarm() && (self.has(name, Setting::HostMode) || self.setup.has_modules)
            }
            Target::Vip(_) => self.is_swarm(),
            Target::DockerPort(_) | Target::Task(_) => true,
        }
    }

    /// Returns true if a running task has a lasting address on the network `app`. Docker keeps replacing an unhealthy one.
    pub(crate) fn is_addressed(&self, id: TaskId) -> bool {
        let task = self.tasks[&id];
        !(task.is_external || task.is_sick && self.has(id.service(), Setting::DockerHealth))
    }
}
