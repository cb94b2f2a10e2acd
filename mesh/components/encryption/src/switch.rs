//! Switches the encryption of the overlay.

mod docker;
mod progress;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use base::Inputs;
use portolan_api::{Obstacles, SwitchEncryption};
use portolan_gossip::MemberState;
use portolan_model::{DockerGoal, DockerSetting, Node, Setting, Snapshot, Stage};
use tokio::time::{Instant, sleep_until, timeout};

use crate::trial::Outcome;
use progress::{PREPARATION_TIMEOUT, Progress};

/// The shortest time between two questions to one node.
const TRIAL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for all nodes to confirm a switch. A stage may wait 10 s for a node.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(25);
/// The same for the end of a failed trial.
const UNDO_TIMEOUT: Duration = Duration::from_secs(3);
/// The refusal of a command whose setting is no longer the latest.
const OVERTAKEN: &str =
    "another command switched encryption in the meantime; see `portolan encryption`";
/// The number of problems that a refusal lists.
const LISTED: usize = 20;

/// The cluster, as a switch acts on it. The switch takes its time from tokio's clock, which tests pause.
pub trait Cluster: Sync {
    /// Returns the channels on which the nodes' progress shows.
    fn inputs(&self) -> &Inputs;
    /// Publishes a setting of the overlay, and waits for this node's disk.
    fn advance(&self, setting: Setting) -> impl Future<Output = Result<(), SwitchError>> + Send;
    /// Does the same for Docker's networks.
    fn advance_docker(
        &self,
        setting: DockerSetting,
    ) -> impl Future<Output = Result<(), SwitchError>> + Send;
    /// Does the same as [`crate::Encryption::trial_round`].
    fn trial_round(&self, setting: Setting) -> impl Future<Output = Vec<(String, Outcome)>> + Send;
}

/// The reason why a switch has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwitchError {
    /// Nothing has changed.
    Blocked(Obstacles),
    /// The switch has begun, and these lines say where it stands.
    Incomplete(Vec<String>),
    /// This agent is ending.
    Ending,
}

/// Carries out a request. Do not cancel this, because a trial that has begun has to end.
pub async fn switch(cluster: &impl Cluster, request: SwitchEncryption) -> Result<(), SwitchError> {
    match (request.on, request.docker) {
        (true, true) => docker::turn_on(cluster, turn_on(cluster)).await,
        (true, false) => turn_on(cluster).await,
        (false, true) => docker::turn_off(cluster, request.force).await,
        (false, false) => turn_off(cluster, request.force).await,
    }
}

async fn turn_on(cluster: &impl Cluster) -> Result<(), SwitchError> {
    let mut setting = cluster.inputs().snapshot().encryption();
    if setting.stage == Stage::Stopping {
        return Err(unchanged(vec![
            "encryption is being turned off; try again in a moment".into(),
        ]));
    }
    if setting.stage == Stage::Opening {
        setting = setting.closed_again();
        cluster.advance(setting).await?;
    } else if !setting.stage.encrypts() {
        let mut obstacles = absentees(cluster);
        if obstacles.lines.is_empty() {
            setting = setting.next_trial();
            cluster.advance(setting).await?;
            obstacles = run_trial(cluster, setting, false).await;
            let stage = if obstacles.lines.is_empty() { Stage::Starting } else { Stage::Failed };
            cluster.advance(setting.at(stage)).await?;
        }
        if !obstacles.lines.is_empty() {
            // The obstacles say more than the names of nodes that do not confirm.
            drop(confirmed(cluster, cluster.inputs().snapshot().encryption(), UNDO_TIMEOUT).await);
            return Err(blocked(obstacles));
        }
        // All nodes have just shown that they can, so one that is late and not away is only slow.
        let is_over =
            |now: &Arc<Snapshot>| has_reached(now, setting.at(Stage::On)) || !now.away.is_empty();
        drop(
            timeout(PREPARATION_TIMEOUT, cluster.inputs().snapshots.clone().wait_for(is_over))
                .await,
        );
    }
    confirmed(cluster, setting.at(Stage::On), CONFIRM_TIMEOUT).await
}

async fn turn_off(cluster: &impl Cluster, force: bool) -> Result<(), SwitchError> {
    let snapshot = cluster.inputs().snapshot();
    let setting = snapshot.encryption();
    let (next, last) = match setting.stage {
        Stage::Off if setting.is_turned_off() => return Ok(()),
        // No kernel changes, but `swarm install` must not try again.
        Stage::Failed | Stage::Off => return cluster.advance(setting.declined()).await,
        Stage::Trial => (setting.declined(), setting.declined()),
        _ => (setting.at(Stage::Stopping), setting.at(Stage::Off)),
    };
    if !force && setting.stage.encrypts() && !snapshot.away.is_empty() {
        let away = snapshot.away.values().map(|node| {
            format!(
                "node {}: its agent is unreachable, and its tasks would be cut off until it is back; start it, or add --force",
                node.name
            )
        });
        return Err(unchanged(away.collect()));
    }
    if setting.stage.encrypts() {
        let opening = setting.at(Stage::Opening);
        cluster.advance(opening).await?;
        let mut obstacles = run_trial(cluster, opening, force).await.lines;
        if !force && !obstacles.is_empty() {
            let back = opening.closed_again();
            cluster.advance(back).await?;
            confirmed(cluster, back.at(Stage::On), CONFIRM_TIMEOUT).await?;
            obstacles.push("--force turns encryption off anyway".to_owned());
            return Err(unchanged(obstacles));
        }
    }
    if snapshot.docker_setting().goal == DockerGoal::On {
        docker::turn_off(cluster, true).await?;
    }
    cluster.advance(next).await?;
    match confirmed(cluster, last, CONFIRM_TIMEOUT).await {
        Err(_) if force => Ok(()),
        result => result,
    }
}

/// Asks all nodes until they hear each other on the new way, or make no more progress.
async fn run_trial(cluster: &impl Cluster, setting: Setting, is_hurried: bool) -> Obstacles {
    let (begin, mut progress) = (Instant::now(), Progress::default());
    loop {
        let (snapshot, next) = (cluster.inputs().snapshot(), Instant::now() + TRIAL_INTERVAL);
        if snapshot.encryption() > setting {
            return Obstacles { lines: vec![OVERTAKEN.to_owned()], are_lasting: false };
        }
        let outcomes = cluster.trial_round(setting).await;
        match progress.judge(&outcomes, begin.elapsed(), is_hurried) {
            // A node may have come or gone meanwhile.
            Some(obstacles) if obstacles.lines.is_empty() => return absentees(cluster),
            Some(obstacles) => return obstacles,
            None => sleep_until(next).await,
        }
    }
}

/// Names the nodes because of which no trial can begin.
fn absentees(cluster: &impl Cluster) -> Obstacles {
    let (snapshot, view) = (cluster.inputs().snapshot(), cluster.inputs().view());
    let away = snapshot.away.values().map(|node| {
        format!("node {}: its agent is unreachable; start it, or remove the node", node.name)
    });
    let members = view.members.iter().filter(|(_, member)| member.state == MemberState::Alive);
    let starting = members.filter(|(id, _)| snapshot.node(id).is_none());
    let starting = starting
        .map(|(_, member)| format!("node {}: it is still starting; try again", member.name));
    let older = snapshot.nodes.values().filter(|node| !node.is_supported());
    let older =
        older.map(|node| format!("node {}: its version is older than 0.8; upgrade it", node.name));
    let are_lasting = older.clone().next().is_some();
    Obstacles { lines: away.chain(starting).chain(older).collect(), are_lasting }
}

/// Waits until the kernels and disks of all nodes have a setting.
async fn confirmed(
    cluster: &impl Cluster,
    wanted: Setting,
    within: Duration,
) -> Result<(), SwitchError> {
    drop(
        timeout(
            within,
            cluster.inputs().snapshots.clone().wait_for(|snapshot| has_reached(snapshot, wanted)),
        )
        .await,
    );
    let snapshot = cluster.inputs().snapshot();
    let errors = if snapshot.encryption() > wanted {
        vec![OVERTAKEN.to_owned()]
    } else if has_reached(&snapshot, wanted) {
        return Ok(());
    } else {
        let state = if wanted.stage == Stage::On { "on" } else { "off" };
        let late = |node: &Node| {
            format!(
                "node {}: it has not confirmed, and is cut off until it does; run `portolan status` there",
                node.name
            )
        };
        let first = format!("encryption is {state}, but not on all nodes");
        [first].into_iter().chain(snapshot.behind_in_encryption().map(late).take(LISTED)).collect()
    };
    Err(SwitchError::Incomplete(errors))
}

/// Returns true if all nodes have a setting, or a later one has replaced it.
fn has_reached(snapshot: &Snapshot, wanted: Setting) -> bool {
    let now = snapshot.encryption();
    now > wanted || (now == wanted && snapshot.behind_in_encryption().next().is_none())
}

fn unchanged(lines: Vec<String>) -> SwitchError {
    blocked(Obstacles { lines, are_lasting: false })
}

fn blocked(mut obstacles: Obstacles) -> SwitchError {
    let more = obstacles.lines.len().saturating_sub(LISTED);
    obstacles.lines.truncate(LISTED);
    obstacles.lines.extend((more > 0).then(|| format!("and {more} more")));
    SwitchError::Blocked(obstacles)
}
