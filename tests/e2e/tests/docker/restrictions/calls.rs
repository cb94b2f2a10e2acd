//! The cells about calls between services.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::PATIENCE;
use portolan_testbed::Protocol;

use super::{
    cells::{Cell, Restriction, Way},
    scene::{NAMED, Scene, UNNAMED, faults, is_served},
};

struct Call<'a> {
    cell: Cell,
    caller: &'a str,
    netns: PathBuf,
    target: &'a str,
    to: SocketAddr,
    protocol: Protocol,
    is_allowed: bool,
}

/// Returns what is wrong.
pub(super) fn judge(scene: &Scene) -> Result<Vec<String>> {
    let (allowed, forbidden): (Vec<_>, Vec<_>) =
        calls(scene)?.into_iter().partition(|call| call.is_allowed);
    let mut found = faults(&allowed, PATIENCE, |call| call.check(scene));
    // The allowed calls are served, so the rules have arrived. A forbidden one gets no second try.
    found.extend(faults(&forbidden, Duration::ZERO, |call| call.check(scene)));
    Ok(found)
}

fn calls(scene: &Scene) -> Result<Vec<Call<'_>>> {
    let mut calls = Vec::new();
    for service in scene.services.iter().filter(|service| service.cell.is_of_calls()) {
        let cell = service.cell;
        for (peers, is_allowed) in [(NAMED, true), (UNNAMED, false)] {
            let (peer, _) = peers[usize::from(cell.way == Way::Relay)];
            let (caller, target) = match cell.restriction {
                Restriction::From => (peer, &*service.name),
                _ => (&*service.name, peer),
            };
            let netns = scene.netns(caller)?;
            let to = SocketAddr::new(scene.address(target, cell.way == Way::TaskAddress)?, 80);
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                calls.push(Call {
                    cell,
                    caller,
                    netns: netns.clone(),
                    target,
                    to,
                    protocol,
                    is_allowed,
                });
            }
        }
    }
    Ok(calls)
}

impl Call<'_> {
    fn check(&self, scene: &Scene) -> Result<()> {
        let Self { cell, caller, target, to, protocol, is_allowed, .. } = self;
        let got = is_served(&self.netns, *to, *protocol, *is_allowed)?;
        ensure!(got == *is_allowed, "{cell:?}: {caller} is served at {to}/{protocol}: {got}");

        let explained =
            scene.cluster.try_cli(0, &["explain", caller, &format!("{target}:80/{protocol}")])?;
        let expected = Some(i32::from(!is_allowed));
        ensure!(
            explained.status.code() == expected,
            "{cell:?}: {}{}",
            explained.stdout,
            explained.stderr
        );
        Ok(())
    }
}
