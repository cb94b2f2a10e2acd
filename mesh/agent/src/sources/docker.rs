//! Follows the Docker engine of this node, and joins the other nodes of its Swarm.

use std::{collections::BTreeSet, net::SocketAddr};

use portolan_config::Config;
use portolan_docker::{EngineLink, EngineView, KnownImages, Watcher};
use portolan_gossip::Gossip;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Creates the watcher of the configured engine, and the receiver of its observations. Does not
/// connect yet.
pub(crate) fn watcher(
    config: &Config,
    images: KnownImages,
) -> Option<(Watcher, watch::Receiver<EngineView>)> {
    let (watcher, seen) = portolan_docker::watch(config.docker.socket()?);
    Some((watcher.with_labels(config.labels.clone()).with_images(images), seen))
}

/// Follows the engine, and joins the agents on the Swarm's other nodes.
pub(crate) async fn follow(
    watcher: Option<Watcher>,
    seen: Option<watch::Receiver<EngineView>>,
    gossip: Gossip,
    port: u16,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    if let (Some(watcher), Some(seen)) = (watcher, seen) {
        tokio::select! {
            () = ends.cancelled() => {}
            () = watcher.run() => anyhow::bail!("the Docker engine watcher stopped"),
            () = join_peers(seen, gossip, port) => {}
        }
    }
    ends.cancelled().await;
    Ok(())
}

async fn join_peers(mut seen: watch::Receiver<EngineView>, gossip: Gossip, port: u16) {
    let (mut joined, mut link) = (BTreeSet::new(), EngineLink::Connecting);
    loop {
        let seen_now = seen.borrow_and_update().clone();
        log_change(&link, &seen_now.link);
        link = seen_now.link;
        let peers = seen_now.known.iter().flat_map(|known| &known.wanted.peers);
        let new: Vec<SocketAddr> = peers
            .map(|peer| SocketAddr::new(*peer, port))
            .filter(|peer| joined.insert(*peer))
            .collect();
        if !new.is_empty() {
            tracing::info!(peers = ?new, "joining the agents on the Swarm's other nodes");
            gossip.join(new);
        }
        // The watcher has ended, so this part ends soon.
        if seen.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

fn log_change(before: &EngineLink, now: &EngineLink) {
    match now {
        _ if before == now => {}
        EngineLink::Connecting => {}
        EngineLink::Up => tracing::info!("connected to the Docker engine"),
        // A node that never had an engine is not worth a warning.
        EngineLink::Absent(reason) if *before == EngineLink::Connecting => {
            tracing::debug!(reason, "there is no Docker engine");
        }
        EngineLink::Absent(reason) | EngineLink::Down(reason) => {
            tracing::warn!(reason, "cannot reach the Docker engine");
        }
        EngineLink::Troubled(reason) => {
            tracing::warn!(reason, "some requests to the Docker engine are failing");
        }
    }
}
