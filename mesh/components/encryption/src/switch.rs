//! The requests that switch the encryption of the overlay.

#[path = "switch/docker.rs"]
mod docker;
#[path = "switch/progress.rs"]
mod progress;

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State, http::StatusCode};
use futures_util::{StreamExt, stream};
use portolan_api::{EncryptionReport, Obstacles, SwitchEncryption};
use portolan_model::{DockerGoal, Node, NodeId, Setting, Snapshot, Stage};
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    commands::{Answer, ask},
    refusal::{Body, Refusal},
};
use crate::agent::{
    runner::Command,
    serve::{
        encryption_trial::{self, Outcome},
        questions::{self, Question},
        views::Facts,
    },
    shared::Shared,
};
use progress::{PREPARATION_TIMEOUT, Progress};

/// The shortest time between two questions to one node.
const TRIAL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of nodes that are asked at once.
const AT_ONCE: usize = 64;
/// The longest wait for all nodes to confirm a switch. A stage may wait 10 s for a node.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(25);
/// The same for the end of a failed trial.
const UNDO_TIMEOUT: Duration = Duration::from_secs(3);
/// The refusal of a command whose setting is no longer the latest.
const OVERTAKEN: &str =
    "another command has switched encryption meanwhile; see `portolan encryption`";
/// A line of the refusal of a switch whose causes are known and do not pass, such as a kernel without WireGuard.
const LASTING_CAUSES: &str = "another try helps only after these causes are removed";
/// The number of problems that a refusal lists.
const LISTED: usize = 20;

pub(super) async fn report(State(shared): State<Shared>) -> Json<EncryptionReport> {
    Json(Facts::gather(&shared).await.encryption())
}

pub(super) async fn switch(
    State(shared): State<Shared>,
    Body(SwitchEncryption { on, force, docker }): Body<SwitchEncryption>,
) -> Answer<EncryptionReport> {
    if !shared.snapshot().synced {
        let error = "this node has not heard from its cluster yet; see `portolan status`";
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error));
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "a trial has to end, also if the user stops waiting"
    )]
    let switched = tokio::spawn(async move {
        match (on, docker) {
            (true, true) => docker::turn_on(&shared, turn_on(&shared)).await?,
            (true, false) => turn_on(&shared).await?,
            (false, true) => docker::turn_off(&shared, force).await?,
            (false, false) => turn_off(&shared, force).await?,
        }
        Ok(report(State(shared)).await)
    });
    switched.await.map_err(|_| Refusal::ending())?
}

async fn turn_on(shared: &Shared) -> Result<(), Refusal> {
    let mut setting = shared.snapshot().encryption();
    if setting.stage == Stage::Stopping {
        return Err(unchanged(vec![
            "encryption is being turned off; try again in a moment".into(),
        ]));
    }
    if setting.stage == Stage::Opening {
        setting = setting.closed_again();
        advance(shared, setting).await?;
    } else if !setting.stage.encrypts() {
        let mut obstacles = absentees(shared).await;
        if obstacles.lines.is_empty() {
            setting = setting.next_trial();
            advance(shared, setting).await?;
            obstacles = run_trial(shared, setting, false).await;
            let stage = if obstacles.lines.is_empty() { Stage::Starting } else { Stage::Failed };
            advance(shared, setting.at(stage)).await?;
        }
        if !obstacles.lines.is_empty() {
            // The obstacles say more than the names of nodes that do not confirm.
            drop(confirmed(shared, shared.snapshot().encryption(), UNDO_TIMEOUT).await);
            return Err(blocked(obstacles));
        }
        // All nodes have just shown that they can, so one that is late and not away is only slow.
        let is_over =
            |now: &Arc<Snapshot>| has_reached(now, setting.at(Stage::On)) || !now.away.is_empty();
        drop(timeout(PREPARATION_TIMEOUT, shared.snapshots.clone().wait_for(is_over)).await);
    }
    confirmed(shared, setting.at(Stage::On), CONFIRM_TIMEOUT).await
}

async fn turn_off(shared: &Shared, force: bool) -> Result<(), Refusal> {
    let snapshot = shared.snapshot();
    let setting = snapshot.encryption();
    let (next, last) = match setting.stage {
        Stage::Off if setting.is_turned_off() => return Ok(()),
        // No kernel changes, but `swarm install` must not try again.
        Stage::Failed | Stage::Off => return advance(shared, setting.declined()).await,
        Stage::Trial => (setting.declined(), setting.declined()),
        _ => (setting.at(Stage::Stopping), setting.at(Stage::Off)),
    };
    if !force && setting.stage.encrypts() && !snapshot.away.is_empty() {
        let away = snapshot.away.values().map(|node| {
            format!(
                "node {}: its agent is away, and its tasks would be cut off until it is back; start it, or add --force",
                node.name
            )
        });
        return Err(unchanged(away.collect()));
    }
    if setting.stage.encrypts() {
        let opening = setting.at(Stage::Opening);
        advance(shared, opening).await?;
        let mut obstacles = run_trial(shared, opening, force).await.lines;
        if !force && !obstacles.is_empty() {
            let back = opening.closed_again();
            advance(shared, back).await?;
            confirmed(shared, back.at(Stage::On), CONFIRM_TIMEOUT).await?;
            obstacles.push("--force turns encryption off nevertheless".to_owned());
            return Err(unchanged(obstacles));
        }
    }
    if snapshot.docker_setting().goal == DockerGoal::On {
        docker::turn_off(shared, true).await?;
    }
    advance(shared, next).await?;
    match confirmed(shared, last, CONFIRM_TIMEOUT).await {
        Err(_) if force => Ok(()),
        result => result,
    }
}

/// Asks all nodes until they hear each other on the new way, or make no more progress.
async fn run_trial(shared: &Shared, setting: Setting, is_hurried: bool) -> Obstacles {
    let (begin, mut progress) = (Instant::now(), Progress::default());
    loop {
        let (snapshot, next) = (shared.snapshot(), Instant::now() + TRIAL_INTERVAL);
        if snapshot.encryption() > setting {
            return Obstacles { lines: vec![OVERTAKEN.to_owned()], are_lasting: false };
        }
        let nodes: Vec<_> =
            snapshot.nodes.iter().map(|(id, node)| (*id, Arc::clone(node))).collect();
        let asked = stream::iter(nodes).map(|(id, node)| async move {
            (node.name.clone(), ask_node(shared, id, &node.name, setting).await)
        });
        let outcomes: Vec<(String, Outcome)> = asked.buffered(AT_ONCE).collect().await;
        match progress.judge(&outcomes, begin.elapsed(), is_hurried) {
            // A node may have come or gone meanwhile.
            Some(obstacles) if obstacles.lines.is_empty() => return absentees(shared).await,
            Some(obstacles) => return obstacles,
            None => sleep_until(next).await,
        }
    }
}

/// Names the nodes that cannot take part in a trial now.
async fn absentees(shared: &Shared) -> Obstacles {
    let facts = Facts::gather(shared).await;
    let are_lasting = facts.snapshot.nodes.values().any(|node| !node.is_supported());
    Obstacles { lines: facts.obstacles_to_encryption(), are_lasting }
}

async fn ask_node(shared: &Shared, id: NodeId, name: &str, setting: Setting) -> Outcome {
    let view = shared.view();
    let answer = match view.members.get(&id) {
        _ if id == view.me => Ok(encryption_trial::take_part(shared, setting).await),
        Some(member) => {
            questions::ask(&shared.gossip, (name, member.addr), &Question::Trial { setting })
                .await
                .map(|answer| answer.answer)
        }
        None => Err("it is no member any more; try again".to_owned()),
    };
    answer.unwrap_or_else(Outcome::preparing)
}

async fn advance(shared: &Shared, setting: Setting) -> Result<(), Refusal> {
    let done = ask(shared, |reply| Command::Encryption(setting, reply)).await?;
    done.map_err(|errors| Refusal::all(StatusCode::CONFLICT, errors))
}

/// Waits until the kernels and disks of all nodes have a setting.
async fn confirmed(shared: &Shared, wanted: Setting, within: Duration) -> Result<(), Refusal> {
    drop(
        timeout(
            within,
            shared.snapshots.clone().wait_for(|snapshot| has_reached(snapshot, wanted)),
        )
        .await,
    );
    let snapshot = shared.snapshot();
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
    Err(Refusal::all(StatusCode::CONFLICT, errors))
}

/// Returns true if all nodes have a setting, or a later one has replaced it.
fn has_reached(snapshot: &Snapshot, wanted: Setting) -> bool {
    let now = snapshot.encryption();
    now > wanted || (now == wanted && snapshot.behind_in_encryption().next().is_none())
}

fn unchanged(lines: Vec<String>) -> Refusal {
    blocked(Obstacles { lines, are_lasting: false })
}

fn blocked(mut obstacles: Obstacles) -> Refusal {
    let more = obstacles.lines.len().saturating_sub(LISTED);
    obstacles.lines.truncate(LISTED);
    obstacles.lines.extend((more > 0).then(|| format!("and {more} more")));
    let mut errors = obstacles.lines.clone();
    errors.extend(obstacles.are_lasting.then(|| LASTING_CAUSES.to_owned()));
    errors.push("nothing has changed".to_owned());
    Refusal { status: StatusCode::CONFLICT, errors, obstacles: Some(obstacles) }
}
