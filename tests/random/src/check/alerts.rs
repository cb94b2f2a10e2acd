//! Compares `/readyz` and the metrics behind the critical alerts with what the clients get.

use anyhow::Result;

use super::Scene;
use crate::{
    model::{Absence, Cause, Name, Step},
    violation::{Check, Subject},
};

pub(crate) fn check(scene: Scene, node: usize) -> Result<()> {
    let state = scene.change.after;
    let needs_manager = state.services.keys().any(|name| state.is_unscheduled(*name));
    scene.eventually(|| alerts(scene, if needs_manager { 0 } else { node }))
}

fn alerts(scene: Scene, node: usize) -> Result<()> {
    let state = scene.change.after;
    let metrics = scene.world.metrics(node)?;
    let value = |series: &str| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(series)?.rsplit(' ').next()?.parse::<i64>().ok())
    };
    let is_paged =
        |name: Name| value(&format!("portolan_service_down{{service=\"{name}\"}}")) == Some(1);
    for &name in state.services.keys() {
        let is_dead = state.is_dead(name) || node == 0 && state.is_unscheduled(name);
        let is_right =
            if is_dead { is_paged(name) } else { !state.is_served(name) || !is_paged(name) };
        let text = || {
            format!(
                "is {}, and its alert says the opposite",
                if is_dead { "dead" } else { "served" }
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
    let status = scene.world.get(node, "readyz")?.status;
    scene.require(
        Check::Alerts,
        Subject::Cluster,
        (status == 200) == (ready == Some(1)),
        || format!("n{} has portolan_node_ready {ready:?}, and /readyz says {status}", node + 1),
    )?;
    let down = value("portolan_gossip_members{state=\"down\"}");
    let is_right = match state.away.as_ref().map(|away| away.absence) {
        None | Some(Absence::Left) => down == Some(0),
        Some(Absence::Killed) if matches!(scene.change.step, Step::Halt(..)) => down == Some(1),
        Some(_) => true,
    };
    scene.require(Check::Alerts, Subject::Cluster, is_right, || {
        format!("n{} counts {down:?} members as down", node + 1)
    })?;
    let holders = value("portolan_address_holders{");
    let is_right = holders == state.floating().map(|_| 1);
    scene.require(Check::Alerts, Subject::Cluster, is_right, || {
        format!("portolan_address_holders is {holders:?}")
    })
}
