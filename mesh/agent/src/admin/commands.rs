//! The requests that change something.

use std::time::Duration;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use portolan_api::{
    AddTask, Applied, Apply, Attach, GossipKey, Keys, Leave, Left, Move, NetworkRow, NodeRow,
    Remove, Removed, SetCordon, TaskLocator, TaskRow,
};
use portolan_gossip::{KeyEntry, KeyId};
use portolan_model::{NodeState, Snapshot, TaskId, TaskState};
use portolan_provider::FileLabels;
use tokio::{sync::oneshot, time::timeout};

use super::refusal::{Answer, Body, Refusal, ask};
use crate::{
    cordon,
    dns_warning::dns_warning,
    runner::Command,
    shared::{LeaveRequest, Shared},
    views::Facts,
};

/// The time that a change has to show in the snapshot. After that the answer is sent anyway, and
/// may be slightly out of date.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn apply(
    State(shared): State<Shared>,
    Body(apply): Body<Apply>,
) -> Answer<Applied> {
    let stack = portolan_provider::parse(&apply.text, &apply.source, apply.name.as_deref())
        .map_err(|wrong| {
            Refusal::all(StatusCode::BAD_REQUEST, wrong.iter().map(ToString::to_string).collect())
        })?;
    super::addresses::check_services(&shared, &stack.services).await?;
    let labels = Vec::from_iter(FileLabels::check(&apply.text, &apply.source, &stack).names);
    drop(stack);
    let applied = ask(&shared, |reply| Command::Apply(apply, reply)).await?;
    let mut applied = applied.map_err(|errors| Refusal::all(StatusCode::CONFLICT, errors))?;
    if !labels.is_empty() {
        applied.warnings.push(format!("these labels are ignored, because they apply only when Docker deploys the file: {}; in a stack file, put rules and most other options under x-portolan (docs/options.md)", labels.join(", ")));
    }
    applied.problems.extend(shared.disk.problem());
    Ok(Json(applied))
}

pub(super) async fn remove(
    State(shared): State<Shared>,
    Body(remove): Body<Remove>,
) -> Answer<Removed> {
    let status = {
        let snapshot = shared.snapshot();
        found(has_named(&snapshot, &remove.name))
    };
    let removed = ask(&shared, |reply| Command::Remove(remove.name, reply)).await?;
    removed.map(Json).map_err(|errors| Refusal::all(status, errors))
}

pub(super) async fn move_network(
    State(shared): State<Shared>,
    Path(name): Path<String>,
    Body(Move { subnet }): Body<Move>,
) -> Answer<NetworkRow> {
    let subnet = subnet.map(|text| portolan_provider::parse_subnet(&text));
    let subnet = subnet.transpose().map_err(|error| Refusal::bad_input(error.to_string()))?;
    let known = |snapshot: &Snapshot| snapshot.networks.keys().any(|n| n.as_str() == name);
    let status = found(known(&shared.snapshot()));
    let moved = ask(&shared, |reply| Command::MoveNetwork(name.clone(), subnet, reply)).await?;
    let subnet = moved.map_err(|errors| Refusal::all(status, errors))?;
    shows(&shared, |snapshot| {
        let mut networks = snapshot.networks.values();
        networks.any(|view| view.network.name.as_str() == name && view.network.subnet == subnet)
    })
    .await;
    let rows = Facts::gather(&shared).await.networks();
    let row = rows.into_iter().find(|row| row.name == name);
    row.map(Json).ok_or_else(|| {
        let error = format!("network {name} was removed in the meantime");
        Refusal::new(StatusCode::CONFLICT, error)
    })
}

pub(super) async fn add_task(
    State(shared): State<Shared>,
    Body(add): Body<AddTask>,
) -> Answer<TaskRow> {
    let status = match &add.place {
        TaskLocator::Address(ip)
            if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() =>
        {
            StatusCode::BAD_REQUEST
        }
        _ => found(shared.inputs.snapshots.borrow().find_service(&add.service).is_some()),
    };
    let id = ask(&shared, |reply| Command::AddTask(add, reply)).await?;
    added(&shared, id.map_err(|errors| Refusal::all(status, errors))?).await
}

pub(super) async fn attach(
    State(shared): State<Shared>,
    Body(attach): Body<Attach>,
) -> Answer<TaskRow> {
    let status = if matches!(attach.place, TaskLocator::Address(_)) {
        StatusCode::BAD_REQUEST
    } else {
        let snapshot = shared.snapshot();
        found(snapshot.networks.keys().any(|name| name.as_str() == attach.network))
    };
    let id = ask(&shared, |reply| Command::Attach(attach, reply)).await?;
    added(&shared, id.map_err(|errors| Refusal::all(status, errors))?).await
}

pub(super) async fn remove_task(
    State(shared): State<Shared>,
    Path(name): Path<String>,
) -> Answer<TaskRow> {
    let before = Facts::gather(&shared).await;
    let view = ask(&shared, |reply| Command::RemoveTask(name.clone(), reply)).await?;
    let view = view.map_err(|errors| no_task(&before.cx.snapshot, &name, errors))?;
    shows(&shared, |snapshot| !snapshot.tasks.contains_key(&view.task.id)).await;
    Ok(Json(before.row_of(&view)))
}

pub(super) async fn drain_task(
    State(shared): State<Shared>,
    Path(name): Path<String>,
) -> Answer<TaskRow> {
    let before = Facts::gather(&shared).await;
    let view = ask(&shared, |reply| Command::DrainTask(name.clone(), reply)).await?;
    let view = view.map_err(|errors| no_task(&before.cx.snapshot, &name, errors))?;
    let id = &view.task.id;
    shows(&shared, |s| s.tasks.get(id).is_none_or(|task| task.state == TaskState::Draining)).await;
    // A short drain may be over already.
    let drained = || {
        let (state, reason) = ("draining".to_owned(), "it has finished draining".to_owned());
        TaskRow { state, reason, ..before.row_of(&view) }
    };
    Ok(Json(Facts::gather(&shared).await.task(id).unwrap_or_else(drained)))
}

pub(super) async fn drain_node(State(shared): State<Shared>) -> Answer<NodeRow> {
    set_draining(&shared, true).await
}

pub(super) async fn activate_node(State(shared): State<Shared>) -> Answer<NodeRow> {
    set_draining(&shared, false).await
}

pub(super) async fn cordon_node(
    State(shared): State<Shared>,
    Body(asked): Body<SetCordon>,
) -> Answer<NodeRow> {
    set_cordoned(&shared, &asked, true).await
}

pub(super) async fn uncordon_node(
    State(shared): State<Shared>,
    Body(asked): Body<SetCordon>,
) -> Answer<NodeRow> {
    set_cordoned(&shared, &asked, false).await
}

async fn set_cordoned(shared: &Shared, asked: &SetCordon, is_cordoned: bool) -> Answer<NodeRow> {
    let done = cordon::set(shared, asked, is_cordoned).await;
    let id = done.map_err(|error| Refusal::new(StatusCode::CONFLICT, error))?;
    shows(shared, |it| it.node(&id).is_none_or(|node| node.is_cordoned == is_cordoned)).await;
    Ok(Json(NodeRow { cordoned: is_cordoned, ..Facts::gather(shared).await.node(&id) }))
}

async fn set_draining(shared: &Shared, draining: bool) -> Answer<NodeRow> {
    let done = ask(shared, |reply| Command::SetDraining(draining, reply)).await?;
    done.map_err(|errors| Refusal::all(StatusCode::CONFLICT, errors))?;
    let state = |s: &Snapshot| s.nodes.get(&s.me).map(|node| node.state);
    shows(shared, |snapshot| match state(snapshot) {
        Some(NodeState::Up) => !draining,
        Some(NodeState::Draining) => draining,
        Some(NodeState::Leaving) | None => true,
    })
    .await;
    Ok(Json(Facts::gather(shared).await.own_node()))
}

/// Answers when the node has left. Fails with what could not be removed.
pub(super) async fn leave(
    State(shared): State<Shared>,
    Body(Leave { clean }): Body<Leave>,
) -> Answer<Left> {
    let warnings: Vec<String> = dns_warning(&shared.inputs.config).await.into_iter().collect();

    let (done, left) = oneshot::channel();
    shared.leave.send(LeaveRequest { clean, done }).await.map_err(|_| Refusal::ending())?;
    match left.await {
        Ok(failed) if failed.is_empty() => Ok(Json(Left { warnings })),
        Ok(errors) => {
            Err(Refusal::all(StatusCode::INTERNAL_SERVER_ERROR, [errors, warnings].concat()))
        }
        Err(_) => Err(Refusal::ending()),
    }
}

pub(super) async fn keys(State(shared): State<Shared>) -> Answer<Keys> {
    listed(shared.gossip.keyring_list().await?)
}

pub(super) async fn install_key(
    State(shared): State<Shared>,
    Body(key): Body<GossipKey>,
) -> Answer<Keys> {
    listed(shared.gossip.keyring_install(key.key.parse()?).await?)
}

pub(super) async fn use_key(
    State(shared): State<Shared>,
    Body(key): Body<GossipKey>,
) -> Answer<Keys> {
    listed(shared.gossip.keyring_use(key_id(&key)?).await?)
}

pub(super) async fn remove_key(
    State(shared): State<Shared>,
    Body(key): Body<GossipKey>,
) -> Answer<Keys> {
    listed(shared.gossip.keyring_remove(key_id(&key)?).await?)
}

fn key_id(key: &GossipKey) -> Result<KeyId, Refusal> {
    Ok(key.key.parse()?)
}

#[expect(clippy::unnecessary_wraps, reason = "the shape of every answer")]
fn listed(mut keys: Vec<KeyEntry>) -> Answer<Keys> {
    keys.sort_by_key(|key| !key.primary);
    Ok(Json(Keys { ids: keys.iter().map(|key| key.id.to_string()).collect() }))
}

/// Waits until a change shows in the snapshot.
async fn shows(shared: &Shared, change: impl Fn(&Snapshot) -> bool) {
    let mut snapshots = shared.inputs.snapshots.clone();
    // The change has been made, even if the snapshot is late or the agent ends.
    drop(timeout(SNAPSHOT_TIMEOUT, snapshots.wait_for(|snapshot| change(snapshot))).await);
}

/// Returns the row of a task that was just added and attached.
async fn added(shared: &Shared, id: TaskId) -> Answer<TaskRow> {
    shows(shared, |snapshot| {
        snapshot.tasks.get(&id).is_some_and(|view| {
            let service = view.task.service.as_ref().and_then(|id| snapshot.services.get(id));
            let checked = service.is_some_and(|view| view.service.health.is_some());
            !view.task.endpoints.is_empty() && (checked || view.state != TaskState::Starting)
        })
    })
    .await;
    Facts::gather(shared).await.task(&id).map(Json).ok_or_else(|| not_shown(&id))
}

/// Returns the status for a refusal: conflict if the object exists, otherwise not found.
const fn found(there: bool) -> StatusCode {
    if there { StatusCode::CONFLICT } else { StatusCode::NOT_FOUND }
}

fn has_named(snapshot: &Snapshot, name: &str) -> bool {
    let services = snapshot.services.values().map(|view| &view.service.stack);
    let networks = snapshot.networks.values().map(|view| &view.network.stack);
    snapshot.find_service(name).is_some()
        || snapshot.networks.keys().any(|network| network.as_str() == name)
        || services.chain(networks).any(|stack| stack.as_deref() == Some(name))
}

/// Describes the refusal of a command for a task. If the task is on another node, the message names
/// that node.
fn no_task(snapshot: &Snapshot, name: &str, errors: Vec<String>) -> Refusal {
    let named = |id: &TaskId, task_name: &str| id.as_str() == name || task_name == name;
    let mut tasks = snapshot.tasks.iter().filter(|(id, view)| {
        let task_name = snapshot.task_name(&view.task);
        named(id, &task_name) || (view.node == snapshot.me && id.as_str().starts_with(name))
    });
    match tasks.next().map(|(_, view)| view.node) {
        None => Refusal::all(StatusCode::NOT_FOUND, errors),
        Some(node) if node == snapshot.me => Refusal::all(StatusCode::CONFLICT, errors),
        Some(node) => Refusal::new(
            StatusCode::CONFLICT,
            format!(
                "task {name} runs on node {}; run the command on that node",
                snapshot.node_name(&node)
            ),
        ),
    }
}

fn not_shown(id: &TaskId) -> Refusal {
    let error = format!("task {id} is already gone; `portolan status` may show why");
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, error)
}
