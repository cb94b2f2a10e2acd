//! Checks that idle flows end after their timeouts, and that busy ones do not.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    mem::{self, MaybeUninit},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::wait_until;
use socket2::Socket;

use super::{ANSWER_TIMEOUT, Scene};
use crate::{
    model::{Fate, Flow, Group, Protocol, Route, Setting, State, manual},
    probe::Prober,
    violation::{Check, Subject},
};

/// The age at which a flow is checked. It is far above [`Setting::IDLE_TIMEOUT`], and far below the default for UDP.
const AGE: Duration = Duration::from_secs(8);
/// The time that an agent then has to forget a UDP flow. The fast path's flows are read every ten seconds.
const FORGETTING: Duration = Duration::from_secs(12);

/// The flows that are left alone while other steps go on.
#[derive(Default)]
pub(crate) struct Idle {
    flows: BTreeMap<Route, (Flow, Socket, Instant)>,
    has_checked_busy: bool,
    /// True once the test has made sure that `flows` lists a UDP flow before its end.
    has_seen_listed: bool,
}

impl Idle {
    pub(crate) fn check(&mut self, scene: Scene, prober: &mut Prober) -> Result<()> {
        let state = scene.change.after;
        self.flows.retain(|route, (flow, ..)| {
            has_timeout(state, *route)
                && matches!(
                    scene.change.fate(*flow),
                    Fate::MayEnd(manual::OPTIONS) | Fate::Ends(manual::OPTIONS)
                )
        });
        for (route, (_, socket, _)) in
            self.flows.extract_if(.., |_, (.., used)| used.elapsed() > AGE)
        {
            wait_until(FORGETTING, "the idle flow ends", || {
                let has_ended = has_ended(scene, route, &socket)?;
                scene
                    .require(Check::Idle, Subject::Route(route), has_ended, || {
                        "still has its idle flow".to_owned()
                    })
                    .map(Some)
            })?;
        }
        for (&route, allowed) in scene.after {
            let is_new =
                allowed.is_open() && scene.touches(route) && !self.flows.contains_key(&route);
            if is_new && route.group() == Some(Group::Friends) && has_timeout(state, route) {
                let id = prober.launch(scene.places, route)?.context("the route has no places")?;
                prober.wait_for(&[id], ANSWER_TIMEOUT)?;
                if let Some((flow, socket)) =
                    prober.get(id).flow_among(allowed).zip(prober.take_socket(id))
                {
                    if route.protocol == Protocol::Udp
                        && !mem::replace(&mut self.has_seen_listed, true)
                    {
                        let is_listed = !has_ended(scene, route, &socket)?;
                        let is_late = prober.get(id).launched.elapsed() > Setting::IDLE_TIMEOUT;
                        ensure!(
                            is_listed || is_late,
                            "{route}: `flows` does not list the new flow"
                        );
                    }
                    self.flows.insert(route, (flow, socket, Instant::now()));
                }
            }
        }
        self.keep_first_busy(scene, prober)
    }

    /// Uses the first TCP connections of a trace for longer than their timeout.
    fn keep_first_busy(&mut self, scene: Scene, prober: &mut Prober) -> Result<()> {
        if self.has_checked_busy || self.flows.keys().all(|route| route.protocol != Protocol::Tcp) {
            return Ok(());
        }
        self.has_checked_busy = true;
        let end = Instant::now() + 2 * Setting::IDLE_TIMEOUT;
        while Instant::now() < end {
            for (&route, (_, socket, used)) in
                self.flows.iter_mut().filter(|(route, _)| route.protocol == Protocol::Tcp)
            {
                let id = prober.ask_again(route, None, socket.try_clone()?);
                prober.wait_for(&[id], ANSWER_TIMEOUT)?;
                let probe = prober.get(id);
                // A machine that stalls makes the connection idle.
                let has_stalled = probe.launched - *used > Setting::IDLE_TIMEOUT * 2 / 3;
                scene.require(
                    Check::Busy,
                    Subject::Route(route),
                    has_stalled || probe.answer().is_some(),
                    || format!("had a busy connection, which {probe}"),
                )?;
                prober.forget(id);
                if has_stalled {
                    return Ok(());
                }
                *used = Instant::now();
            }
            prober.drive(Setting::IDLE_TIMEOUT / 6)?;
        }
        Ok(())
    }
}

/// Returns true if a running agent applies a short timeout to the flows of a route.
fn has_timeout(state: &State, route: Route) -> bool {
    let setting = if route.protocol == Protocol::Tcp {
        Setting::IdleTimeout
    } else {
        Setting::UdpIdleTimeout
    };
    state.away.is_none()
        && route.entry().is_some()
        && !state.is_dockers(route)
        && route.service().is_some_and(|name| state.has(name, setting))
}

/// Finds out whether a flow has ended, without a packet that would renew it.
fn has_ended(scene: Scene, route: Route, socket: &Socket) -> Result<bool> {
    if route.protocol == Protocol::Tcp {
        return Ok(!socket
            .peek(&mut [MaybeUninit::uninit()])
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
    }
    let (node, name) =
        route.entry().zip(route.service()).context("the route has no published port")?;
    let client = socket.local_addr()?.as_socket().context("the flow has no address")?;
    let listed =
        scene.world.try_cli(node, &format!("flows --service {name} --limit 10000"))?.success()?;
    Ok(!listed.stdout.contains(&client.to_string()))
}
