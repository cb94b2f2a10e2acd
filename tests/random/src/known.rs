//! The known faults. Each has a switch, which excuses it, so that the test can go on and find others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
};

use anyhow::{Context, Result};

use crate::{
    model::{
        Absence, Bar, Client, Damage, Firewall, Group, Ip, Name, Route, Setting, Sight, State,
        Step, Target, TaskId, Transition, Unserved,
    },
    violation::{Check, Subject, Violation},
};

/// A fault that is not mended yet, or that only the last release has. `traces/NAME.trace` shows it.
#[derive(Debug)]
pub(crate) struct Fault {
    pub name: &'static str,
    /// True if only the last release has it.
    pub is_mended: bool,
    effect: FaultEffect,
}

#[derive(Debug)]
enum FaultEffect {
    /// The cluster recovers by itself. The function recognises the violations.
    Passes(fn(Transition, Check, &Subject) -> bool),
    /// The cluster stays broken, so the test leaves out the steps that the function recognises.
    Lasts(fn(Transition) -> bool),
}

const fn passing(name: &'static str, excuses: fn(Transition, Check, &Subject) -> bool) -> Fault {
    Fault { name, is_mended: false, effect: FaultEffect::Passes(excuses) }
}

const fn lasting(name: &'static str, is_caused_by: fn(Transition) -> bool) -> Fault {
    Fault { name, is_mended: false, effect: FaultEffect::Lasts(is_caused_by) }
}

const fn mended(fault: Fault) -> Fault {
    Fault { is_mended: true, ..fault }
}

pub(crate) const FAULTS: &[Fault] = &[
    // The relay resumes after a reload before it has its bans.
    mended(passing("reload_serves_banned", |change, check, subject| {
        let is_reload = matches!(change.step, Step::Reload(_) | Step::Upgrade(_));
        let is_banned = |route| change.after.outcomes(route).bars.contains(&Bar::Ban);
        is_reload && check == Check::StaysClosed && route_of(subject).is_some_and(is_banned)
    })),
    // The rules forget the tasks of a drained node.
    mended(passing("drain_opens", |change, check, subject| {
        let is_about_calls = |state: &State| match route_of(subject) {
            Some(route) => route.is_call() && has_drained_end(state, route),
            None => check == Check::ExplainCall && state.nodes.iter().any(|node| node.is_drained),
        };
        is_about_calls(change.before) || is_about_calls(change.after)
    })),
    // `task rm` and `task drain` refuse a task of a drained node as "already gone", because it has left the records.
    mended(lasting(
        "drained_task_stays",
        |change| matches!(change.step, Step::RemoveTask(id) | Step::DrainTask(id) if change.before.nodes[id.node()].is_drained),
    )),
    // At the primary's virtual address, the relay lets in the callers that only the canary's `from` forbids.
    mended(passing("relay_skips_canarys_rules", |change, check, subject| {
        let has_own_rules = change.after.canary_share(Name::Web).is_some()
            && change.after.services[&Name::Next].get("from")
                != change.after.services[&Name::Web].get("from");
        check == Check::Outcome
            && has_own_rules
            && route_of(subject).is_some_and(|route| route.target == Target::Vip(Name::Web))
    })),
    // While a network moves, forbidden callers reach its tasks.
    mended(passing("move_opens", |change, check, subject| {
        matches!(change.step, Step::MoveNetwork(_))
            && check == Check::StaysClosed
            && route_of(subject).is_some_and(Route::is_call)
    })),
    // A task has no filter while `task add` runs.
    mended(passing("task_add_opens", |change, check, subject| {
        let starts_task =
            matches!(change.step, Step::StartTask(..) | Step::Update(_) | Step::KillTask(_));
        starts_task
            && check == Check::StaysClosed
            && route_of(subject).is_some_and(|route| change.is_call_of_step(route))
    })),
    // The agent does not notice a chain or a set that another program has emptied.
    mended(lasting("emptied_table", |change| {
        matches!(
            change.step,
            Step::Tamper(_, _, Damage::FlushChains | Damage::FlushSets)
                | Step::TamperInTask(_, Damage::FlushChains | Damage::FlushSets)
        )
    })),
    // A new rule in `DOCKER-USER` does not stop the open flows of the relay.
    mended(passing("relay_outlives_docker_user", |change, check, subject| {
        matches!(change.step, Step::Firewall(_, Firewall::DockerUser, true))
            && check == Check::FlowEnds
            && matches!(subject, Subject::RelayedFlow(_))
    })),
    // A port that leaves the fast path resets its open connections.
    mended(passing("option_resets", |change, check, subject| {
        let loses_fast_path = |route: Route| {
            let [old, new] = [change.before, change.after].map(|state| state.outcomes(route));
            let changes_carrier = matches!(change.step, Step::Set(name, setting) | Step::Unset(name, setting)
if route.service() == Some(*name) && ["plane", "proxy_protocol", "ipv6"].contains(&setting.key()));
            // The server does not show what has carried a client inside the cluster.
            let was_fast =
                old.served.values().any(|sight| matches!(sight, Sight::Own | Sight::Either));
            // A change in the other direction resets only the clients in their handshake.
            changes_carrier && check == Check::StaysOpen
                || !new.is_fast() && (changes_carrier || was_fast && old != new)
        };
        matches!(check, Check::FlowSurvives | Check::StaysOpen)
            && matches!(subject, Subject::Route(route) if loses_fast_path(*route))
    })),
    // A port without a task has no gate and no IPv6 on the fast path, so these clients fall to the relay.
    mended(passing("held_through_gate", |change, check, subject| {
        route_of(subject).is_some_and(|route| {
            let mut nodes = change.after.nodes.iter().enumerate();
            let has_ipset = nodes.any(|(number, node)| {
                route.may_enter(number) && node.firewall.contains(&Firewall::Ipset)
            });
            let is_detoured = has_ipset || route.ip == Ip::V6 || route.group() == Some(Group::Vpn);
            let is_held = matches!(change.step, Step::Update(_))
                || [change.before, change.after]
                    .iter()
                    .any(|state| state.outcomes(route).unserved == Some(Unserved::Held));
            // With `client_address: required`, the relay refuses them.
            let is_refused = matches!(check, Check::Held | Check::StaysOpen | Check::Outcome)
                && change.after.outcomes(route).guards_address;
            is_detoured && is_held && (check == Check::KeepsAddress || is_refused)
        })
    })),
    // The relay takes the IPv6 clients of a service until the agent has checked how its tasks listen. With
    // `client_address: required` it refuses them.
    mended(passing("unchecked_task_hides_ipv6", |change, check, subject| {
        let is_new = |route: Route| {
            let [old, new] =
                [change.before, change.after].map(|state| state.outcomes(route).served);
            let begins_checks = matches!(change.step, Step::Unset(_, setting) if *setting == Setting::Ipv6(true) || setting.key() == "proxy_protocol");
            let is_harmed = check == Check::KeepsAddress
                || check == Check::StaysOpen && change.after.outcomes(route).guards_address;
            is_harmed
                && route.ip == Ip::V6
                && (begins_checks || new.keys().all(|server| !old.contains_key(server)))
        };
        route_of(subject).is_some_and(is_new)
    })),
    // A node that has left publishes its tasks before its fast path is back. Their share of the clients is hidden, or refused with `client_address: required`.
    mended(passing("returning_task_refuses_clients", |change, check, subject| {
        let has_left =
            change.before.away.as_ref().is_some_and(|away| away.absence == Absence::Left);
        let gains_task = |route| {
            let [old, new] = [change.before, change.after].map(|state| state.outcomes(route));
            let is_harmed =
                check == Check::KeepsAddress || check == Check::StaysOpen && new.guards_address;
            is_harmed && old.served != new.served
        };
        has_left && *change.step == Step::Resume && route_of(subject).is_some_and(gains_task)
    })),
    // The options of a canary and of its primary decide together whether IPv6 clients keep their addresses.
    mended(passing("canary_decides_ipv6", |change, check, subject| {
        let differs = |state: &State| {
            let are_equal = |key: &&str| {
                state.services[&Name::Web].get(key) == state.services[&Name::Next].get(key)
            };
            state.canary_share(Name::Web).is_some()
                && !["ipv6", "plane", "proxy_protocol"].iter().all(are_equal)
        };
        let is_linked = |route: Route| {
            route.ip == Ip::V6 && matches!(route.service(), Some(Name::Web | Name::Next))
        };
        !matches!(check, Check::StaysClosed | Check::StaysVisible)
            && route_of(subject).is_some_and(is_linked)
            && (differs(change.before) || differs(change.after))
    })),
    // With `client_address: required`, an error says that clients are shut out if there is no task, or beside the gate.
    mended(passing("false_address_error", |change, _, subject| {
        let is_affected = |name: Name| {
            let has_gate = change.after.setup.vpn
                || change.after.nodes.iter().any(|node| node.firewall.contains(&Firewall::Ipset));
            change.after.has(name, Setting::RequireAddress)
                && (has_gate || !change.after.has_serving_task(name))
        };
        *subject == Subject::Problem("client_address_unavailable".to_owned())
            && Name::ALL.into_iter().any(is_affected)
    })),
    // The history counts each idle UDP flow of the relay as a failed client when its last task ends.
    mended(passing("idle_flows_count_as_failed", |change, check, subject| {
        check == Check::NoFalseFailure
            && service_of(subject).is_some_and(|name| !change.after.has(name, Setting::TcpOnly))
    })),
    // `clients_fail` counts the calls to a virtual address that the service's own `from` refuses. If such a caller
    // repeats its SYN, the fast path also avoids the task for 10 s, so that other callers get a farther one.
    mended(passing("refused_calls_count_as_failed", |change, check, subject| {
        if let (Check::RightTask, Subject::Route(Route { target: Target::Vip(name), .. })) =
            (check, subject)
        {
            let service = &change.after.services[name];
            return service.get("from").is_some()
                && (service.has(Setting::LocalFirst) || service.has(Setting::ZoneFirst));
        }
        let lists_callers =
            |state: &&State| state.services.values().any(|service| service.get("from").is_some());
        *subject == Subject::Problem("clients_fail".to_owned())
            && [change.before, change.after].iter().any(lists_callers)
    })),
    // A service at 0 replicas neither holds clients nor reports an outage when its canary loses its last task.
    mended(passing("blue_at_zero", |change, check, subject| {
        let is_at_zero = |state: &State| {
            state.is_swarm()
                && state.canary_share(Name::Web).is_some()
                && state.services[&Name::Web].wanted == 0
        };
        let has_gap = matches!(change.step, Step::Update(Name::Next))
            || !change.before.has_serving_task(Name::Web)
            || !change.after.has_serving_task(Name::Web);
        let is_restriction = matches!(check, Check::StaysClosed | Check::StaysVisible);
        is_at_zero(change.after)
            && has_gap
            && !is_restriction
            && service_of(subject) == Some(Name::Web)
    })),
    // A port at which no task has ever listened has only a warning, and no critical alert.
    mended(passing("mute_task_pages_nobody", |change, check, subject| {
        let has_mute_task =
            |name| change.after.tasks_behind(name).any(|id| change.after.tasks[&id].is_mute);
        matches!(check, Check::Alerts | Check::DeadPortReported)
            && service_of(subject)
                .is_some_and(|name| change.after.is_dead(name) && has_mute_task(name))
    })),
    // A service whose tasks all have the weight 0 has no error.
    mended(passing("weightless_service_is_fine", |change, check, subject| {
        let is_weightless =
            |name| change.after.tasks_behind(name).any(|id| change.after.tasks[&id].weight == 0);
        matches!(check, Check::DeadPortReported | Check::Alerts | Check::VerifyPorts)
            && service_of(subject)
                .is_some_and(|name| change.after.is_dead(name) && is_weightless(name))
    })),
    // Outside a Swarm, a service whose tasks are all on drained nodes has no error.
    mended(passing("drained_service_is_fine", |change, check, subject| {
        let is_drained = |name| {
            change.after.tasks_behind(name).any(|id| change.after.nodes[id.node()].is_drained)
        };
        matches!(check, Check::DeadPortReported | Check::Alerts | Check::VerifyPorts)
            && service_of(subject)
                .is_some_and(|name| change.after.is_dead(name) && is_drained(name))
    })),
    // A node that joins serves before it has the cluster's bans.
    mended(passing("join_serves_banned", |change, check, subject| {
        let is_banned = |route| change.after.outcomes(route).bars.contains(&Bar::Ban);
        matches!(change.step, Step::Reinstall(_))
            && check == Check::StaysClosed
            && route_of(subject).is_some_and(is_banned)
    })),
    // `explain ADDRESS` calls a port that Docker serves reachable, although the node's forward chain drops that client.
    mended(passing("explain_ignores_forward", |change, check, subject| {
        let is_dockers = |route: Route| {
            route.service().is_none_or(|name| {
                change.after.is_swarm() && change.after.has(name, Setting::HostMode)
            })
        };
        check == Check::ExplainClient
            && route_of(subject).is_some_and(|route| {
                is_dockers(route) && change.after.outcomes(route).bars == [Bar::Firewall].into()
            })
    })),
    // A port that its canary serves alone has an error and an alert, because the primary's own tasks take no clients.
    mended(passing("canary_serves_dead_port", |change, check, subject| {
        let state = change.after;
        let serves = |id: TaskId| {
            id.service() == Name::Web && state.is_active(id) && !state.tasks[&id].is_mute
        };
        let is_about_port = match subject {
            Subject::Problem(code) => {
                ["service_out_of_rotation", "service_tasks_fail"].contains(&code.as_str())
            }
            _ => check == Check::Alerts && service_of(subject) == Some(Name::Web),
        };
        is_about_port
            && state.has_serving_task(Name::Web)
            && !state.tasks_behind(Name::Web).any(serves)
    })),
    // Without a manager, no node reports a dead service.
    mended(passing("outage_without_manager", |change, check, _| {
        change.after.is_swarm() && !change.after.has_agent(0) && check == Check::DeadPortReported
    })),
    // No error names a service whose last task was on a worker whose Docker has stopped.
    mended(passing("outage_on_stopped_node", |change, check, subject| {
        let has_stopped = |id: &TaskId| {
            id.node() != 0
                && change.after.absence(id.node()) == Some(Absence::DockerStopped)
                && service_of(subject).is_some_and(|name| {
                    change.after.is_dead(name) && change.after.is_side_of(id.service(), name)
                })
        };
        matches!(check, Check::DeadPortReported | Check::Alerts)
            && change.after.tasks.keys().any(has_stopped)
    })),
    // The history leaves out `ipv6: false` and `v2-every-datagram`.
    mended(passing("option_leaves_no_event", |change, check, _| {
        check == Check::Events
            && matches!(change.step, Step::Set(_, setting) | Step::Unset(_, setting) if ["ipv6", "proxy_protocol"].contains(&setting.key()))
    })),
    // The relay admits a client because of `proxy_protocol`, and connects it after that option has gone.
    mended(passing("header_goes_before_client", |change, check, _| {
        check == Check::StaysVisible
            && matches!(change.step, Step::Unset(_, setting) if setting.key() == "proxy_protocol")
    })),
    // On the fast path, connections that open at the same moment can exceed `client_connections`.
    mended(passing("burst_exceeds_limit", |_, check, _| check == Check::Burst)),
    // A restored table leaves no event.
    mended(passing("flush_opens", |change, check, _| {
        check == Check::Events && matches!(change.step, Step::Tamper(..))
    })),
    // A port that changes from the floating address to all addresses misses those that the node gets later.
    mended(lasting("widened_port_misses_address", |change| {
        change.step.service().is_some_and(|name| {
            change.before.has(name, Setting::AtFloating)
                && !change.after.has(name, Setting::AtFloating)
        })
    })),
    // The fast path sends a refused client to the same task again, because it avoids a node that was silent to another client.
    mended(passing("retry_avoids_healthy_node", |change, check, _| {
        check == Check::StaysOpen && matches!(change.step, Step::StartTask(_, task) if task.is_mute)
    })),
    // After a reload, the relay refuses clients until it has rewritten its jump to `DOCKER-USER`.
    mended(passing("reload_refuses_past_ipset", |change, check, _| {
        let has_ipset = |node: usize| change.after.nodes[node].firewall.contains(&Firewall::Ipset);
        check == Check::StaysOpen && change.step.restarted_node().is_some_and(has_ipset)
    })),
    // A new agent forgets that a task does not listen, and sends it clients for 5 s.
    mended(passing("restart_forgets_closed_port", |change, check, subject| {
        let has_mute_task = |name| {
            change
                .after
                .tasks_behind(name)
                .any(|id| change.after.tasks[&id].is_mute && gets_new_agent(change, id))
        };
        let is_restriction = matches!(check, Check::StaysClosed | Check::StaysVisible);
        !is_restriction && service_of(subject).is_some_and(has_mute_task)
    })),
    // A new agent takes the IPv6 address of a canary's task away until it has heard of the primary.
    mended(passing("restart_detaches_canary", |change, check, subject| {
        let is_to_primary = |route: Route| route.ip == Ip::V6 && route.service() == Some(Name::Web);
        change.after.tasks_behind(Name::Next).any(|id| gets_new_agent(change, id))
            && matches!(check, Check::RightTask | Check::StaysOpen)
            && change.after.canary_share(Name::Web).is_some()
            && route_of(subject).is_some_and(is_to_primary)
    })),
];

fn route_of(subject: &Subject) -> Option<Route> {
    if let Subject::Route(route) | Subject::RelayedFlow(route) = subject {
        Some(*route)
    } else {
        None
    }
}

fn service_of(subject: &Subject) -> Option<Name> {
    if let Subject::Service(name) = subject { Some(*name) } else { route_of(subject)?.service() }
}

/// Returns true if the step starts an agent on a task's node.
fn gets_new_agent(change: Transition, id: TaskId) -> bool {
    let node = id.node();
    change.after.has_agent(node)
        && (!change.before.has_agent(node) || change.step.restarted_node() == Some(node))
}

fn has_drained_end(state: &State, route: Route) -> bool {
    let is_drained = |node: usize| state.nodes[node].is_drained;
    matches!(route.client, Client::Task(id) if is_drained(id.node()))
        || matches!(route.client, Client::Attached(node) if is_drained(node))
        || matches!(route.target, Target::Task(id) if is_drained(id.node()))
}

/// Decides which violations fail the test, and counts the checks.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    /// The names of the faults whose switches are off.
    strict: BTreeSet<&'static str>,
    /// True if the program under test is the last release, which has the mended faults too.
    pub tests_previous: bool,
    evaluated: Mutex<BTreeMap<Check, usize>>,
}

impl Judge {
    /// Creates a judge without the switches in a list: names with commas between them, or `all`.
    pub(crate) fn without_switches(list: &str) -> Result<Self> {
        let mut strict = BTreeSet::new();
        for word in list.split(',').filter(|word| !word.is_empty()) {
            let mut named = FAULTS
                .iter()
                .map(|fault| fault.name)
                .filter(|name| word == "all" || word == *name)
                .peekable();
            named.peek().with_context(|| {
                format!("no known fault is called {word}; see tests/random/src/known.rs")
            })?;
            strict.extend(named);
        }
        Ok(Self { strict, ..Self::default() })
    }

    /// Returns true if a step has to be left out, because a known fault would break the cluster for good.
    pub(crate) fn skips(&self, change: Transition) -> bool {
        self.excused(change).any(
            |effect| matches!(effect, FaultEffect::Lasts(is_caused_by) if is_caused_by(change)),
        )
    }

    /// Fails with a [`Violation`] unless a condition holds, or a known fault excuses it.
    pub(crate) fn require(
        &self,
        change: Transition,
        check: Check,
        subject: Subject,
        holds: bool,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        *self.evaluated.lock().unwrap_or_else(PoisonError::into_inner).entry(check).or_default() +=
            usize::from(holds);
        if holds || self.excuses(change, check, &subject) {
            return Ok(());
        }
        Err(Violation { check, subject, text: text() }.into())
    }

    /// Returns true if a known fault would excuse a violation, so that waiting for the check is in vain.
    pub(crate) fn excuses(&self, change: Transition, check: Check, subject: &Subject) -> bool {
        self.excused(change).any(|effect| matches!(effect, FaultEffect::Passes(excuses) if excuses(change, check, subject)))
    }

    /// Returns how often each check has passed.
    pub(crate) fn evaluated(&self) -> BTreeMap<Check, usize> {
        self.evaluated.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the effects of the faults that are excused in a step. A cluster with the last release is excused all of them.
    fn excused(&self, change: Transition) -> impl Iterator<Item = &'static FaultEffect> {
        let has_previous = change.before.nodes.iter().any(|node| node.is_previous);
        let is_excused = move |fault: &&Fault| {
            has_previous
                || (!fault.is_mended || self.tests_previous) && !self.strict.contains(fault.name)
        };
        FAULTS.iter().filter(is_excused).map(|fault| &fault.effect)
    }
}
