//! The node's containers and tasks, and their network namespaces.
//!
//! Other components find a namespace only through this one. The [`Inventory`] has what the engine and the runner report.
//! Docker reports a container after its start, so [`DockerNamespaces`] also finds containers by their links.
//! [`NetnsError`] tells a namespace that has ended from one that cannot be read.

mod docker;
mod inventory;
mod netns;
mod restarts;
#[cfg(test)]
mod tests;

use std::{path::Path, time::Duration};

use base::{Inputs, LinkChanges, Tasks, cache, now_ms, publish};
use portolan_docker::{EngineLink, EngineView};
use restarts::Remembered;
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep, sleep_until},
};

use inventory::Scanner;

pub use docker::{DockerNamespaces, list_engine};
pub use inventory::{Inventory, OtherTasks, Sandbox};
pub use netns::{Netns, NetnsError, enter, locate};
pub use restarts::has_own_cgroup;

/// The name of the task that writes the component's file.
pub const SAVING_TASK: &str = "the list of containers";
/// The file in the state directory with the containers that dockerd may start again.
const FILE: &str = "containers.json";
/// The interval of the search for those containers.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which the search goes on after a link has changed. A container's process may start later than its link.
const SEARCH_PERIOD: Duration = Duration::from_secs(3);

/// The handle to this component.
#[derive(Debug, Clone)]
pub struct Sandboxes {
    /// The latest inventory. While the engine is away, its last containers stay.
    pub inventory: watch::Receiver<Inventory>,
    other_tasks: watch::Sender<OtherTasks>,
    engine: Option<watch::Receiver<EngineView>>,
}

impl Sandboxes {
    /// Adds the component's task.
    pub fn new(inputs: &Inputs, tasks: &mut Tasks) -> Self {
        let (sender, inventory) = watch::channel(Inventory::default());
        let (other_tasks, others) = watch::channel(OtherTasks::new());
        let mut scanner = Scanner::default();
        let (remembered, file, writer) = cache::open(inputs.config.state_dir.join(FILE));
        scanner.restarts.remembered = remembered;
        tasks.add_endless(SAVING_TASK, writer);
        tasks.add_endless(
            "the namespaces of containers",
            follow(scanner, inputs.docker.clone(), others, sender, file),
        );
        Self { inventory, other_tasks, engine: inputs.docker.clone() }
    }

    /// Sets the tasks that no engine runs.
    pub fn set_other_tasks(&self, tasks: OtherTasks) {
        publish(&self.other_tasks, tasks);
    }

    /// Returns the namespaces in Docker's directory.
    pub fn of_docker(&self) -> DockerNamespaces {
        let known = self.engine.as_ref().and_then(|engine| engine.borrow().known.clone());
        DockerNamespaces::of(known.as_deref())
    }
}

/// Removes the component's file. Call this after [`SAVING_TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    cache::remove(&state_dir.join(FILE))
}

async fn follow(
    mut scanner: Scanner,
    mut engine: Option<watch::Receiver<EngineView>>,
    mut others: watch::Receiver<OtherTasks>,
    inventory: watch::Sender<Inventory>,
    file: watch::Sender<Remembered>,
) {
    // Without these notifications, containers wait for the engine's report.
    let (links, mut search_until) = (LinkChanges::listen().ok(), Instant::now());
    loop {
        let view = engine.as_mut().map(|it| it.borrow_and_update().clone());
        let (tasks, now) = (others.borrow_and_update().clone(), Instant::now());
        let answers = view
            .as_ref()
            .is_none_or(|it| matches!(it.link, EngineLink::Up | EngineLink::Troubled(_)));
        let known = view
            .as_ref()
            .and_then(|it| it.known.as_ref())
            .filter(|it| !it.observed.awaits_containers);
        let reported = known.map_or(&[][..], |it| &it.wanted.containers);
        block_in_place(|| {
            if known.is_some() {
                scanner.restarts.learn(reported);
            }
            scanner.restarts.search(reported, answers, now_ms());
            publish(&inventory, scanner.scan(Netns::read, view.as_ref(), tasks, now));
        });
        publish(&file, scanner.restarts.remembered.clone());
        let searches = !answers && !scanner.restarts.remembered.is_empty();
        let changed = tokio::select! {
            Some(changed) = async { Some(engine.as_mut()?.changed().await) } => changed,
            changed = others.changed() => changed,
            () = sleep_until(scanner.retry_at.unwrap_or(now)), if scanner.retry_at.is_some() => Ok(()),
            () = sleep(SEARCH_INTERVAL), if searches && now < search_until => Ok(()),
            Some(()) = async { links.as_ref()?.next().await.ok() }, if searches && now >= search_until => {
                search_until = Instant::now() + SEARCH_PERIOD;
                Ok(())
            }
        };
        if changed.is_err() {
            return;
        }
    }
}
