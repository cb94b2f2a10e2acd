//! The effect of a step on the state.

use std::mem;

use super::{
    outcome::Server,
    setting::{Holding, Name, Service, Setting},
    state::{Absence, Away, Firewall, Group, NODES, Node, State, Task, TaskId},
    step::{ListDamage, Network, Step},
};

/// The answer of the model to a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Done,
    /// The command has to fail, and to change nothing.
    Refused,
}

impl State {
    /// Returns the state after a step, or `None` if the step does not apply to this state.
    pub(crate) fn after(&self, step: &Step) -> Option<(Self, Effect)> {
        let mut after = self.clone();
        if !self.can_carry_out(step) {
            return None;
        }

        after.change(step)?;
        if !after.services.iter().all(|(name, service)| after.is_drawn(*name, service)) {
            return None;
        }
        if self.refuses(step) {
            return Some((self.clone(), Effect::Refused));
        }
        after.follow_holds(self, step);
        if let Some(away) = &mut after.away {
            away.has_missed_tasks |= step.task().is_some();
        }
        Some((after, Effect::Done))
    }

    /// Returns true if this world has the step, and the agents that it needs are running.
    fn can_carry_out(&self, step: &Step) -> bool {
        let is_of_world = match step {
            Step::KillTask(_)
            | Step::Rerun(_)
            | Step::RollingUpdate(_)
            | Step::Halt(_, Absence::DockerStopped | Absence::DockerDrained) => self.is_swarm(),
            Step::SetOnWorker(..)
            | Step::SetWithMistake(..)
            | Step::MoveNetwork(Network::App)
            | Step::DrainTask(_)
            | Step::Attach(_)
            | Step::Signer(..)
            | Step::SwitchPlane(_)
            | Step::Reinstall(_)
            | Step::DamageList(..)
            | Step::DamageFile(..)
            | Step::Halt(_, Absence::Killed | Absence::Left)
            | Step::Firewall(_, Firewall::DefaultDrop | Firewall::ForwardLimit, _) => {
                !self.is_swarm()
            }
            Step::Set(_, setting) | Step::Unset(_, setting) => {
                !self.is_swarm() || !setting.replaces_containers()
            }

            Step::FillDisk(node, _) => self.setup.small_disks && !self.nodes[*node].is_previous,
            Step::Encrypt(is_on) => {
                self.setup.has_modules && (!is_on || self.has_requests_between_nodes())
            }
            _ => true,
        };
        let has_agents = match *step {
            Step::Resume | Step::Rest => true,
            Step::Ban(_, node)
            | Step::JailBan(node)
            | Step::Unban(_, node)
            | Step::Firewall(node, ..)
            | Step::Tamper(node, ..)
            | Step::Drain(node, _)
            | Step::Reload(node) => self.has_agent(node),
            // `apply` refuses the name of a node that has left.
            Step::Set(name, setting) | Step::Unset(name, setting) => {
                let names_nodes =
                    setting == Setting::AddressNodes || self.has(name, Setting::AddressNodes);
                self.has_agent(0) && (self.away.is_none() || !names_nodes)
            }
            Step::List(_) | Step::Exempt(..) | Step::AllowList(..) => self.has_agent(0),
            _ => match step.task() {
                Some(id) => self.has_agent(id.node()) && self.has_agent(0),
                None => self.away.is_none(),
            },
        };
        // Only a reload keeps what a full disk has refused (docs/limits.md#failures).
        let loses_state = !matches!(step, Step::Reload(_))
            && step.restarted_node().is_some_and(|node| self.nodes[node].has_full_disk);
        is_of_world && has_agents && !loses_state
    }

    /// Returns true if the manual says that a step's command fails.
    fn refuses(&self, step: &Step) -> bool {
        match *step {
            Step::SetOnWorker(..) | Step::SetWithMistake(..) => true,
            Step::Ban(group, node) => {
                self.exempt.contains(&group) || group != Group::Regular && self.is_restricted(node)
            }
            Step::JailBan(_) => self.exempt.contains(&Group::Regular),
            Step::BriefBan(group) => self.exempt.contains(&group),
            Step::Unban(group, node) => {
                self.is_restricted(node) && self.bans.get(&group) != Some(&node)
            }
            Step::RestrictWorkers(true) => self
                .bans
                .iter()
                .any(|(group, by)| *group != Group::Regular && !self.nodes[*by].is_signer),
            _ => false,
        }
    }

    fn change(&mut self, step: &Step) -> Option<()> {
        match *step {
            Step::Create(name, ref settings) => {
                require(self.services.insert(name, Service::with(settings)).is_none())
            }
            Step::Set(name, setting) | Step::SetWithMistake(name, setting) => {
                self.set(name, setting)
            }
            Step::SetOnWorker(name, setting) => {
                require(self.is_restricted(NODES - 1))?;
                self.set(name, setting)
            }
            Step::Unset(name, setting) => require(
                self.services.get_mut(&name)?.settings.remove(setting.key()) == Some(setting),
            ),
            Step::Remove(name) => {
                self.tasks.retain(|id, _| id.service() != name);
                // The network has to stay for the attachment.
                require(self.services.remove(&name).is_some() && !self.services.is_empty())
            }
            Step::MoveNetwork(_) => require(!self.services.is_empty()),
            Step::StartTask(id, task) => self.start_task(id, task),
            Step::RemoveTask(id) | Step::DrainTask(id) => {
                self.tasks.remove(&id)?;
                let left =
                    self.tasks.keys().filter(|other| other.service() == id.service()).count();
                self.services.get_mut(&id.service())?.wanted = left;
                Some(())
            }
            Step::LoseTask(id) => require(!self.tasks.remove(&id)?.is_external),
            Step::KillTask(id) => require(self.is_steady(id)),
            Step::Update(name) => {
                let own: Vec<TaskId> =
                    self.tasks.keys().copied().filter(|id| id.service() == name).collect();
                let [id] = own[..] else { return None };
                require(self.is_steady(id) && self.services[&name].wanted == 1)
            }
            Step::RollingUpdate(name) => {
                let own = || self.tasks.keys().filter(|id| id.service() == name);
                let is_whole = own().all(|id| self.is_steady(*id));
                require(
                    is_whole && own().count() > 1 && own().count() == self.services[&name].wanted,
                )
            }
            Step::Mute(id, on) => switch(&mut self.tasks.get_mut(&id)?.is_mute, on),
            Step::Sick(id, on) => {
                let service = self.services.get(&id.service())?;
                require(service.checks_health() || service.has(Setting::LenientHealth) || !on)?;
                switch(&mut self.tasks.get_mut(&id)?.is_sick, on)
            }
            Step::Attach(node) => {
                require(self.attached.replace(node).is_none() && !self.services.is_empty())
            }
            Step::Detach => self.attached.take().map(drop),
            Step::Ban(group, node) => {
                require(self.has_group(group) && self.bans.insert(group, node).is_none())
            }
            Step::JailBan(node) => require(self.bans.insert(Group::Regular, node).is_none()),
            Step::BriefBan(group) => {
                require(self.has_group(group) && !self.bans.contains_key(&group))
            }
            Step::Unban(group, _) => self.bans.remove(&group).map(drop),
            // A list skips the ranges to which a node has a route (docs/clients.md#block-lists).
            Step::List(group) => {
                require(group != Some(Group::Vpn) && mem::replace(&mut self.listed, group) != group)
            }
            Step::AllowList(group, is_long) => {
                require(group.map_or(!is_long, |group| self.has_group(group)))?;
                let list = group.map(|group| (group, is_long));
                require(mem::replace(&mut self.allow_list, list) != list)
            }
            // Only a signer's index counts under a restriction (docs/security.md#restrict-the-workers).
            Step::DamageList(node, damage) => {
                let keeps_index =
                    matches!(damage, ListDamage::WidenEntries | ListDamage::DeleteEntries);
                let has_source =
                    (0..NODES).any(|other| other != node && !self.is_restricted(other));
                require(self.allow_list.is_some() && (keeps_index || has_source))
            }
            Step::Exempt(group, true) => {
                require(self.has_group(group) && self.exempt.insert(group))
            }
            Step::Exempt(group, false) => require(self.exempt.remove(&group)),
            Step::Firewall(node, rule, true) => {
                require(rule != Firewall::DockerUser || self.setup.docker.contains(&node))?;
                require(self.nodes[node].firewall.insert(rule))
            }
            Step::Firewall(node, rule, false) => require(self.nodes[node].firewall.remove(&rule)),
            Step::TamperInTask(id, _) => {
                let service = self.services.get(&id.service())?;
                require(self.is_steady(id) && service.get("from").or(service.get("to")).is_some())
            }
            Step::Address(floating) => {
                require(mem::replace(&mut self.added_address, floating) != floating)
            }
            Step::Drain(node, on) => switch(&mut self.nodes[node].is_drained, on),
            Step::Cordon(node, on) => switch(&mut self.nodes[node].is_cordoned, on),
            Step::FillDisk(node, on) => switch(&mut self.nodes[node].has_full_disk, on),
            Step::Signer(node, on) => {
                require(node != 0 && !self.bans.values().any(|by| *by == node))?;
                switch(&mut self.nodes[node].is_signer, on)
            }
            Step::RestrictWorkers(on) => switch(&mut self.restricts_workers, on),
            Step::Encrypt(on) => switch(&mut self.is_encrypted, on),
            Step::SwitchPlane(node) => {
                self.nodes[node].is_relay ^= true;
                require(self.keeps_services_without(node))
            }
            Step::Upgrade(node) => switch(&mut self.nodes[node].is_previous, false),
            Step::Reinstall(node) => self.reinstall(node),
            Step::Halt(node, absence) => {
                require(absence != Absence::Left || self.keeps_services_without(node))?;
                self.away = Some(Away {
                    node,
                    absence,
                    knew: Box::new(self.clone()),
                    has_missed_tasks: false,
                });
                Some(())
            }
            Step::Resume => self.away.take().map(drop),
            Step::Rerun(_)
            | Step::Tamper(..)
            | Step::Reload(_)
            | Step::Restart(_)
            | Step::Crash(_)
            | Step::DamageFile(..)
            | Step::Reboot(_)
            | Step::Rest => Some(()),
        }
    }

    fn set(&mut self, name: Name, setting: Setting) -> Option<()> {
        require(
            self.services.get_mut(&name)?.settings.insert(setting.key(), setting) != Some(setting),
        )
    }

    fn start_task(&mut self, id: TaskId, task: Task) -> Option<()> {
        require(!self.is_swarm() || id.1 < NODES && task.weight == 1 && !task.is_external)?;
        require(!self.nodes[id.node()].is_drained && self.tasks.insert(id, task).is_none())?;
        let count = self.tasks.keys().filter(|other| other.service() == id.service()).count();
        let service = self.services.get_mut(&id.service())?;
        service.wanted = service.wanted.max(count);
        Some(())
    }

    fn reinstall(&mut self, node: usize) -> Option<()> {
        let has_banned = self.bans.values().any(|by| *by == node);
        require(!self.nodes[node].is_signer && !has_banned && self.attached != Some(node))?;
        self.tasks.retain(|id, _| id.node() != node);
        self.has_new_worker |= self.restricts_workers;
        let earlier = &mut self.nodes[node];
        *earlier = Node { is_drained: false, is_cordoned: false, ..earlier.clone() };
        Some(())
    }

    /// Returns true if no service goes with a node that leaves. The first node declares them, and a node with a task keeps a copy.
    fn keeps_services_without(&self, node: usize) -> bool {
        let has_copy = |name: &Name| {
            self.tasks.keys().any(|id| {
                id.service() == *name && id.node() != 0 && !self.nodes[id.node()].is_drained
            })
        };
        // A new worker relies on the signers for the floating address (docs/security.md#while-the-signers-are-unreachable).
        node != 0
            || self.services.keys().all(has_copy)
                && !(self.has_new_worker && self.floating().is_some())
    }

    fn has_group(&self, group: Group) -> bool {
        group != Group::Vpn || self.setup.vpn
    }

    /// Returns true if a task exists in a namespace, and serves.
    fn is_steady(&self, id: TaskId) -> bool {
        self.tasks
            .get(&id)
            .is_some_and(|task| !task.is_mute && !task.is_external && self.is_active(id))
    }

    /// Returns false for the settings that this world lacks, or that do not go together.
    fn is_drawn(&self, name: Name, service: &Service) -> bool {
        let has_port = !service.has(Setting::Unpublished);
        service.settings.values().all(|setting| match setting {
            Setting::Canary(_) => name == Name::Next,
            Setting::Address => name == Name::Api,
            Setting::AddressNodes | Setting::AddressExclusive => service.has(Setting::Address),
            Setting::PlaneEbpf => !service.has_proxy_protocol(),
            Setting::ProxyV1 => service.has(Setting::TcpOnly),
            Setting::Audit => service.get("from").or(service.get("to")).is_some(),
            Setting::DockerHealth => self.is_swarm(),
            Setting::AtFirstNode | Setting::AtFloating => !self.is_swarm(),
            // Docker has no ports in ingress mode without a virtual address.
            Setting::Dnsrr => !self.is_swarm() || !has_port,
            // The agent reaches a container only through a published port's network.
            Setting::Health | Setting::LenientHealth => {
                !self.is_swarm() || has_port && !service.has(Setting::HostMode)
            }
            _ => true,
        })
    }

    /// Returns true if a step starts an agent that does not know the holds of the last one.
    fn forgets_holds(step: &Step) -> bool {
        !matches!(step, Step::Reload(_) | Step::Upgrade(_)) && step.restarted_node().is_some()
    }

    /// Returns true if some client's requests have to pass between two nodes. The search for clear text needs them as its control.
    fn has_requests_between_nodes(&self) -> bool {
        self.routes().into_iter().any(|route| {
            let outcomes = self.outcomes(route);
            let is_remote =
                |server: &Server| matches!(server, Server::Task(id) if !route.may_enter(id.node()));
            outcomes.is_open() && outcomes.served.keys().all(is_remote)
        })
    }

    /// Notes for each service without a task whether its clients wait (docs/edge-cases.md#what-a-hold-does-not-cover).
    fn follow_holds(&mut self, before: &Self, step: &Step) {
        for name in Name::ALL {
            let Some(earlier) = self.services.get(&name).map(|service| service.holding) else {
                continue;
            };
            let is_wanted =
                |other: &Name| self.is_side_of(*other, name) && self.services[other].wanted > 0;
            let is_at_zero = self.is_swarm() && !self.services.keys().any(is_wanted);
            let changes_service = match step {
                Step::Set(..)
                | Step::Unset(..)
                | Step::Remove(_)
                | Step::Drain(..)
                | Step::Resume => true,
                _ => step.task().is_some_and(|id| self.is_side_of(id.service(), name)),
            };
            let holding = if self.has_serving_task(name) || !self.holds(name) || is_at_zero {
                Holding::No
            } else if before.has_serving_task(name) {
                let has_ended =
                    matches!(step, Step::RemoveTask(_) | Step::DrainTask(_) | Step::LoseTask(_));
                // The default hold of a Swarm may end before the step does.
                let is_long = !self.is_swarm() || self.has(name, Setting::Hold(true));
                let is_certain = has_ended && is_long && self.tasks_behind(name).next().is_none();
                if is_certain { Holding::Yes } else { Holding::Maybe }
            } else if changes_service || earlier == Holding::Yes && Self::forgets_holds(step) {
                Holding::Maybe
            } else {
                earlier
            };
            self.services.entry(name).and_modify(|service| {
                service.holding = holding;
                if before.has_serving_task(name) {
                    service.had_relayed_ipv6 = !before.takes_ipv6(name, 0);
                    service.had_relayed_task =
                        before.tasks_behind(name).any(|id| before.needs_relay(id));
                }
            });
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Sets a flag. Returns `None` if it has that value already.
fn switch(flag: &mut bool, on: bool) -> Option<()> {
    require(mem::replace(flag, on) != on)
}
