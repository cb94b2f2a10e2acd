//! Checks the limits for each client.

use std::{
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use anyhow::{Context, Result};

use super::{ANSWER_TIMEOUT, Scene, flows::Flows};
use crate::{
    model::{Group, Protocol, Route, Setting},
    probe::{ProbeId, Prober},
    violation::{Check, Subject},
};

/// The time for which connections above a limit have to stay without an answer.
const SILENCE: Duration = Duration::from_millis(150);

/// A client that tries to pass its limit.
struct Greedy {
    route: Route,
    address: IpAddr,
    /// The number of connections that it may open.
    left: usize,
}

pub(crate) fn check(scene: Scene, flows: &Flows, prober: &mut Prober) -> Result<()> {
    let state = scene.change.after;
    let limited = scene.after.iter().filter(|(route, allowed)| {
        let has_limit = |name| {
            let is_dockers = state.is_swarm() && state.has(name, Setting::HostMode);
            state.services[&name].has_limit() && !is_dockers
        };
        // The fast path and the relay count separately (docs/edge-cases.md#how-limits-are-counted).
        allowed.has_one_plane()
            && matches!(route.group(), Some(Group::Friends | Group::Vpn))
            && route.entry().is_some()
            && route.service().is_some_and(has_limit)
            && scene.touches(**route)
    });
    let mut clients = Vec::new();
    scene.eventually(|| {
        clients.clear();
        for (&route, _) in limited.clone() {
            let known = flows.limited_client(route);
            let address =
                known.or(prober.next_source(route)).context("the client has no address")?;
            clients.push(Greedy {
                route,
                address,
                left: Setting::LIMIT - usize::from(known.is_some()),
            });
        }
        exhaust(scene, prober, &clients)
    })?;

    // Closed connections make room for others, but not under a limit of the rate.
    clients.retain(|client| client.route.protocol == Protocol::Tcp);
    let has_rate = |client: &mut Greedy| {
        client.route.service().is_some_and(|name| state.has(name, Setting::LimitRate))
    };
    let spent = clients.extract_if(.., has_rate).map(|client| Greedy { left: 0, ..client });
    // This has no second try, because the first would use up a rate that was wrongly renewed.
    exhaust(scene, prober, &spent.collect::<Vec<_>>())?;
    scene.eventually(|| exhaust(scene, prober, &clients))?;
    clients.iter().try_for_each(|client| burst(scene, prober, client.route))
}

/// Lets a new client open many connections at the same moment. The limit is in force by now, so this has no second try.
fn burst(scene: Scene, prober: &mut Prober, route: Route) -> Result<()> {
    if route.service().is_none_or(|name| !scene.change.after.has(name, Setting::LimitConnections)) {
        return Ok(());
    }
    let source = prober.next_source(route);
    let mut ids = Vec::new();
    for _ in 0..2 * Setting::LIMIT {
        ids.extend(prober.launch_from(scene.places, route, source)?);
    }
    prober.wait_for(&ids, SILENCE / 3)?;
    let served = ids.iter().filter(|id| prober.get(**id).answer().is_some()).count();
    for id in ids {
        prober.close(id);
    }
    scene.require(Check::Burst, Subject::Route(route), served <= Setting::LIMIT, || {
        format!("has {served} connections at once")
    })
}

/// Lets each client open as many connections as it may, and then some more. Closes them all.
fn exhaust(scene: Scene, prober: &mut Prober, clients: &[Greedy]) -> Result<()> {
    let mut attempts: Vec<Vec<ProbeId>> = vec![Vec::new(); clients.len()];
    for count in 0..Setting::LIMIT + 2 {
        let mut allowed = Vec::new();
        for (client, own) in clients.iter().zip(&mut attempts) {
            let source = match client.address {
                // All addresses of a /64 are one client.
                IpAddr::V6(address) => {
                    Ipv6Addr::from_bits(address.to_bits() | (count as u128) << 61).into()
                }
                address @ IpAddr::V4(_) => address,
            };
            let id = prober.launch_from(scene.places, client.route, Some(source))?;
            own.extend(id);
            allowed.extend(id.filter(|_| count < client.left));
        }
        // Only a completed handshake counts.
        prober.wait_for(&allowed, ANSWER_TIMEOUT)?;
    }
    prober.wait_for(&attempts.concat(), SILENCE)?;
    // The waiting attempts end first, so that none takes the room of another.
    for id in attempts.concat().into_iter().rev() {
        prober.close(id);
    }
    clients.iter().zip(attempts).try_for_each(|(Greedy { route, left, .. }, own)| {
        let served: Vec<bool> = own.iter().map(|id| prober.get(*id).answer().is_some()).collect();
        let is_right =
            served.iter().enumerate().all(|(count, is_served)| *is_served == (count < *left));
        scene.require(Check::Limit, Subject::Route(*route), is_right, || {
            format!("may open {left} more connections, and these attempts were served: {served:?}")
        })
    })
}
