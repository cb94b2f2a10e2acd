//! The errors that a cluster has to report, and those that it may.

use super::{
    route::{Client, Entry, Ip, Protocol, Route, Target},
    setting::{Name, Setting},
    state::{Absence, Firewall, Group, NODES, Node, State},
    step::Step,
    transition::Transition,
};

/// A fact that justifies errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// A node has no agent.
    AgentAway,
    /// Docker's networks are encrypted, except to this drained node (`docs/limits.md#encryption-without-an-agent`).
    DrainedInClearText(usize),
    /// Some clients of this service get no task.
    Outage(Name),
    /// This service asks for something that the cluster cannot give it.
    Unsatisfiable(Name),
    /// `client_address: required` shuts clients of this service out.
    HiddenClients(Name),
    /// A firewall closes the ports of the relay.
    ClosedRelay,
    /// A port in host mode may have no task at the floating address.
    HostPortAtAddress,
    /// Another program has changed a table.
    Tampering,
    /// A service names an allow list that does not exist, or a node has lost it.
    MissingList,
    /// A node cannot write its state.
    FullDisk,
}

impl Cause {
    /// Returns true if the fact justifies an error with this code. `concerns` says if the error is about a service.
    pub(crate) fn justifies(
        self,
        code: &str,
        concerns: impl Fn(Name) -> bool,
        names_node: impl Fn(usize) -> bool,
    ) -> bool {
        let (codes, service): (&[&str], _) = match self {
            Self::AgentAway => (
                &[
                    "member_down",
                    "node_silent",
                    "agent_silent",
                    "service_on_last_resort",
                    "service_tasks_unreported",
                    "swarm_node_without_agent",
                    "swarm_managers_without_agent",
                    "clients_fail",
                    "port_test_fails",
                ],
                None,
            ),
            Self::Outage(name) => (
                &[
                    "clients_fail",
                    "port_test_fails",
                    "port_closed",
                    "service_out_of_rotation",
                    "service_tasks_fail",
                    "port_not_on_fast_path",
                ],
                Some(name),
            ),
            Self::Unsatisfiable(name) => (
                &[
                    "service_conflict",
                    "port_not_on_fast_path",
                    "ipv6_unavailable",
                    "rules_not_enforced",
                ],
                Some(name),
            ),
            Self::DrainedInClearText(node) => {
                return code == "docker_pair_in_clear_text" && names_node(node);
            }
            Self::HiddenClients(name) => (&["client_address_unavailable"], Some(name)),
            Self::ClosedRelay => {
                (&["port_not_served", "port_test_fails", "firewall_rule_refuses_clients"], None)
            }
            Self::HostPortAtAddress => (&["address_failed"], None),
            Self::MissingList => (&["allow_list_missing"], None),
            Self::FullDisk => (
                &[
                    "state_not_saved",
                    "identity_not_saved",
                    "bans_not_saved",
                    "allow_lists_not_saved",
                ],
                None,
            ),
            Self::Tampering => (&["clients_fail"], None),
        };
        codes.contains(&code) && service.is_none_or(concerns)
    }
}

impl State {
    /// Returns true if a service should have a task at its ports, and has none that takes clients.
    pub(crate) fn is_dead(&self, name: Name) -> bool {
        // Outside a Swarm nothing says how many tasks a service should have (docs/edge-cases.md#when-a-service-is-down).
        let is_wanted = if self.is_swarm() {
            self.services
                .iter()
                .any(|(other, service)| self.is_side_of(*other, name) && service.wanted > 0)
        } else {
            self.tasks_behind(name).any(|id| self.has_agent(id.node()))
        };
        // The agent cannot see the UDP sockets of an external task (docs/edge-cases.md#when-a-service-is-down).
        let may_serve_udp = !self.has(name, Setting::TcpOnly)
            && self.tasks_behind(name).any(|id| self.is_active(id) && self.tasks[&id].is_external);
        self.has_ports(name) && is_wanted && !may_serve_udp && !self.has_serving_task(name)
    }

    /// Returns true if a rate limit makes the relay of a running agent refuse all clients of a service.
    pub(crate) fn is_refused_beside_limit(&self, name: Name) -> bool {
        let Some(service) = self.services.get(&name) else { return false };
        let is_everywhere = matches!(service.get("ports"), None | Some(Setting::TcpOnly));
        let refuses = |node: usize| {
            let Node { is_relay, firewall, .. } = &self.nodes[node];
            firewall.contains(&Firewall::ForwardLimit)
                && (*is_relay || service.has(Setting::PlaneRelay))
        };
        let lacks_list = service.has(Setting::AllowListed) && self.allow_list.is_none();
        let admits_clients =
            !service.has(Setting::AllowNobody) && !lacks_list && self.has_serving_task(name);
        self.away.is_none() && is_everywhere && admits_clients && (0..NODES).any(refuses)
    }

    /// Returns true if a manager knows that a service without ports of Portolan's gets no task. No canary stands in for that.
    pub(crate) fn is_unscheduled(&self, name: Name) -> bool {
        self.is_swarm()
            && self.away.is_none()
            && !self.has_ports(name)
            && !self.has(name, Setting::Dnsrr)
            && self.services[&name].wanted > 0
            && self.tasks.keys().all(|id| id.service() != name)
    }

    /// Returns true if some task takes a service's clients and callers. Docker's own ports and names need a task of the service itself.
    pub(crate) fn is_served(&self, name: Name) -> bool {
        let has_own_task = self.tasks.keys().any(|id| id.service() == name && self.is_active(*id));
        self.has_serving_task(name) && (!self.is_swarm() || self.has_ports(name) || has_own_task)
    }

    /// Returns true if a service has ports that Portolan serves.
    pub(crate) fn has_ports(&self, name: Name) -> bool {
        self.services.get(&name).is_some_and(|service| {
            !(service.has(Setting::Unpublished)
                || self.is_swarm() && service.has(Setting::HostMode))
        })
    }

    /// Returns the facts of this state that justify errors.
    pub(crate) fn causes(&self) -> Vec<Cause> {
        let mut causes = Vec::new();
        let mut add = |cause, applies: bool| causes.extend(applies.then_some(cause));
        add(Cause::AgentAway, self.away.is_some());
        add(Cause::FullDisk, self.nodes.iter().any(|node| node.has_full_disk));
        for node in 0..NODES {
            let is_drained = self.absence(node) == Some(Absence::DockerDrained);
            add(Cause::DrainedInClearText(node), self.is_encrypted && is_drained);
        }
        let mut rules = self.nodes.iter().flat_map(|node| &node.firewall);
        add(
            Cause::ClosedRelay,
            rules.any(|rule| matches!(rule, Firewall::DefaultDrop | Firewall::ForwardLimit)),
        );
        for (&name, service) in &self.services {
            let tasks: Vec<_> = self.tasks_behind(name).map(|id| self.tasks[&id]).collect();
            let has_external = tasks.iter().any(|task| task.is_external);
            let breaks_ipv6 =
                service.has(Setting::Ipv6(true)) && tasks.iter().any(|task| task.is_ipv4_only);
            let is_canary = service.get("canary_of").is_some();
            let has_refusing_canary = self.canary_share(name).is_some()
                && self.services[&Name::Next].get("from").is_some();
            add(
                Cause::Outage(name),
                !self.is_served(name)
                    || tasks.iter().any(|task| task.is_mute)
                    || breaks_ipv6
                    || has_refusing_canary
                    || service.has(Setting::HostMode),
            );
            let needs_relay = has_external
                || service.has_proxy_protocol()
                || self.nodes.iter().any(|node| node.is_relay);
            add(
                Cause::Unsatisfiable(name),
                is_canary && self.canary_share(Name::Web).is_none()
                    || service.has(Setting::PlaneEbpf) && needs_relay
                    || has_external,
            );
            add(
                Cause::HiddenClients(name),
                service.has(Setting::RequireAddress) && self.may_shut_out_ipv4(name),
            );
            add(Cause::MissingList, service.uses_named_list() && self.allow_list.is_none());
            add(
                Cause::HostPortAtAddress,
                service.has(Setting::HostMode) && self.floating().is_some(),
            );
        }
        causes
    }

    fn may_shut_out_ipv4(&self, name: Name) -> bool {
        let groups = [Group::Friends, Group::Vpn]
            .into_iter()
            .filter(|group| *group != Group::Vpn || self.setup.vpn);
        let mut routes = groups.flat_map(|group| {
            (0..NODES).filter(move |node| group != Group::Vpn || *node == 0).map(move |node| {
                Route {
                    client: Client::Outside(group),
                    target: Target::Port(name, Entry::Node(node)),
                    ip: Ip::V4,
                    protocol: Protocol::Tcp,
                }
            })
        });
        // Restrictions of single clients do not change whether the port would hide the others.
        let mut unrestricted = Self { bans: [].into(), listed: None, ..self.clone() };
        unrestricted.services.entry(name).and_modify(|service| {
            service.settings.retain(|key, _| !["allow", "ports"].contains(key));
        });
        routes.any(|route| unrestricted.outcomes(route).exception.is_some())
    }
}

impl Transition<'_> {
    /// Returns the facts that justify errors during the step.
    pub(crate) fn causes(&self) -> Vec<Cause> {
        let mut causes = self.before.causes();
        causes.extend(self.after.causes());
        match *self.step {
            Step::Reload(_) | Step::Upgrade(_) => {}
            Step::Tamper(..) | Step::TamperInTask(..) => causes.push(Cause::Tampering),
            Step::MoveNetwork(_) => causes.extend(Name::ALL.map(Cause::Outage)),
            Step::Update(name) | Step::RollingUpdate(name) => {
                causes.extend([name, Name::Web].map(Cause::Outage));
            }
            Step::Reboot(_) if self.after.is_swarm() => {
                causes.push(Cause::AgentAway);
                causes.extend(Name::ALL.map(Cause::Outage));
            }
            Step::LoseTask(id) | Step::KillTask(id) | Step::RemoveTask(id) => {
                causes.extend([id.service(), Name::Web].map(Cause::Outage));
            }
            _ => causes.extend(self.step.restarted_node().map(|_| Cause::AgentAway)),
        }
        causes
    }
}
