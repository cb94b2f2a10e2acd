//! The long-running parts of the agent, each a tokio task with a name.

use std::{collections::HashMap, pin::Pin, time::Duration};

use tokio::task::{AbortHandle, Id, JoinSet};
use tokio_util::sync::CancellationToken;

/// The time that the parts have to end.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

type Part = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// The parts of the agent. None runs before [`Self::start`], so an agent that fails to start has changed nothing through them.
#[derive(Default)]
pub struct Tasks {
    pending: Vec<(&'static str, Part)>,
    running: JoinSet<anyhow::Result<()>>,
    names: HashMap<Id, (&'static str, AbortHandle)>,
    ends: CancellationToken,
}

impl Tasks {
    /// Returns the token that tells the parts to end.
    pub fn ends(&self) -> CancellationToken {
        self.ends.clone()
    }

    /// Adds a part whose end also ends the agent.
    pub fn add(
        &mut self,
        name: &'static str,
        part: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.pending.push((name, Box::pin(part)));
    }

    /// Starts the added parts.
    pub fn start(&mut self) {
        for (name, part) in self.pending.drain(..) {
            let handle = self.running.spawn(part);
            self.names.insert(handle.id(), (name, handle));
        }
    }

    /// Adds a part that needs no notice of the agent's end, and whose own end is harmless.
    pub fn add_endless(
        &mut self,
        name: &'static str,
        part: impl Future<Output = ()> + Send + 'static,
    ) {
        let ends = self.ends.clone();
        self.add(name, async move {
            ends.run_until_cancelled(part).await;
            ends.cancelled().await;
            Ok(())
        });
    }

    /// Waits for the end of a part. Returns it as an error that names the part.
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
            Ok(()) => anyhow::anyhow!("{name} ended"),
            Err(error) => error.context(format!("{name} ended")),
        }
    }

    /// Ends one part at once, whatever it is doing. Other parts may end meanwhile, because they
    /// were told to.
    pub async fn stop(&mut self, part: &str) {
        let handles = self.names.values();
        let Some((_, handle)) = handles.into_iter().find(|(name, _)| *name == part) else {
            return;
        };
        let handle = handle.clone();
        handle.abort();
        while !handle.is_finished() && self.running.join_next().await.is_some() {}
    }

    /// Tells all parts to end, and aborts those that take too long.
    pub async fn end(&mut self) {
        self.ends.cancel();
        let all = async { while self.running.join_next().await.is_some() {} };
        if tokio::time::timeout(GRACE_PERIOD, all).await.is_err() {
            tracing::warn!("some parts of the agent did not end in time");
        }
        self.running.shutdown().await;
    }
}
