//! Sends the probes that [`super::silence`] asks for, and passes on its judgement.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, TcpStream},
    sync::Arc,
    time::Duration,
};

use base::Inputs;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use portolan_gossip::{MemberState, View};
use portolan_model::{NodeId, Snapshot};
use portolan_overlay::{PROBE_PORT, probe_socket};
use tokio::{
    net::TcpSocket,
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    reach::gateway,
    silence::{Peer, Silence, Watches},
};

/// The time for which a probe waits. It ends before the kernel would repeat it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(950);

/// Probes until it is told to end. `unanswered` gets the nodes whose tasks have not answered a plane.
pub(crate) async fn follow(
    mut inputs: Inputs,
    mut unanswered: watch::Receiver<Vec<NodeId>>,
    silence: watch::Sender<Silence>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut watches = Watches::default();
    let mut waiting = FuturesUnordered::new();
    let mut last = Instant::now();
    loop {
        let (mut answered, mut has_news, mut has_failures) = (None, false, false);
        tokio::select! {
            biased;
            () = ends.cancelled() => return Ok(()),
            Some(answer) = waiting.next() => answered = answer,
            Ok(()) = inputs.members.changed() => has_news = true,
            Ok(()) = inputs.snapshots.changed() => has_news = true,
            Ok(()) = unanswered.changed() => has_failures = true,
            () = sleep(watches.rest()) => {}
        }
        watches.pass(last.elapsed());
        let snapshot = Arc::clone(&inputs.snapshots.borrow());
        answered
            .into_iter()
            .chain(ready_answers(&mut waiting))
            .for_each(|node| watches.answered(node));
        if has_news {
            watches.set_peers(peers(&snapshot, &inputs.members.borrow()));
        } else if has_failures {
            watches.suspect(&unanswered.borrow());
        }
        for (node, to) in watches.probes() {
            match gateway(&snapshot, &snapshot.me).map(probe_socket).zip(to) {
                Some((Ok(socket), to)) => waiting.push(probe(socket.into(), node, to)),
                _ => watches.unsent(node),
            }
        }
        // This also sends the new probes. Their time counts only from here, however long that has taken.
        ready_answers(&mut waiting).for_each(|node| watches.answered(node));
        last = Instant::now();
        base::publish(&silence, watches.silence());
    }
}

/// Takes all answers that have come. With one at a time, an agent short of CPU would probe faster than it reads, and find all
/// nodes silent.
fn ready_answers(
    waiting: &mut FuturesUnordered<impl Future<Output = Option<NodeId>>>,
) -> impl Iterator<Item = NodeId> {
    std::iter::from_fn(|| tokio::task::unconstrained(waiting.next()).now_or_never()?).flatten()
}

/// Returns the node if its kernel answers.
async fn probe(socket: TcpStream, node: NodeId, to: Ipv4Addr) -> Option<NodeId> {
    let connect = TcpSocket::from_std_stream(socket).connect((to, PROBE_PORT).into());
    match timeout(PROBE_TIMEOUT, connect).await.ok()? {
        Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => None,
        _ => Some(node),
    }
}

fn peers(snapshot: &Snapshot, view: &View) -> BTreeMap<NodeId, Peer> {
    let others = snapshot.nodes.iter().chain(&snapshot.away).filter(|(id, _)| **id != snapshot.me);
    let peers = others.map(|(id, node)| {
        let peer = Peer {
            gateway: gateway(snapshot, id),
            underlay: node.underlay,
            agent_answers: view.members.get(id).is_some_and(|it| it.state == MemberState::Alive),
        };
        (*id, peer)
    });
    peers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_answers_are_taken_at_once_beside_lost_and_pending_probes() {
        let probe = async |number: u32| {
            tokio::task::coop::consume_budget().await;
            if number == 0 {
                std::future::pending::<()>().await;
            }
            (number != 1).then(|| NodeId::of_name("n2"))
        };
        assert_eq!(ready_answers(&mut (0..1000).map(probe).collect()).count(), 998);
    }
}
