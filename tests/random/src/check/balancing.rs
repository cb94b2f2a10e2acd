//! The checks that need several connections: shares, hashes and limits.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use anyhow::Result;

use super::{Scene, flows::Flows};
use crate::{
    model::{
        Client, Entry, Group, Ip, Name, Outcomes, Protocol, Route, Server, Setting, State, Target,
    },
    probe::{ProbeId, Prober},
    violation::{Check, Subject},
};

const SAMPLES: usize = 16;
/// The greatest difference between a task's share of the samples and its due.
const TOLERANCE: f64 = 0.19;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which connections above a limit have to stay without an answer.
const SILENCE: Duration = Duration::from_millis(150);

pub(crate) fn check(scene: Scene, flows: &Flows, prober: &mut Prober) -> Result<()> {
    let state = scene.change.after;
    for (&route, allowed) in
        scene.after.iter().filter(|(route, allowed)| allowed.is_open() && scene.touches(**route))
    {
        let Some(name) = route.service().filter(|_| allowed.exception.is_none()) else { continue };
        let is_friend = route.group() == Some(Group::Friends) && route.entry().is_some();
        let is_hashed = state.has(name, Setting::SourceHash);
        let is_sampled = is_friend && (route.protocol == Protocol::Tcp || route.ip == Ip::V4)
            || route.target == Target::Vip(name) && route.protocol == Protocol::Tcp && !is_hashed;
        if is_sampled && allowed.served.len() > 1 && !state.has(name, Setting::LeastConnections) {
            scene.eventually(|| shares(scene, prober, route, name, allowed))?;
        }
        let is_dockers = state.is_swarm() && state.has(name, Setting::HostMode);
        // The fast path and the relay count separately.
        let has_one_plane =
            allowed.served.values().all(|sight| Some(sight) == allowed.served.values().next());
        if is_friend
            && route.protocol == Protocol::Tcp
            && state.services[&name].has_limit()
            && has_one_plane
            && !is_dockers
        {
            scene.eventually(|| limit(scene, prober, route, flows.limited_client(route)))?;
        }
        if is_hashed && route.client == Client::Outside(Group::Regular) && route.entry().is_some() {
            let first = Route { target: Target::Port(name, Entry::Node(0)), ..route };
            let other = &scene.after[&first];
            if route != first && other.is_open() && other.served.keys().eq(allowed.served.keys()) {
                scene.eventually(|| same_task(scene, prober, [route, first]))?;
            }
        }
    }
    Ok(())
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
        count > 0 && (count as f64 / SAMPLES as f64 - share).abs() <= TOLERANCE
    });
    scene.require(Check::Shares, Subject::Route(route), is_right, || {
        format!("got {servers:?} instead of {due:?}")
    })
}

/// Returns each task's share of the connections. If both sides of a canary are allowed, each gets half.
fn due_shares(state: &State, name: Name, allowed: &Outcomes) -> BTreeMap<Server, f64> {
    let tasks =
        state.tasks_behind(name).filter(|id| allowed.served.contains_key(&Server::Task(*id)));
    let weights: Vec<_> = tasks.map(|id| (id, f64::from(state.tasks[&id].weight))).collect();
    let total = |side: Name| {
        weights.iter().filter(|(id, _)| id.service() == side).map(|(_, weight)| weight).sum::<f64>()
    };
    let sides = Name::ALL.into_iter().filter(|side| total(*side) > 0.0).count() as f64;
    weights
        .iter()
        .map(|(id, weight)| (Server::Task(*id), weight / total(id.service()) / sides))
        .collect()
}

/// Lets a client open as many connections as its limit allows, and then some more. `known` is a client that has one already.
fn limit(scene: Scene, prober: &mut Prober, route: Route, known: Option<IpAddr>) -> Result<()> {
    let left = Setting::LIMIT - usize::from(known.is_some());
    let source = known.or(prober.next_source(route));
    let mut ids = Vec::new();
    for count in 0..2 * Setting::LIMIT {
        // Only a completed handshake counts.
        if count <= left {
            prober.wait_for(&ids, ANSWER_TIMEOUT)?;
        }
        ids.extend(prober.launch_from(scene.places, route, source)?);
    }
    prober.wait_for(&ids, SILENCE)?;
    let served: Vec<bool> = ids.iter().map(|id| prober.get(*id).answer().is_some()).collect();
    for id in ids {
        prober.close(id);
    }
    let is_right = served.iter().enumerate().all(|(count, is_served)| *is_served == (count < left));
    scene.require(Check::Limit, Subject::Route(route), is_right, || {
        format!("may open {left} more connections, and was served so: {served:?}")
    })
}

fn same_task(scene: Scene, prober: &mut Prober, routes: [Route; 2]) -> Result<()> {
    let ids = routes
        .iter()
        .cycle()
        .take(4)
        .map(|route| prober.launch(scene.places, *route))
        .collect::<Result<Vec<_>>>()?;
    let servers = answers(prober, &ids.into_iter().flatten().collect::<Vec<_>>())?;
    let is_right = servers.len() == 4 && servers.iter().all(|server| *server == servers[0]);
    scene.require(Check::SourceHash, Subject::Route(routes[0]), is_right, || {
        format!("and at n1 got {servers:?}")
    })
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
