//! Compares the other reports with what the clients get: `explain`, `verify`, `top`, `events`, metrics and DNS.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Context, Result};
use portolan_e2e::rows;

use super::{Scene, flows::Flows};
use crate::{
    model::{
        Bar, Cause, Client, Entry, Group, Ip, Name, Protocol, Route, Setting, Sight, State, Step,
        Target, TaskId,
    },
    places::{self, DOCKER_PORT, FLOATING},
    violation::{Check, Subject},
};

/// Checks the reports of one node. Each command costs CPU time, so only `thorough` runs all, and `turn` chooses otherwise.
pub(crate) fn check(
    scene: Scene,
    flows: &Flows,
    node: usize,
    turn: usize,
    thorough: bool,
) -> Result<()> {
    let state = scene.change.after;
    let is_due = |every: usize| thorough || turn.is_multiple_of(every);
    scene.eventually(|| holder(scene))?;
    scene.eventually(|| alerts(scene, node))?;
    let clients = [Group::Friends, Group::Strangers, Group::Regular]
        .map(|group| [(group, Ip::V4), (group, Ip::V6)]);
    for (number, (group, ip)) in clients.into_iter().flatten().enumerate() {
        let is_touched =
            scene.after.keys().any(|route| route.group() == Some(group) && scene.touches(*route));
        if thorough || is_touched && (turn + number).is_multiple_of(3) {
            scene.eventually(|| explain_client(scene, node, group, ip))?;
        }
    }
    if state.away.is_some() {
        return Ok(());
    }
    explain_calls(scene, node, thorough)?;
    if !state.is_swarm() && (is_due(4) || scene.change.step.task().is_some()) {
        names(scene, turn, thorough)?;
    }
    if is_due(5) {
        scene.eventually(|| verify(scene, node))?;
    }
    if is_due(7) {
        scene.eventually(|| top(scene, flows, node))?;
    }
    if is_due(7) || scene.change.step.restarted_node().is_some() {
        scene.eventually(|| top_client(scene, flows, node))?;
    }
    if *scene.change.step == Step::Rest {
        scene.eventually(|| verify_ports(scene, node))?;
    }
    Ok(())
}

fn holder(scene: Scene) -> Result<()> {
    let possible = scene.change.after.possible_holders();
    let holders = scene.world.cluster.holders(FLOATING.into())?;
    let is_right = holders.len() == possible.len().min(1)
        && holders.iter().all(|node| possible.contains(node));
    scene.require(Check::Holder, Subject::Cluster, is_right, || {
        format!("the nodes {holders:?} have the address, instead of one of {possible:?}")
    })
}

fn alerts(scene: Scene, node: usize) -> Result<()> {
    let state = scene.change.after;
    let metrics = scene.world.metrics(node)?;
    let value = |series: &str| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(series)?.rsplit(' ').next()?.parse::<i64>().ok())
    };
    let is_paged = |name: Name| {
        let [down, healthy, all] = ["down", "healthy_tasks", "tasks"]
            .map(|key| value(&format!("portolan_service_{key}{{service=\"{name}\"}}")));
        down == Some(1) || healthy == Some(0) && all > Some(0)
    };
    for &name in state.services.keys() {
        let is_right = if state.is_dead(name) {
            Name::ALL.into_iter().any(|side| state.is_side_of(side, name) && is_paged(side))
        } else {
            !state.has_serving_task(name) || !is_paged(name)
        };
        let text = || {
            format!(
                "is {}, and its alert says the opposite",
                if state.is_dead(name) { "dead" } else { "served" }
            )
        };
        scene.require(Check::Alerts, Subject::Service(name), is_right, text)?;
    }
    let ready = value("portolan_node_ready ");
    let is_right = ready == Some(i64::from(!state.nodes[node].is_cordoned))
        || state
            .causes()
            .iter()
            .any(|cause| matches!(cause, Cause::AgentAway | Cause::ClosedRelay));
    scene.require(Check::Alerts, Subject::Cluster, is_right, || {
        format!("n{} has portolan_node_ready {ready:?}", node + 1)
    })?;
    let holders = value("portolan_address_holders{");
    let is_right = holders == state.floating().map(|_| 1);
    scene.require(Check::Alerts, Subject::Cluster, is_right, || {
        format!("portolan_address_holders is {holders:?}")
    })
}

fn explain_client(scene: Scene, node: usize, group: Group, ip: Ip) -> Result<()> {
    let explained =
        &scene.world.json(node, &format!("explain {}", places::source(group, ip, 0)))?["client"];
    for (&route, allowed) in
        scene.after.iter().filter(|(route, _)| route.group() == Some(group) && route.ip == ip)
    {
        let port = match route.target {
            Target::Port(name, entry) if entry == Entry::Node(node) => name.port(),
            Target::DockerPort(entry) if entry == node && scene.change.after.is_swarm() => {
                DOCKER_PORT
            }
            _ => continue,
        };
        let port = format!(":{port}/{:?}", route.protocol).to_lowercase();
        let lists = |key: &str| {
            rows(&explained[key]).any(|line| line.as_str().is_some_and(|line| line.contains(&port)))
        };
        let all_see = |sight: Sight| allowed.served.values().all(|other| *other == sight);
        let is_right = if allowed.is_open() {
            !lists("closed")
                && if lists("hidden") { !all_see(Sight::Own) } else { !all_see(Sight::Hidden) }
        } else {
            // In host mode, only the nodes with a task have the port.
            route.service().is_some_and(|name| scene.change.after.has(name, Setting::HostMode))
                || allowed.bars.is_empty()
                || lists("closed")
                || allowed.bars.contains(&Bar::Firewall) && lists("uncertain")
        };
        scene.require(Check::ExplainClient, Subject::Route(route), is_right, || {
            format!("gets {allowed}, but is explained as {explained}")
        })?;
    }
    Ok(())
}

fn explain_calls(scene: Scene, node: usize, thorough: bool) -> Result<()> {
    let mut explained = BTreeSet::new();
    for (&route, allowed) in scene.after {
        let (Client::Task(caller), Target::Task(callee), Protocol::Tcp) =
            (route.client, route.target, route.protocol)
        else {
            continue;
        };
        let has_changed = scene.before.get(&route).is_some_and(|old| old.bars != allowed.bars);
        // `explain` judges a service together with its canary.
        let has_canary = [caller, callee]
            .iter()
            .any(|id| scene.change.after.canary_share(id.service()).is_some());
        if (thorough || has_changed)
            && !has_canary
            && explained.insert((caller.service(), callee.service()))
        {
            scene.eventually(|| {
                let output = scene.world.try_cli(
                    node,
                    &format!("explain {} {}:80", caller.service(), callee.service()),
                )?;
                let is_right = output.status.code() == Some(i32::from(!allowed.bars.is_empty()));
                let text = || format!("gets {allowed}, but {output:?}");
                scene.require(
                    Check::ExplainCall,
                    Subject::Service(callee.service()),
                    is_right,
                    text,
                )
            })?;
        }
    }
    Ok(())
}

/// Lets each task, or only one, resolve the tasks of another service.
fn names(scene: Scene, turn: usize, thorough: bool) -> Result<()> {
    let changed = scene.change.step.task().map(TaskId::service).filter(|_| !thorough);
    let calls = scene.after.keys().filter_map(|route| match (route.client, route.target) {
        (Client::Task(caller), Target::Task(callee))
            if changed.is_none_or(|name| name == callee.service()) =>
        {
            Some((caller, *route))
        }
        _ => None,
    });
    let calls: BTreeMap<TaskId, Route> = calls.collect();
    let chosen =
        calls.iter().enumerate().filter(|(number, _)| thorough || *number == turn % calls.len());
    chosen
        .into_iter()
        .try_for_each(|(_, (caller, route))| scene.eventually(|| resolve(scene, *caller, *route)))
}

fn resolve(scene: Scene, caller: TaskId, route: Route) -> Result<()> {
    let state = scene.change.after;
    let name = route.service().context("the route leads to no service")?;
    let own: Vec<_> = state.tasks.iter().filter(|(id, _)| id.service() == name).collect();
    // DNS has last resorts of its own, and names a task with `--address` by that address.
    if own.iter().any(|(_, task)| task.is_external || task.is_mute || task.weight == 0)
        || own.iter().all(|(id, _)| !state.is_active(**id))
    {
        return Ok(());
    }
    let active = own.iter().filter(|(id, _)| state.is_active(**id));
    let due: BTreeSet<IpAddr> = active
        .filter_map(|(id, _)| scene.places.addresses.get(&Target::Task(**id)).copied())
        .collect();
    let resolved = BTreeSet::from_iter(scene.world.resolve(caller, &format!("tasks.{name}"))?);
    scene.require(Check::Names, Subject::Route(route), resolved == due, || {
        format!("resolves tasks.{name} to {resolved:?} instead of {due:?}")
    })
}

fn verify(scene: Scene, node: usize) -> Result<()> {
    let output = scene.world.try_cli(node, "verify")?;
    let is_right =
        output.status.success() || scene.change.after.causes().contains(&Cause::ClosedRelay);
    scene.require(Check::Verify, Subject::Cluster, is_right, || {
        format!("all clients are right, but {}", output.stdout)
    })
}

fn verify_ports(scene: Scene, node: usize) -> Result<()> {
    let state = scene.change.after;
    let output = scene.world.try_cli(node, "verify --ports")?;
    let text = || format!("`verify --ports` ends with {}: {}", output.status, output.stdout);
    let is_tested = |name: &Name| {
        state.is_dead(*name)
            && (!state.has(*name, Setting::AtFloating) || state.floating().is_some())
    };
    match Name::ALL.into_iter().find(is_tested) {
        Some(name) => scene.require(
            Check::VerifyPorts,
            Subject::Service(name),
            !output.status.success(),
            text,
        ),
        None => scene.require(
            Check::VerifyPorts,
            Subject::Cluster,
            output.status.success() || !state.causes().is_empty(),
            text,
        ),
    }
}

fn top(scene: Scene, flows: &Flows, node: usize) -> Result<()> {
    let state = scene.change.after;
    let top = scene.world.json(node, "top --no-stream")?;
    for name in counted_services(state) {
        let routes = flows.all().map(|flow| flow.route);
        let known = routes
            .filter(|route| {
                route.service() == Some(name)
                    && route.group().is_some()
                    && route.protocol == Protocol::Tcp
            })
            .count();
        let ports = rows(&top["ports"]).filter(|row| {
            row["port"]
                .as_str()
                .is_some_and(|port| port.ends_with(&format!(":{}/tcp", name.port())))
        });
        let shown: u64 = ports.filter_map(|row| row["open"].as_u64()).sum();
        scene.require(Check::Top, Subject::Service(name), shown >= known as u64, || {
            format!("has {known} open connections, and `top` shows {shown}")
        })?;
    }
    let regular =
        rows(&top["clients"]).find(|row| row["client"] == places::ranges(Group::Regular)[0]);
    let is_right = regular.is_none_or(|row| row["banned"] == state.is_banned(Group::Regular));
    scene.require(Check::Top, Subject::Cluster, is_right, || {
        format!("`top` is wrong about a ban: {regular:?}")
    })
}

/// Checks that the row of one client has its connections at all nodes, also those that an earlier agent has accepted.
fn top_client(scene: Scene, flows: &Flows, node: usize) -> Result<()> {
    let top = scene
        .world
        .json(node, &format!("top --no-stream {}", places::ranges(Group::Regular)[0]))?;
    for name in counted_services(scene.change.after) {
        let routes =
            flows.all().map(|flow| flow.route).filter(|route| route.service() == Some(name));
        let known = routes
            .filter(|route| route.group() == Some(Group::Regular) && route.ip == Ip::V4)
            .count();
        let port = format!(":{}/tcp", name.port());
        let own = rows(&top["clients"])
            .filter(|row| row["port"].as_str().is_some_and(|text| text.ends_with(&port)));
        let shown: u64 = own.filter_map(|row| row["open"].as_u64()).sum();
        scene.require(Check::Top, Subject::Service(name), shown >= known as u64, || {
            format!("has {known} open connections of one client, and `top` shows {shown}")
        })?;
    }
    Ok(())
}

/// Returns the services whose open connections stay, and are not Docker's.
fn counted_services(state: &State) -> impl Iterator<Item = Name> {
    state.services.keys().copied().filter(|name| {
        let is_dockers =
            state.is_swarm() && (state.has(*name, Setting::HostMode) || state.setup.has_modules);
        !is_dockers && !state.has(*name, Setting::IdleTimeout)
    })
}

/// Checks the counts of an outage in which all clients were held and then served. `since` is its beginning in Unix seconds.
pub(crate) fn outage_counts(scene: Scene, name: Name, since: u64, clients: usize) -> Result<()> {
    scene.eventually(|| {
        let events = scene.world.json(0, &format!("events {name} --since {since}"))?;
        let counts = rows(&events["events"]).filter(|event| event["code"] == "outage_clients");
        let counts: Vec<_> = counts.map(|event| &event["clients"]).collect();
        let sum =
            |key: &str| counts.iter().filter_map(|clients| clients[key].as_u64()).sum::<u64>();
        let is_right = sum("failed") == 0 && (1..=clients as u64).contains(&sum("held"));
        scene.require(Check::OutageCounts, Subject::Service(name), is_right, || {
            format!("has served all its {clients} clients, but counts {counts:?}")
        })
    })
}

/// Checks that no agent has taken its own change of a table, or the kernel's, for that of another program.
pub(crate) fn no_restoration(scene: Scene, node: usize) -> Result<()> {
    scene.eventually(|| {
        let events = scene.world.json(node, "events")?;
        let restored = rows(&events["events"]).find(|event| event["code"] == "table_restored");
        scene.require(Check::Restorations, Subject::Cluster, restored.is_none(), || {
            format!("no other program has changed a table, but the history has {restored:?}")
        })
    })
}
