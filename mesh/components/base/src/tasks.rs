//! The agent's long-running tokio tasks, each with a name.

use std::{collections::HashMap, pin::Pin, time::Duration};

use tokio::task::{AbortHandle, Id, JoinSet};
use tokio_util::sync::CancellationToken;

/// The time that the tasks have to end.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

type BoxedTask = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// The tasks of the agent. None runs before [`Self::start`], so an agent that fails to start has changed nothing through them.
#[derive(Default)]
pub struct Tasks {
    pending: Vec<(&'static str, BoxedTask)>,
    running: JoinSet<anyhow::Result<()>>,
    names: HashMap<Id, (&'static str, AbortHandle)>,
    ends: CancellationToken,
}

impl Tasks {
    /// Returns the token that tells the tasks to end.
    pub fn ends(&self) -> CancellationToken {
        self.ends.clone()
    }

    /// Adds a task whose end also ends the agent.
    pub fn add(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.pending.push((name, Box::pin(task)));
    }

    /// Starts the added tasks.
    pub fn start(&mut self) {
        for (name, task) in self.pending.drain(..) {
            let handle = self.running.spawn(task);
            self.names.insert(handle.id(), (name, handle));
        }
    }

    /// Adds a task that needs no notice of the agent's end, and whose own end is harmless.
    pub fn add_endless(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let ends = self.ends.clone();
        self.add(name, async move {
            ends.run_until_cancelled(task).await;
            ends.cancelled().await;
            Ok(())
        });
    }

    /// Waits for the end of a task. Returns it as an error that names the task.
    pub async fn next(&mut self) -> anyhow::Error {
        let Some(ended) = self.running.join_next_with_id().await else {
            return anyhow::anyhow!("the agent has no parts to run");
        };
        let (id, result) = match ended {
            Ok((id, result)) => (id, result),
            Err(error) => (error.id(), Err(anyhow::anyhow!("it crashed: {error}"))),
        };
        let name = self.names.get(&id).map_or("a part of the agent", |(name, _)| *name);
        self.end().await;
        match result {
            Ok(()) => anyhow::anyhow!("{name} stopped"),
            Err(error) => error.context(format!("{name} stopped")),
        }
    }

    /// Ends the tasks with a name at once, whatever they are doing. Other tasks may end meanwhile, because they
    /// were told to.
    pub async fn stop(&mut self, task: &str) {
        for (_, handle) in self.names.values().filter(|(name, _)| *name == task) {
            handle.abort();
            while !handle.is_finished() && self.running.join_next().await.is_some() {}
        }
    }

    /// Tells all tasks to end, and aborts those that take too long.
    pub async fn end(&mut self) {
        self.ends.cancel();
        let all = async { while self.running.join_next().await.is_some() {} };
        if tokio::time::timeout(GRACE_PERIOD, all).await.is_err() {
            tracing::warn!("some parts of the agent did not stop in time");
        }
        self.running.shutdown().await;
    }
}
