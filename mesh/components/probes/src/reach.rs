//! Finds the members whose overlay packets do not arrive at this node, for example because a
//! firewall drops them.
//!
//! Every few seconds each node sends three datagrams through the tunnel to each other node: a small
//! one, an empty one without a UDP checksum, and one as large as the overlay's packets can be. Both
//! nodes use the port of gossip on their addresses in the network `ingress`. The overlay's packet
//! filter accepts the datagrams as answers to the ones that this node sends. In a large cluster the other nodes take turns.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use base::Inputs;
use forwarding::overlay::OverlayStatus;
use nix::{
    libc, setsockopt_impl,
    sys::socket::{setsockopt, sockopt::SetBool},
};
use portolan_api::Arrived;
use portolan_gossip::{MemberState, View};
use portolan_model::{NetworkName, NodeId, NodeState, Setting, Snapshot};
use tokio::{
    net::UdpSocket,
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// The time between two rounds of datagrams.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of nodes that get datagrams in one round.
const PER_ROUND: usize = 8;
/// The most rounds between two turns of a node. The packet filter remembers a flow for a minute.
const MAX_PERIOD: usize = 8;
/// The silence after which packets count as lost if each round has a turn of each node.
const LOSS_TIMEOUT: Duration = Duration::from_secs(16);
/// The size of the IPv4 and UDP headers, in bytes.
const HEADERS: usize = 28;
const LARGEST: usize = 65_535;
/// The contents of the datagrams.
static ZEROS: [u8; LARGEST] = [0; LARGEST];
/// The first byte of a datagram that tests the tunnel of encryption. The number of the trial follows.
const TRIAL: u8 = 1;
/// The size of a small datagram, in bytes.
const SMALL: usize = 1;
/// The size of a datagram without a checksum, in bytes. The receiver recognises it by that.
const UNCHECKED: usize = 0;

/// `SO_NO_CHECK` (asm-generic/socket.h).
const SO_NO_CHECK: libc::c_int = 11;
/// Makes a socket send IPv4 datagrams without a UDP checksum.
#[derive(Debug, Clone, Copy)]
struct NoChecksum;
setsockopt_impl!(NoChecksum, libc::SOL_SOCKET, SO_NO_CHECK, bool, SetBool);

/// The overlay packets of a member that do not arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// All packets.
    All,
    /// All packets with a checksum.
    Checked,
    /// Only packets of the maximum size that the overlay's MTU allows.
    Large,
}

impl Lost {
    /// Returns the packets that do not arrive, or `None` if all do.
    pub const fn of(arrived: Arrived) -> Option<Self> {
        match arrived {
            Arrived { overlay: true, full_size: true, .. } => None,
            Arrived { overlay: true, .. } => Some(Self::Large),
            Arrived { unchecked: true, .. } => Some(Self::Checked),
            Arrived { .. } => Some(Self::All),
        }
    }
}

/// The members whose packets do not arrive.
pub(crate) type LostPeers = BTreeMap<NodeId, Lost>;

/// A handle to this part of the agent.
#[derive(Debug, Clone)]
pub struct ReachHandle {
    /// The last datagrams of each member.
    pub arrivals: watch::Receiver<Arrivals>,
    /// Takes the members that are to get datagrams at once.
    pub greetings: mpsc::Sender<NodeId>,
}

impl ReachHandle {
    /// Returns the members whose packets do not arrive.
    pub fn lost_peers(&self) -> LostPeers {
        self.arrivals.borrow().lost(Instant::now())
    }
}

/// Sends and receives datagrams until it is told to end. Nodes in `greetings` get datagrams at
/// once.
pub(crate) async fn follow(
    inputs: Inputs,
    overlay: watch::Receiver<OverlayStatus>,
    arrivals: watch::Sender<Arrivals>,
    mut greetings: mpsc::Receiver<NodeId>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let mut socket: Option<(Ipv4Addr, UdpSocket)> = None;
    let mut round = tokio::time::interval(INTERVAL);
    let mut rounds = 0;
    let mut buffer = vec![0; LARGEST];
    loop {
        let greeted = tokio::select! {
            () = ends.cancelled() => return Ok(()),
            _ = round.tick() => { rounds += 1; None }
            Some(node) = greetings.recv() => Some(node),
            (length, from) = receive(socket.as_ref(), &mut buffer) => {
                let snapshot = Arc::clone(&inputs.snapshots.borrow());
                if let Some(node) = owner(&snapshot, from) {
                    let datagram = buffer.get(..length).unwrap_or_default();
                    arrivals.send_modify(|arrivals| arrivals.take(node, datagram, Instant::now()));
                }
                continue;
            }
        };
        let snapshot = Arc::clone(&inputs.snapshots.borrow());
        let own = gateway(&snapshot, &snapshot.me);
        if socket.as_ref().map(|(address, _)| *address) != own {
            socket = None;
            if let Some(address) = own {
                // The node does not have the address until the overlay is programmed.
                let bound = UdpSocket::bind((address, inputs.config.gossip_port)).await;
                socket = bound.ok().map(|socket| (address, socket));
            }
        }
        let Some((_, socket)) = &socket else {
            arrivals.send_replace(Arrivals::default());
            continue;
        };
        let peers = peers(&snapshot, &inputs.members.borrow());
        let period =
            snapshot.all_nodes().count().saturating_sub(1).div_ceil(PER_ROUND).clamp(1, MAX_PERIOD);
        arrivals
            .send_modify(|arrivals| arrivals.expect(peers.keys().copied(), period, Instant::now()));
        let has_turn = |node: &NodeId| {
            let place = node.as_bytes().last().copied().map_or(0, usize::from);
            (rounds + place).is_multiple_of(period)
        };
        let mtu = usize::try_from(overlay.borrow().mtu).unwrap_or(LARGEST);
        let large = ZEROS.get(..mtu.saturating_sub(HEADERS)).unwrap_or_default();
        for (_, peer) in peers
            .iter()
            .filter(|(node, _)| greeted.map_or_else(|| has_turn(node), |to| to == **node))
        {
            // If there is no route yet, the peer rightly receives nothing.
            drop(socket.send_to(&[0; SMALL], peer).await);
            if setsockopt(socket, NoChecksum, &true).is_ok() {
                drop(socket.send_to(&[0; UNCHECKED], peer).await);
                // This cannot fail if the opposite succeeded.
                setsockopt(socket, NoChecksum, &false).ok();
            }
            drop(socket.send_to(large, peer).await);
        }
    }
}

/// Returns the payload of a datagram that tests the tunnel in a trial, and fills a packet of `mtu` bytes.
pub fn trial_datagram(trial: Setting, mtu: u32) -> Vec<u8> {
    let mut payload = [&[TRIAL][..], &trial_number(trial)].concat();
    payload.resize((mtu as usize).saturating_sub(HEADERS).max(payload.len()), 0);
    payload
}

const fn trial_number(setting: Setting) -> [u8; 4] {
    (setting.round.rotate_left(16) ^ setting.trial).to_be_bytes()
}

/// Returns the next datagram's length and sender.
async fn receive(socket: Option<&(Ipv4Addr, UdpSocket)>, buffer: &mut [u8]) -> (usize, IpAddr) {
    loop {
        match socket {
            Some((_, socket)) => {
                if let Ok((length, from)) = socket.recv_from(buffer).await {
                    return (length, from.ip());
                }
            }
            None => std::future::pending().await,
        }
    }
}

/// Returns a node's address on the ingress network.
pub fn gateway(snapshot: &Snapshot, node: &NodeId) -> Option<Ipv4Addr> {
    snapshot.networks.get(&NetworkName::ingress())?.gateway(node)
}

fn owner(snapshot: &Snapshot, address: IpAddr) -> Option<NodeId> {
    let IpAddr::V4(address) = address else {
        return None;
    };
    snapshot.networks.get(&NetworkName::ingress())?.slice_owner(address)
}

/// Returns the addresses at which the other active nodes receive datagrams.
fn peers(snapshot: &Snapshot, view: &View) -> BTreeMap<NodeId, SocketAddr> {
    let alive = view.members.iter().filter(|(_, member)| member.state == MemberState::Alive);
    let up = alive.filter(|(node, _)| {
        let node = snapshot.nodes.get(node);
        node.is_some_and(|node| node.state != NodeState::Leaving)
    });
    up.filter(|(node, _)| **node != snapshot.me)
        .filter_map(|(node, member)| {
            let address = gateway(snapshot, node)?;
            Some((*node, (address, member.addr.port()).into()))
        })
        .collect()
}

/// The times of the last datagrams of each member.
#[derive(Debug, Clone, Default)]
pub struct Arrivals(BTreeMap<NodeId, Last>);

#[derive(Debug, Clone, Copy)]
struct Last {
    /// The time since which datagrams have been expected.
    expected: Instant,
    /// The silence after which they count as lost. If the cluster shrinks, it falls only gradually.
    timeout: Duration,
    small: Option<Instant>,
    large: Option<Instant>,
    unchecked: Option<Instant>,
    /// The last trial in which a datagram came through the tunnel of encryption.
    trial: Option<[u8; 4]>,
}

impl Last {
    const fn new(expected: Instant) -> Self {
        Self {
            expected,
            timeout: LOSS_TIMEOUT,
            small: None,
            large: None,
            unchecked: None,
            trial: None,
        }
    }

    /// Returns the kinds of datagrams that have arrived, as judged by their last times.
    fn arrived(&self, has: impl Fn(Option<Instant>) -> bool) -> Arrived {
        let full_size = has(self.large);
        Arrived {
            gossip: false,
            overlay: full_size || has(self.small),
            full_size,
            unchecked: has(self.unchecked),
        }
    }
}

impl Arrivals {
    /// Returns the kinds of datagrams that have come from the member since then.
    pub fn since(&self, node: NodeId, then: Instant) -> Arrived {
        let last = self.0.get(&node);
        last.map_or_else(Arrived::default, |last| {
            last.arrived(|at| at.is_some_and(|at| at >= then))
        })
    }

    /// Returns true if the member's [`trial_datagram`] has come.
    pub fn has_trial(&self, node: NodeId, trial: Setting) -> bool {
        self.0.get(&node).is_some_and(|last| last.trial == Some(trial_number(trial)))
    }

    fn take(&mut self, node: NodeId, datagram: &[u8], now: Instant) {
        if let [TRIAL, a, b, c, d, ..] = *datagram {
            self.0.entry(node).or_insert(Last::new(now)).trial = Some([a, b, c, d]);
        } else {
            self.note(node, datagram.len(), now);
        }
    }

    /// Updates the set of members, which send once in `period` rounds. A new member has some time before its datagrams count as lost.
    fn expect(&mut self, members: impl Iterator<Item = NodeId>, period: usize, now: Instant) {
        let before = std::mem::take(&mut self.0);
        let last = |node| before.get(&node).copied().unwrap_or(Last::new(now));
        self.0 = members.map(|node| (node, last(node))).collect();
        for last in self.0.values_mut() {
            last.timeout = last.timeout.saturating_sub(INTERVAL).max(LOSS_TIMEOUT * period as u32);
        }
    }

    fn note(&mut self, node: NodeId, length: usize, now: Instant) {
        let last = self.0.entry(node).or_insert(Last::new(now));
        match length {
            SMALL => last.small = Some(now),
            UNCHECKED => last.unchecked = Some(now),
            _ => last.large = Some(now),
        }
    }

    fn lost(&self, now: Instant) -> LostPeers {
        let lost = self.0.iter().filter_map(|(node, last)| {
            let arrived =
                last.arrived(|at| now.duration_since(at.unwrap_or(last.expected)) <= last.timeout);
            Some((*node, Lost::of(arrived)?))
        });
        lost.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_take_turns_have_more_time_also_after_the_cluster_has_shrunk() {
        let (members, begin, mut arrivals) =
            ([NodeId::of_name("n2")], Instant::now(), Arrivals::default());
        arrivals.expect(members.into_iter(), 7, begin);
        assert_eq!([21, 23].map(|rounds| arrivals.lost(begin + INTERVAL * rounds).len()), [0, 1]);
        arrivals.expect(members.into_iter(), 1, begin);
        assert!(arrivals.lost(begin + INTERVAL * 8).is_empty());
    }

    #[test]
    fn members_are_missed_after_some_rounds() {
        let [n2, n3, n4] = ["n2", "n3", "n4"].map(NodeId::of_name);
        let begin = Instant::now();
        let mut arrivals = Arrivals::default();
        arrivals.expect([n2, n3, n4].into_iter(), 1, begin);
        assert_eq!(arrivals.lost(begin + LOSS_TIMEOUT), LostPeers::new());
        arrivals.note(n2, SMALL, begin + LOSS_TIMEOUT);
        arrivals.note(n2, 1000, begin + LOSS_TIMEOUT);
        arrivals.note(n3, SMALL, begin + LOSS_TIMEOUT);
        let lost = arrivals.lost(begin + LOSS_TIMEOUT + INTERVAL);
        assert_eq!(lost, [(n3, Lost::Large), (n4, Lost::All)].into());
        arrivals.expect([n2, n3].into_iter(), 1, begin + LOSS_TIMEOUT + INTERVAL);
        assert_eq!(arrivals.lost(begin + LOSS_TIMEOUT + INTERVAL), [(n3, Lost::Large)].into());
        arrivals.note(n2, UNCHECKED, begin + 3 * LOSS_TIMEOUT);
        arrivals.expect([n2].into_iter(), 1, begin + 3 * LOSS_TIMEOUT);
        assert_eq!(arrivals.lost(begin + 3 * LOSS_TIMEOUT), [(n2, Lost::Checked)].into());
    }
}
