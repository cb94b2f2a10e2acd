//! The flows that stay open from one step to the next.

use std::{
    collections::BTreeMap,
    mem,
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use socket2::Socket;

use super::Scene;
use crate::{
    known::Judge,
    model::{Fate, Flow, Group, Protocol, Route, Setting, State, Transition},
    probe::{ProbeId, Prober},
    violation::{Check, Subject},
};

/// The time after which a UDP flow may have been forgotten. The default `udp_idle_timeout` is 30 s.
const UDP_LIFETIME: Duration = Duration::from_secs(20);
/// The time that a surviving connection has for its answer. It covers several retransmissions.
const TCP_TIMEOUT: Duration = Duration::from_secs(20);
const UDP_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for which a flow that has ended has to stay without an answer.
const SILENCE: Duration = Duration::from_millis(700);

/// One open flow for each route that has to be served.
#[derive(Default)]
pub(crate) struct Flows(BTreeMap<Route, Open>);

struct Open {
    flow: Flow,
    source: Option<IpAddr>,
    socket: Socket,
    used: Instant,
    /// True if `client_connections` has applied to it from its beginning, on the plane that new clients take.
    is_counted: bool,
}

impl Open {
    fn subject(&self) -> Subject {
        let Flow { route, is_fast, .. } = self.flow;
        if is_fast || self.source.is_none() {
            Subject::Route(route)
        } else {
            Subject::RelayedFlow(route)
        }
    }

    fn may_be_forgotten(&self) -> bool {
        self.flow.route.protocol == Protocol::Udp && self.used.elapsed() > UDP_LIFETIME
    }
}

fn counts_connections(state: &State, route: Route) -> bool {
    route.protocol == Protocol::Tcp
        && route.service().is_some_and(|name| {
            state.has(name, Setting::LimitConnections)
                && !state.has(name, Setting::LimitRate)
                && !state.has(name, Setting::IdleTimeout)
        })
}

impl Flows {
    pub(crate) fn all(&self) -> impl Iterator<Item = Flow> {
        self.0.values().map(|open| open.flow)
    }

    /// Returns true if the step drains the task of some flow slowly.
    pub(crate) fn has_draining(&self, change: Transition) -> bool {
        self.all().any(|flow| change.drains_slowly(flow))
    }

    /// Checks that these flows are still with their tasks, unless the drain that began after `start` may be over.
    pub(crate) fn check_draining(
        &self,
        change: Transition,
        judge: &Judge,
        prober: &mut Prober,
        start: Instant,
    ) -> Result<()> {
        let draining = self
            .0
            .values()
            .filter(|open| change.drains_slowly(open.flow) && !open.may_be_forgotten());
        let asked = ask(prober, draining.clone())?;
        prober.wait_for(&asked, SILENCE)?;
        let is_in_time = start.elapsed() < Setting::LONG_DRAIN;
        for (open, id) in draining.zip(asked) {
            let probe = prober.get(id);
            let Flow { route, server, .. } = open.flow;
            let has_stayed = probe.is_waiting()
                || probe.answer().is_some_and(|answer| answer.server == server.to_string());
            let text = || format!("had an open flow with {server}, which {probe} during the drain");
            judge.require(
                change,
                Check::DrainWaits,
                Subject::Route(route),
                has_stayed || !is_in_time,
                text,
            )?;
            prober.forget(id);
        }
        Ok(())
    }

    /// Returns the client of a route's open connection, if that has counted against a limit ever since it began.
    pub(crate) fn limited_client(&self, route: Route) -> Option<IpAddr> {
        self.0.get(&route).filter(|open| open.is_counted)?.source
    }

    /// Checks the fate of each flow, and keeps the survivors.
    pub(crate) fn check(&mut self, scene: Scene, prober: &mut Prober) -> Result<()> {
        let mut surviving = Vec::new();
        let mut ending = Vec::new();
        for (route, open) in mem::take(&mut self.0) {
            match scene.change.fate(open.flow) {
                _ if open.may_be_forgotten() || !scene.after.contains_key(&route) => {}
                Fate::Survives => surviving.push(open),
                Fate::Ends(heading) => ending.push((open, heading)),
                Fate::MayEnd(_) => {}
            }
        }

        let asked = ask(prober, surviving.iter())?;
        let is_awaited = |open: &Open| {
            open.flow.route.protocol == Protocol::Tcp
                && !scene.judge.excuses(scene.change, Check::FlowSurvives, &open.subject())
        };
        let connections = surviving.iter().zip(&asked).filter(|(open, _)| is_awaited(open));
        let connections: Vec<ProbeId> = connections.map(|(_, id)| *id).collect();
        prober.wait_for(&connections, TCP_TIMEOUT)?;
        prober.wait_for(&asked, UDP_TIMEOUT)?;
        for (open, id) in surviving.into_iter().zip(asked) {
            let probe = prober.get(id);
            let Flow { route, server, .. } = open.flow;
            let has_survived =
                probe.answer().is_some_and(|answer| answer.server == server.to_string());
            let text = || format!("had an open flow with {server}, which {probe}");
            scene.require(Check::FlowSurvives, open.subject(), has_survived, text)?;
            prober.forget(id);
            if has_survived {
                let is_counted = open.is_counted
                    && counts_connections(scene.change.after, route)
                    && scene.before[&route] == scene.after[&route];
                self.0.insert(route, Open { used: Instant::now(), is_counted, ..open });
            }
        }

        scene.eventually(|| {
            let asked = ask(prober, ending.iter().map(|(open, _)| open))?;
            prober.wait_for(&asked, SILENCE)?;
            let results = ending.iter().zip(&asked).map(|((open, heading), id)| {
                let probe = prober.get(*id);
                let text = || format!("still has an open flow, which {probe}; see {heading}");
                scene.require(Check::FlowEnds, open.subject(), probe.answer().is_none(), text)
            });
            let result = results.collect();
            for id in asked {
                prober.forget(id);
            }
            result
        })?;
        // Otherwise the kernel would keep sending the last request, also after the next step has let the client in.
        ending.iter().try_for_each(|(open, _)| {
            open.socket.set_linger(Some(Duration::ZERO)).context("SO_LINGER")
        })
    }

    /// Keeps the sockets of these probes, on the routes that have no open flow.
    pub(crate) fn replenish(
        &mut self,
        scene: Scene,
        prober: &mut Prober,
        latest: &BTreeMap<Route, ProbeId>,
    ) {
        for (&route, &id) in latest {
            let probe = prober.get(id);
            let allowed = &scene.after[&route];
            let is_wanted =
                route.protocol == Protocol::Tcp || route.group() != Some(Group::Regular);
            let Some(flow) = probe.flow_among(allowed).filter(|_| allowed.is_open() && is_wanted)
            else {
                continue;
            };
            let source = probe.source;
            let used = probe.launched;
            if let Some(socket) = prober.take_socket(id) {
                // The first round of a step may come before a new limit is in force.
                let is_counted = [scene.change.before, scene.change.after]
                    .iter()
                    .all(|state| counts_connections(state, route));
                // A limit needs a flow that it has counted.
                if is_counted && self.limited_client(route).is_none() {
                    self.0.remove(&route);
                }
                self.0.entry(route).or_insert(Open { flow, source, socket, used, is_counted });
            }
        }
    }
}

fn ask<'a>(prober: &mut Prober, flows: impl Iterator<Item = &'a Open>) -> Result<Vec<ProbeId>> {
    flows
        .map(|open| Ok(prober.ask_again(open.flow.route, open.source, open.socket.try_clone()?)))
        .collect()
}
