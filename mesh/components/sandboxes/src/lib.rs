//! The node's containers and tasks, and their network namespaces.
//!
//! Other components find a namespace only through this one. The [`Inventory`] has what the engine and the runner report.
//! Docker reports a container after its start, so [`DockerNamespaces`] also finds containers by their links.
//! [`NetnsError`] tells a namespace that has ended from one that cannot be read.

mod docker;
mod inventory;
mod netns;
#[cfg(test)]
mod tests;

use base::{Inputs, Tasks, publish};
use portolan_docker::EngineView;
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep_until},
};

pub use docker::{DockerNamespaces, list_engine};
pub use inventory::{Inventory, OtherTasks, Sandbox};
pub use netns::{Netns, NetnsError, enter, locate};

use inventory::Scanner;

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
        tasks.add_endless(
            "the namespaces of containers",
            follow(inputs.docker.clone(), others, sender),
        );
        Self { inventory, other_tasks, engine: inputs.docker.clone() }
    }

    /// Sets the attached tasks that no engine runs.
    pub fn set_other_tasks(&self, tasks: OtherTasks) {
        publish(&self.other_tasks, tasks);
    }

    /// Returns the namespaces in Docker's directory.
    pub fn of_docker(&self) -> DockerNamespaces {
        let known = self.engine.as_ref().and_then(|engine| engine.borrow().known.clone());
        DockerNamespaces::of(known.as_deref())
    }
}

async fn follow(
    mut engine: Option<watch::Receiver<EngineView>>,
    mut others: watch::Receiver<OtherTasks>,
    inventory: watch::Sender<Inventory>,
) {
    let mut scanner = Scanner::default();
    loop {
        let view = engine.as_mut().map(|it| it.borrow_and_update().clone());
        let (tasks, now) = (others.borrow_and_update().clone(), Instant::now());
        publish(
            &inventory,
            block_in_place(|| scanner.scan(Netns::read, view.as_ref(), tasks, now)),
        );
        let changed = tokio::select! {
            Some(changed) = async { Some(engine.as_mut()?.changed().await) } => changed,
            changed = others.changed() => changed,
            () = sleep_until(scanner.retry_at.unwrap_or(now)), if scanner.retry_at.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}
