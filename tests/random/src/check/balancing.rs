//! Checks the choice of a task: shares, hashes and least connections.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};

use super::{ANSWER_TIMEOUT, Scene};
use crate::{
    model::{Entry, Group, Ip, Name, Outcomes, Protocol, Route, Server, Setting, State, Target},
    probe::{ProbeId, Prober},
    violation::{Check, Subject},
};

const SAMPLES: usize = 24;
/// The greatest difference between a task's share of the samples and its due.
const TOLERANCE: f64 = 0.17;
/// The time within which the fast path learns that a connection has closed.
const RECOUNT: Duration = Duration::from_millis(1200);

/// Checks the routes that the step concerns. The check of least connections takes time, so `turn` chooses one route for it.
pub(crate) fn check(scene: Scene, prober: &mut Prober, turn: usize) -> Result<()> {
    let state = scene.change.after;
    let mut by_load = Vec::new();
    for (&route, allowed) in scene.after.iter().filter(|(route, allowed)| {
        allowed.is_open() && allowed.served.len() > 1 && scene.touches(**route)
    }) {
        let Some(name) = route.service().filter(|_| allowed.exception.is_none()) else { continue };
        let is_friend = route.group() == Some(Group::Friends) && route.entry().is_some();
        let is_hashed = state.has(name, Setting::SourceHash);
        let is_sampled = is_friend && (route.protocol == Protocol::Tcp || route.ip == Ip::V4)
            || route.target == Target::Vip(name) && route.protocol == Protocol::Tcp && !is_hashed;
        let is_by_load =
            state.has(name, Setting::LeastConnections) && state.canary_share(name).is_none();
        if is_sampled && !is_by_load {
            scene.eventually(|| shares(scene, prober, route, name, allowed))?;
        }
        // The agent counts the connections (docs/limits.md#a-node-without-an-agent).
        if is_by_load
            && route.entry().is_some_and(|node| state.has_agent(node))
            && is_friend
            && route.protocol == Protocol::Tcp
            && allowed.has_one_plane()
            && !state.has(name, Setting::IdleTimeout)
        {
            by_load.push(route);
        }
        if is_hashed && is_friend {
            let first = Route {
                target: Target::Port(name, Entry::Node(0)),
                protocol: Protocol::Tcp,
                ..route
            };
            let other = &scene.after[&first];
            if route != first
                && other.is_open()
                && other.exception.is_none()
                && other.served.keys().eq(allowed.served.keys())
            {
                scene.eventually(|| same_task(scene, prober, [route, first]))?;
            }
        }
    }
    let chosen = by_load.get(turn % by_load.len().max(1));
    chosen
        .into_iter()
        .try_for_each(|route| scene.eventually(|| least_connections(scene, prober, *route)))
}

fn shares(
    scene: Scene,
    prober: &mut Prober,
    route: Route,
    name: Name,
    allowed: &Outcomes,
) -> Result<()> {
    let ids =
        (0..SAMPLES).map(|_| prober.launch(scene.places, route)).collect::<Result<Vec<_>>>()?;
    let servers = answers(prober, &ids.into_iter().flatten().collect::<Vec<_>>())?;
    let due = due_shares(scene.change.after, name, allowed);
    let is_right = due.iter().all(|(server, share)| {
        let count = servers.iter().filter(|other| **other == server.to_string()).count();
        (count > 0 || *share < 1.0 / 8.0)
            && (count as f64 / SAMPLES as f64 - share).abs() <= TOLERANCE
    });
    scene.require(Check::Shares, Subject::Route(route), is_right, || {
        format!("got {servers:?} instead of {due:?}")
    })
}

/// Returns each task's share of the connections.
fn due_shares(state: &State, name: Name, allowed: &Outcomes) -> BTreeMap<Server, f64> {
    let tasks =
        state.tasks_behind(name).filter(|id| allowed.served.contains_key(&Server::Task(*id)));
    let weights: Vec<_> = tasks.map(|id| (id, f64::from(state.tasks[&id].weight))).collect();
    let total = |side: Name| {
        weights.iter().filter(|(id, _)| id.service() == side).map(|(_, weight)| weight).sum::<f64>()
    };
    let share_of = |side: Name| match state.canary_share(name) {
        Some(percent) if total(name) > 0.0 && total(Name::Next) > 0.0 => {
            f64::from(if side == name { 100 - percent } else { percent }) / 100.0
        }
        _ => 1.0,
    };
    weights
        .iter()
        .map(|(id, weight)| {
            (Server::Task(*id), weight / total(id.service()) * share_of(id.service()))
        })
        .collect()
}

/// Opens many connections, and closes those of one task. That task then has to get the next ones.
fn least_connections(scene: Scene, prober: &mut Prober, route: Route) -> Result<()> {
    let connect = |prober: &mut Prober| {
        let id = prober.launch(scene.places, route)?.context("the route has no places")?;
        prober.wait_for(&[id], ANSWER_TIMEOUT).map(|()| id)
    };
    let mut by_server: BTreeMap<Option<String>, Vec<ProbeId>> = BTreeMap::new();
    for _ in 0..SAMPLES {
        let id = connect(prober)?;
        by_server
            .entry(prober.get(id).answer().map(|answer| answer.server.clone()))
            .or_default()
            .push(id);
    }
    let (idle, closed) =
        by_server.iter().max_by_key(|(_, own)| own.len()).context("no connection was opened")?;
    answers(prober, closed)?;
    prober.drive(RECOUNT)?;
    let next = (0..4).map(|_| connect(prober)).collect::<Result<Vec<_>>>()?;
    let servers = answers(prober, &next)?;
    for id in by_server.values().flatten() {
        prober.close(*id);
    }
    let is_right =
        servers.len() == next.len() && servers.iter().all(|server| Some(server) == idle.as_ref());
    scene.require(Check::LeastConnections, Subject::Route(route), is_right, || {
        format!("got {servers:?}, although {idle:?} has the fewest connections")
    })
}

/// Checks that each of some clients gets the same task on both routes.
fn same_task(scene: Scene, prober: &mut Prober, routes: [Route; 2]) -> Result<()> {
    for _ in 0..SAMPLES / 3 {
        let source = prober.next_source(routes[0]);
        let ids = routes
            .iter()
            .map(|route| prober.launch_from(scene.places, *route, source))
            .collect::<Result<Vec<_>>>()?;
        let servers = answers(prober, &ids.into_iter().flatten().collect::<Vec<_>>())?;
        let is_right = matches!(&servers[..], [first, second] if first == second);
        scene.require(Check::SourceHash, Subject::Route(routes[0]), is_right, || {
            format!("and with TCP at n1 got {servers:?}")
        })?;
    }
    Ok(())
}

/// Returns the servers that have answered some probes, and closes these.
fn answers(prober: &mut Prober, ids: &[ProbeId]) -> Result<Vec<String>> {
    prober.wait_for(ids, ANSWER_TIMEOUT)?;
    let servers =
        ids.iter().filter_map(|id| Some(prober.get(*id).answer()?.server.clone())).collect();
    for id in ids {
        prober.close(*id);
    }
    Ok(servers)
}
