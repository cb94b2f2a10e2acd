//! Checks all parts of the PROXY header, and the datagrams that have one.

use anyhow::{Context, Result};

use super::{ANSWER_TIMEOUT, Scene};
use crate::{
    model::{Group, Protocol, Route, Setting, Sight},
    probe::{Header, ProbeId, Prober},
    violation::{Check, Subject},
};

pub(crate) fn check(scene: Scene, prober: &mut Prober) -> Result<()> {
    for (&route, allowed) in scene.after {
        let has_header =
            allowed.is_open() && allowed.served.values().all(|sight| *sight == Sight::Header);
        if has_header && route.group() == Some(Group::Friends) && scene.touches(route) {
            scene.eventually(|| ask_twice(scene, prober, route))?;
        }
    }
    Ok(())
}

fn ask_twice(scene: Scene, prober: &mut Prober, route: Route) -> Result<()> {
    let has = |setting| route.service().is_some_and(|name| scene.change.after.has(name, setting));
    let first = prober.launch(scene.places, route)?.context("the route has no places")?;
    prober.wait_for(&[first], ANSWER_TIMEOUT)?;
    let socket = prober.take_socket(first).context("the probe has no socket")?;
    let due = Header {
        version: if has(Setting::ProxyV1) { 1 } else { 2 },
        source: socket.local_addr()?.as_socket().context("the probe has no address")?,
        destination: scene.places.destination(route).context("the route has no places")?,
    };
    require(scene, prober, first, Some(due))?;
    if route.protocol == Protocol::Udp {
        let second = prober.ask_again(route, Some(due.source.ip()), socket);
        prober.wait_for(&[second], ANSWER_TIMEOUT)?;
        let result =
            require(scene, prober, second, has(Setting::ProxyEveryDatagram).then_some(due));
        prober.forget(second);
        return result;
    }
    Ok(())
}

fn require(scene: Scene, prober: &Prober, id: ProbeId, due: Option<Header>) -> Result<()> {
    let probe = prober.get(id);
    let is_right = probe.answer().is_some_and(|answer| answer.header == due);
    scene.require(Check::Header, Subject::Route(probe.route), is_right, || {
        format!("{probe}, instead of {due:?}")
    })
}
