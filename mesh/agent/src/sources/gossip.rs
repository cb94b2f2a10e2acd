//! Gossip has a thread of its own, so that no other work of the agent delays its answers and makes
//! the node seem to be down. One thread also needs less CPU for gossip than several that share it.

use std::{sync::Arc, thread};

use anyhow::Context;
use portolan_gossip::{Config, DriverError, Gossip, Question, StartError, Tunnel};
use portolan_model::Snapshot;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// The thread of gossip.
pub(crate) struct GossipThread {
    /// The handle for the other parts.
    pub(crate) gossip: Gossip,
    run: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<(), DriverError>>,
}

impl GossipThread {
    /// Starts the thread and binds the sockets. Returns the thread and the questions of other
    /// agents. Gossip sends nothing until [`Self::run`], and ends when `ends` is cancelled.
    ///
    /// # Errors
    /// The thread or gossip cannot start.
    pub(crate) async fn start(
        config: Config,
        ends: CancellationToken,
    ) -> anyhow::Result<(Self, mpsc::Receiver<Question>)> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (started, start) = oneshot::channel();
        let (run, told) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        // The agent no longer listens if it fails to start, or is ending.
        let work = async move {
            let (gossip, mut driver) = match Gossip::start(config).await {
                Ok(parts) => parts,
                Err(error) => return drop(started.send(Err::<_, StartError>(error))),
            };
            drop(started.send(Ok((gossip, driver.questions()))));
            if told.await.is_ok() {
                drop(end.send(driver.run(ends).await));
            }
        };
        thread::Builder::new()
            .name("gossip".to_owned())
            // A spawned task wakes its own thread without a system call, and the main future of a
            // runtime does not.
            .spawn(move || runtime.block_on(runtime.spawn(work)))
            .context("cannot start the gossip thread")?;
        let (gossip, questions) = start.await.context("gossip crashed")??;
        Ok((Self { gossip, run, ended }, questions))
    }

    /// Runs gossip until it ends.
    ///
    /// # Errors
    /// Gossip has failed or crashed.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        // If the thread has crashed, the next line reports it.
        let _ = self.run.send(());
        Ok(self.ended.await.context("gossip crashed")??)
    }
}

/// Tells gossip the nodes' addresses in the tunnel of encryption, through which it reaches nodes behind routers.
pub(crate) async fn follow_tunnel(
    gossip: Gossip,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut last = Tunnel::default();
    while let Some(Ok(())) = ends.run_until_cancelled(snapshots.changed()).await {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let mut tunnel = Tunnel::default();
        if snapshot.encryption().stage.has_tunnel() {
            let all = snapshot.tunnel_ends().into_iter();
            tunnel.peers = all.map(|(node, end)| (node, end.address.into())).collect();
            tunnel.own = tunnel.peers.remove(&snapshot.me);
        }
        if tunnel != last {
            last = tunnel.clone();
            gossip.set_tunnel(tunnel).await;
        }
    }
    ends.cancelled().await;
    Ok(())
}
