//! The Docker engine and its services.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr},
};

use forwarding::VipsStatus;
use portolan_api::{Code, DockerRow, Problem, ServiceRow, Subject};
use portolan_config::{Config, DockerChoice};
use portolan_docker::EngineLink;
use portolan_gossip::MemberState;
use portolan_model::{NodeId, Remedy, ServiceId, ServiceView};
use portolan_node::Finding;

use super::Facts;

/// The number of characters of a network's ID that Docker shows.
const SHORT_ID: usize = 12;

/// The images by task.
pub(super) type Images<'a> = HashMap<&'a str, &'a str>;

impl Facts {
    /// Returns the row of the Docker engine, or `None` if the agent does not follow one.
    pub(super) fn docker(&self) -> Option<DockerRow> {
        let (seen, socket) = self.cx.docker.as_ref().zip(self.cx.config.docker.socket())?;
        let engine = seen.known.as_ref().map(|known| &known.observed.engine);
        let (state, reason) = match &seen.link {
            EngineLink::Connecting => ("connecting", ""),
            EngineLink::Up => ("up", ""),
            EngineLink::Troubled(reason) => ("troubled", reason.as_str()),
            EngineLink::Absent(reason) if self.no_engine_is_fine() => ("absent", reason.as_str()),
            EngineLink::Absent(reason) | EngineLink::Down(reason) => ("down", reason.as_str()),
        };
        let version = engine.map(|engine| engine.version.clone());
        let swarm = engine.and_then(|engine| engine.swarm.as_ref());
        let part = match swarm.map(|swarm| swarm.manager) {
            None => "",
            Some(true) => "manager",
            Some(false) => "worker",
        };
        Some(DockerRow {
            socket: socket.to_owned(),
            state: state.to_owned(),
            reason: reason.to_owned(),
            version: version.unwrap_or_default(),
            swarm: part.to_owned(),
        })
    }

    /// Returns a node's role and availability in the Swarm, each empty if it is not known here.
    pub(super) fn swarm_part(&self, id: &NodeId, address: Option<IpAddr>) -> (String, String) {
        let observed = self.cx.known().map(|known| &known.observed);
        let swarm = observed.and_then(|observed| observed.engine.swarm.as_ref());
        let Some((observed, swarm)) = observed.zip(swarm) else {
            return (String::new(), String::new());
        };
        let me = *id == self.cx.snapshot.me;
        let mut nodes = observed.nodes.iter();
        let node = nodes.find(|node| {
            if me { node.id == swarm.node_id } else { address.is_some() && node.address == address }
        });
        if let Some(node) = node {
            return (node.role.clone(), node.availability.clone());
        }
        // A worker knows only itself and the managers.
        let manager = address.is_some_and(|address| swarm.managers.contains(&address));
        let role = match (me, manager) {
            (true, _) if !swarm.manager => "worker",
            (true, _) | (_, true) => "manager",
            (false, false) => "",
        };
        (role.to_owned(), String::new())
    }

    /// Returns the images of tasks by the tasks' identities, as far as this node's engine knows them.
    pub(super) fn images(&self) -> Images<'_> {
        let Some(known) = self.cx.known() else {
            return Images::new();
        };
        let containers = known.observed.containers.iter();
        let containers: HashMap<&str, &str> =
            containers.map(|container| (container.id.as_str(), container.image.as_str())).collect();
        let here =
            known.wanted.tasks.iter().filter_map(|task| {
                Some((task.id.as_str(), *containers.get(task.container.as_str())?))
            });
        let swarm = known.observed.tasks.iter().map(|task| (task.id.as_str(), task.image.as_str()));
        let all = here.chain(swarm).filter(|(_, image)| !image.is_empty());
        // Leave out the digest, which tells the user nothing.
        all.map(|(task, image)| (task, image.split('@').next().unwrap_or(image))).collect()
    }

    /// Returns true if the engine belongs to a Swarm.
    pub(super) fn is_in_swarm(&self) -> bool {
        let known = self.cx.known();
        known.is_some_and(|known| known.observed.engine.swarm.is_some())
    }

    /// Returns true if the configuration does not require an engine and there never was one.
    fn no_engine_is_fine(&self) -> bool {
        self.cx.config.docker == DockerChoice::Auto && self.cx.known().is_none()
    }

    /// Returns the reason why the agent has never read its engine, which may therefore have unknown services.
    pub(crate) fn unread_engine(&self) -> Option<Problem> {
        self.link_problem().filter(|_| self.cx.known().is_none())
    }

    fn link_problem(&self) -> Option<Problem> {
        let link = match self.cx.docker.as_ref().map(|seen| &seen.link) {
            None | Some(EngineLink::Connecting | EngineLink::Up) => None,
            Some(EngineLink::Absent(_)) if self.no_engine_is_fine() => None,
            Some(EngineLink::Absent(reason) | EngineLink::Down(reason)) => {
                Some(Problem::new(Code::DockerUnreachable, "docker", reason))
            }
            Some(EngineLink::Troubled(reason)) => {
                Some(Problem::new(Code::DockerTroubled, "docker", reason))
            }
        };
        link.map(|problem| self.with_quorum_remedy(problem))
    }

    /// Returns the problems of the engine, of ports that the agent takes
    /// from the Swarm, and of services that Docker declares but the cluster does not have. The last
    /// known state is served meanwhile.
    pub(super) fn docker_problems(&self) -> Vec<Problem> {
        let link = self.link_problem();
        let taken = self.is_in_swarm().then(|| ports_of_swarm(&self.cx.config));
        let unserved = self.unserved_services().into_iter().flat_map(|row| {
            let problems = row.problems.into_iter();
            problems.map(move |problem| {
                Problem::new(Code::DockerServiceInvalid, Subject::service(&row.name), problem)
            })
        });
        let taken = taken.into_iter().flatten();
        let all = link.into_iter().chain(taken);
        all.chain(unserved).collect()
    }

    /// Adapts the problem of a manager's engine. It also hangs while the Swarm has no leader, and a restart could then cost the quorum.
    fn with_quorum_remedy(&self, problem: Problem) -> Problem {
        let swarm = self.cx.known().and_then(|known| known.observed.engine.swarm.as_ref());
        let Some(swarm) = swarm.filter(|swarm| swarm.manager && swarm.managers.len() > 1) else {
            return problem;
        };
        if problem.is(Code::DockerUnreachable) {
            return problem;
        }

        let lost = self.cx.view.members.values().filter(|member| {
            swarm.managers.contains(&member.addr.ip()) && member.state == MemberState::Down
        });
        problem.depending_on(lost.map(|member| member.name.clone())).remedy(
            "bring back any manager that is down, because engines stall while the Swarm has no leader; restart this engine only if `docker node ls` on another manager shows that the Swarm would keep its quorum without it",
        )
    }

    /// Returns the services that Docker declares but that have problems and are not declared in the
    /// cluster.
    pub(super) fn unserved_services(&self) -> Vec<ServiceRow> {
        let said = self.reasons.services.iter();
        let unserved = said.filter(|(id, _)| !self.cx.snapshot.services.contains_key(*id));
        let name = |id: &ServiceId| {
            let mut services = self.cx.known()?.observed.services.iter();
            let service = services.find(|service| service.id == id.as_str())?;
            // The name is shown in the same form as elsewhere.
            service.name.parse::<ServiceId>().ok()
        };
        let named = unserved.map(|(id, problems)| {
            let name = name(id).unwrap_or_else(|| id.clone()).to_string();
            (id, name, problems)
        });
        let rows = named.map(|(id, name, problems)| ServiceRow {
            id: id.to_string(),
            problems: without_name(&name, problems).collect(),
            name,
            stack: None,
            endpoint_mode: String::new(),
            vips: Vec::new(),
            ports: Vec::new(),
            ipv6: false,
            healthy: 0,
            tasks: 0,
            wanted: None,
            spec_version: 0,
        });
        rows.collect()
    }

    /// Returns the problems of a service as Docker declares it. Only the node that declares it
    /// knows them.
    pub(super) fn label_problems(&self, view: &ServiceView) -> impl Iterator<Item = String> {
        let said = self.reasons.services.get(&view.service.id);
        without_name(&view.service.name, said.into_iter().flatten())
    }

    /// Returns the virtual addresses of a service on Docker's own networks. Uses the networks'
    /// names if this node knows them, and otherwise their IDs.
    pub(super) fn docker_vips(
        &self,
        view: &ServiceView,
    ) -> impl Iterator<Item = (String, Ipv4Addr)> {
        let known = self.cx.known();
        let networks = known.map_or(&[][..], |known| &known.observed.networks);
        view.service.docker_vips.iter().map(|vip| {
            let network = networks.iter().find(|network| network.id == vip.network);
            let short = vip.network.chars().take(SHORT_ID).collect();
            (network.map_or(short, |network| network.name.clone()), vip.ip)
        })
    }

    /// Returns why containers on this node cannot reach a service by its name, or `None` if they
    /// can.
    pub(super) fn name_leads_nowhere(&self, view: &ServiceView) -> Option<String> {
        if view.service.docker_vips.is_empty() {
            return None;
        }
        match &self.components.forwarding.docker_vips {
            VipsStatus::Docker | VipsStatus::Beside { .. } | VipsStatus::Failed(_) => None,
            VipsStatus::Lost(reason) => {
                Some(format!("containers on this node cannot reach it by name: {reason}"))
            }
            VipsStatus::Unused | VipsStatus::Served => {
                self.lacks_tasks_without_reason(view).then(|| {
                    let place = if self.swarm.without_agent.is_empty() {
                        ""
                    } else {
                        " on a node with an agent"
                    };
                    format!(
                        "containers cannot reach it by name, because none of its tasks is running{place}"
                    )
                })
            }
        }
    }

    /// Returns the ports of a service that Docker itself serves.
    pub(super) fn left_to_docker(&self, view: &ServiceView) -> Vec<String> {
        let ports = self.host_ports(view).iter();
        ports.map(|port| format!("{port} (host, by Docker)")).collect()
    }
}

/// Returns the lines of a service's findings. They name their subject unless it is the service.
fn without_name<'a>(
    name: &str,
    problems: impl IntoIterator<Item = &'a Finding>,
) -> impl Iterator<Item = String> {
    let own = Some(format!("service {name}"));
    problems
        .into_iter()
        .map(move |it| if it.subject == own { it.text.clone() } else { it.to_string() })
}

/// Returns a problem for each port of the agent that a Swarm needs.
fn ports_of_swarm(config: &Config) -> impl Iterator<Item = Problem> + use<> {
    let held = [
        ("gossip", config.gossip_port, 7946, Remedy::UnsetGossipPort),
        ("the overlay", config.data_path_port, 4789, Remedy::UnsetDataPathPort),
    ];
    let taken = held.into_iter().filter(|(_, port, swarms, _)| port == swarms);
    taken.map(|(part, port, _, unset)| {
        let observed = format!("{part} uses port {port}, which Swarm needs on every node");
        Problem::of_node(Code::SwarmPortTaken, observed)
            .remedy(format!("{unset} and restart the agent, which then uses another port"))
    })
}
