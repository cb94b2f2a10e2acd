//! Switches the encryption of Docker's own overlay networks.

use std::{sync::Arc, time::Duration};

use portolan_model::{DockerGoal, DockerPart, DockerPhase, DockerSetting, Node, Snapshot};
use tokio::time::timeout;

use super::{CONFIRM_TIMEOUT, Cluster, LISTED, OVERTAKEN, SwitchError, absentees, unchanged};
use crate::{
    docker_overlays::guessing_nodes,
    report::docker::{UNREAD, nodes_with_other_ports, unfit_nodes},
};

/// The longest wait for all nodes to pass their phases. Each may first wait for a handshake.
const PHASES_TIMEOUT: Duration = Duration::from_mins(1);
const UNFINISHED: &str = "it has not finished the switch";
/// A cause that `portolan status` shows only while Docker's networks should be encrypted.
const HIDDEN: &str =
    "if Docker has its own --exec-root on such a node, first run any container there";

/// Asks the nodes whether they can, runs `tunnel` to turn the overlay's encryption on, and then switches.
pub(super) async fn turn_on(
    cluster: &impl Cluster,
    tunnel: impl Future<Output = Result<(), SwitchError>>,
) -> Result<(), SwitchError> {
    let mut setting = cluster.inputs().snapshot().docker_setting();
    if setting.goal != DockerGoal::On {
        let obstacles = absentees(cluster).lines;
        if !obstacles.is_empty() {
            return Err(unchanged(obstacles));
        }
        let before = if setting.goal == DockerGoal::Off { setting.goal } else { DockerGoal::Unset };
        let survey = advance(cluster, setting.next(DockerGoal::Survey)).await?;
        let has_answered = |part: DockerPart| part.end.is_some() || part.unfit.is_some();
        let late = laggards(cluster, survey, has_answered, CONFIRM_TIMEOUT).await?;
        let mut obstacles = lines(&late, UNREAD);
        if !late.is_empty() {
            obstacles.push(HIDDEN.to_owned());
            obstacles.extend(guessing_nodes(&cluster.inputs().snapshot()).take(LISTED).map(
                |node| {
                    format!(
                        "node {}: its agent may misread Docker's networks; upgrade it",
                        node.name
                    )
                },
            ));
        }
        obstacles.extend(unfit_nodes(&cluster.inputs().snapshot(), late.is_empty()));
        let done = if obstacles.is_empty() { tunnel.await } else { Err(unchanged(obstacles)) };
        let goal = if done.is_ok() { DockerGoal::On } else { before };
        setting = advance(cluster, survey.next(goal)).await?;
        done?;
    }
    let is_done = |part: DockerPart| part.unfit.is_some() || part.refuses_all;
    let mut errors = lines(&laggards(cluster, setting, is_done, PHASES_TIMEOUT).await?, UNFINISHED);
    errors.extend(nodes_with_other_ports(&cluster.inputs().snapshot()));
    finished("on", errors)
}

/// `force` overrides the nodes that are away, and does not fail for those that are late.
pub(super) async fn turn_off(cluster: &impl Cluster, force: bool) -> Result<(), SwitchError> {
    let snapshot = cluster.inputs().snapshot();
    let encrypts =
        |node: &&Arc<Node>| node.docker_part().is_some_and(|it| it.phase >= DockerPhase::Sending);
    let away: Vec<String> = snapshot.away.values().filter(encrypts).map(|node| {
        format!(
            "node {}: its agent is unreachable, and its containers would be cut off until it is back or the node reboots; start it, or add --force",
            node.name
        )
    }).collect();
    if !force && !away.is_empty() {
        return Err(unchanged(away));
    }
    let setting = advance(cluster, snapshot.docker_setting().next(DockerGoal::Off)).await?;
    let is_done = |part: DockerPart| part.phase == DockerPhase::Plain;
    let late = laggards(cluster, setting, is_done, CONFIRM_TIMEOUT).await?;
    if force { Ok(()) } else { finished("off", lines(&late, UNFINISHED)) }
}

async fn advance(
    cluster: &impl Cluster,
    setting: DockerSetting,
) -> Result<DockerSetting, SwitchError> {
    cluster.advance_docker(setting).await.map(|()| setting)
}

/// Waits until all present nodes have a setting and are done with it. Returns the names of the others.
async fn laggards(
    cluster: &impl Cluster,
    setting: DockerSetting,
    is_done: impl Fn(DockerPart) -> bool,
    within: Duration,
) -> Result<Vec<String>, SwitchError> {
    let late = |snapshot: &Snapshot| -> Vec<String> {
        let is_late = |part: DockerPart| part.setting != setting || !is_done(part);
        let nodes = snapshot.nodes.values().filter(|node| node.docker_part().is_some_and(is_late));
        nodes.map(|node| node.name.clone()).collect()
    };
    let is_over = |now: &Arc<Snapshot>| now.docker_setting() > setting || late(now).is_empty();
    drop(timeout(within, cluster.inputs().snapshots.clone().wait_for(is_over)).await);
    let snapshot = cluster.inputs().snapshot();
    if snapshot.docker_setting() > setting {
        return Err(SwitchError::Incomplete(vec![OVERTAKEN.to_owned()]));
    }
    Ok(late(&snapshot))
}

fn finished(state: &str, mut errors: Vec<String>) -> Result<(), SwitchError> {
    if errors.is_empty() {
        return Ok(());
    }
    errors.insert(0, format!("encryption of Docker's networks is {state}, but not on all nodes"));
    Err(SwitchError::Incomplete(errors))
}

fn lines(nodes: &[String], problem: &str) -> Vec<String> {
    let line = |node| format!("node {node}: {problem}; run `portolan status` there");
    nodes.iter().take(LISTED).map(line).collect()
}
