//! The requests that switch the encryption of Docker's own overlay networks.

use std::{sync::Arc, time::Duration};

use axum::http::StatusCode;
use portolan_model::{DockerGoal, DockerPart, DockerPhase, DockerSetting, Node, Snapshot};
use tokio::time::timeout;

use super::{CONFIRM_TIMEOUT, LISTED, OVERTAKEN, Refusal, ask, unchanged};
use crate::agent::{runner::Command, serve::views::Facts, shared::Shared};

/// The longest wait for all nodes to pass their phases. Each may first wait for a handshake.
const PHASES_TIMEOUT: Duration = Duration::from_mins(1);

/// Asks the nodes whether they can, runs `tunnel` to turn the overlay's encryption on, and then switches.
pub(super) async fn turn_on(
    shared: &Shared,
    tunnel: impl Future<Output = Result<(), Refusal>>,
) -> Result<(), Refusal> {
    let mut setting = shared.snapshot().docker_setting();
    if setting.goal != DockerGoal::On {
        let obstacles = Facts::gather(shared).await.obstacles_to_encryption();
        if !obstacles.is_empty() {
            return Err(unchanged(obstacles));
        }
        let before = if setting.goal == DockerGoal::Off { setting.goal } else { DockerGoal::Unset };
        let survey = advance(shared, setting.next(DockerGoal::Survey)).await?;
        let has_answered = |part: DockerPart| part.end.is_some() || part.unfit.is_some();
        let late = laggards(shared, survey, has_answered, CONFIRM_TIMEOUT).await?;
        let mut obstacles = lines(&late, "its agent cannot read Docker's networks");
        obstacles
            .extend(Facts::gather(shared).await.obstacles_to_docker_encryption(late.is_empty()));
        let done = if obstacles.is_empty() { tunnel.await } else { Err(unchanged(obstacles)) };
        let goal = if done.is_ok() { DockerGoal::On } else { before };
        setting = advance(shared, survey.next(goal)).await?;
        done?;
    }
    let is_done = |part: DockerPart| part.unfit.is_some() || part.refuses_all;
    finished("on", &laggards(shared, setting, is_done, PHASES_TIMEOUT).await?)
}

/// `force` overrides the nodes that are away, and does not fail for those that are late.
pub(super) async fn turn_off(shared: &Shared, force: bool) -> Result<(), Refusal> {
    let snapshot = shared.snapshot();
    let encrypts =
        |node: &&Arc<Node>| node.docker_part().is_some_and(|it| it.phase >= DockerPhase::Sending);
    let away: Vec<String> = snapshot.away.values().filter(encrypts).map(|node| {
        format!(
            "node {}: its agent is away, and its containers would be cut off until it is back or the node boots; start it, or add --force",
            node.name
        )
    }).collect();
    if !force && !away.is_empty() {
        return Err(unchanged(away));
    }
    let setting = advance(shared, snapshot.docker_setting().next(DockerGoal::Off)).await?;
    let is_done = |part: DockerPart| part.phase == DockerPhase::Plain;
    let late = laggards(shared, setting, is_done, CONFIRM_TIMEOUT).await?;
    if force { Ok(()) } else { finished("off", &late) }
}

async fn advance(shared: &Shared, setting: DockerSetting) -> Result<DockerSetting, Refusal> {
    let done = ask(shared, |reply| Command::DockerEncryption(setting, reply)).await?;
    done.map(|()| setting).map_err(|errors| Refusal::all(StatusCode::CONFLICT, errors))
}

/// Waits until all present nodes have a setting and are done with it. Returns the names of the others.
async fn laggards(
    shared: &Shared,
    setting: DockerSetting,
    is_done: impl Fn(DockerPart) -> bool,
    within: Duration,
) -> Result<Vec<String>, Refusal> {
    let late = |snapshot: &Snapshot| -> Vec<String> {
        let is_late = |part: DockerPart| part.setting != setting || !is_done(part);
        let nodes = snapshot.nodes.values().filter(|node| node.docker_part().is_some_and(is_late));
        nodes.map(|node| node.name.clone()).collect()
    };
    let is_over = |now: &Arc<Snapshot>| now.docker_setting() > setting || late(now).is_empty();
    drop(timeout(within, shared.snapshots.clone().wait_for(is_over)).await);
    let snapshot = shared.snapshot();
    if snapshot.docker_setting() > setting {
        return Err(Refusal::new(StatusCode::CONFLICT, OVERTAKEN));
    }
    Ok(late(&snapshot))
}

fn finished(state: &str, late: &[String]) -> Result<(), Refusal> {
    let mut errors = lines(late, "it has not finished the switch");
    if errors.is_empty() {
        return Ok(());
    }
    errors
        .insert(0, format!("the encryption of Docker's networks is {state}, but not on all nodes"));
    Err(Refusal::all(StatusCode::CONFLICT, errors))
}

fn lines(nodes: &[String], problem: &str) -> Vec<String> {
    let line = |node| format!("node {node}: {problem}; run `portolan status` there");
    nodes.iter().take(LISTED).map(line).collect()
}
