//! Events in the form that users of this crate get.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use portolan_model::Protocol;

use crate::{
    COUNTERS, Counter,
    layout::{
        BackendLabel, DELIVERED, Event, FORWARDED, FROM_MESH, FROM_OUTSIDE, FrontendLabel,
        GIVEN_BACK, SENT_BACK, Tuple, protocol, read_end, read_text,
    },
    maps::Hash,
    netdev,
};

const TCX_DROP: u8 = 2;
const TCX_REDIRECT: u8 = 7;
/// `enum what` of `bpf/packet.h`.
const ICMP_ERROR: u8 = 2;

/// The report of one program about one packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEvent {
    /// The time, by the monotonic clock.
    pub at: Duration,
    /// The processor on which the program ran.
    pub cpu: u32,
    /// The program that reports.
    pub program: Program,
    /// The link on which the packet arrived, or its index if the link is gone.
    pub link: String,
    /// The protocol; `None` if the fast path does not know it.
    pub protocol: Option<Protocol>,
    /// The packet as it arrived.
    pub before: Ends,
    /// The packet as it left.
    pub after: Ends,
    /// The length from the IP header on, in bytes. Several packets may travel as one.
    pub length: u32,
    /// TCP's flags (RFC 9293, section 3.1).
    pub tcp_flags: u8,
    /// True for an ICMP error. The ends are then those of a packet of the flow that goes in the same direction.
    pub icmp_error: bool,
    /// True for the first packet of the flow in this direction.
    pub first: bool,
    /// The outcome for the packet.
    pub verdict: Verdict,
}

/// A program of the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// The program on links on which clients' packets arrive.
    FromOutside,
    /// The program on the VXLAN links.
    FromMesh,
    /// The program on the tasks' links.
    FromTask,
}

/// The source and the destination of a packet. A port that is not in the packet is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ends {
    /// Source.
    pub from: SocketAddr,
    /// Destination.
    pub to: SocketAddr,
}

/// The outcome for a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// A client's packet went to a task.
    Forwarded {
        /// The task.
        target: Target,
        /// The place of the task.
        location: TaskLocation,
    },
    /// A packet of another node's client went to a task of this node.
    Delivered {
        /// The underlay address of the node that the client reached.
        node: Ipv4Addr,
    },
    /// A task's packet went through the tunnel to the node that its client reached.
    SentBack {
        /// The underlay address of that node.
        node: Ipv4Addr,
    },
    /// A task's packet went to its client.
    GivenBack {
        /// The task.
        target: Target,
        /// The place of the task.
        location: TaskLocation,
    },
    /// The packet was left to the kernel. Without a reason, it is not addressed to a frontend of the fast path.
    Left(Option<Counter>),
    /// The packet was dropped. Without a reason, the kernel itself dropped it.
    Dropped(Option<Counter>),
    /// The packet was redirected, but its flow was gone when the program looked for it.
    Redirected,
}

/// The place of a flow's task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskLocation {
    /// The task is on this node.
    Here,
    /// The task is on the node with this underlay address, through the tunnel.
    Tunnel(Ipv4Addr),
}

/// The backend of a flow. Names that are not known any more are empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The service's name.
    pub service: String,
    /// The task's id.
    pub task: String,
    /// The task's name.
    pub name: String,
}

impl TraceEvent {
    pub(super) fn read(
        event: &Event,
        backends: &Hash<u32, BackendLabel>,
        frontends: &Hash<u32, FrontendLabel>,
    ) -> Self {
        let label = backends.get(&event.backend, 0).unwrap_or_default();
        let frontend = frontends.get(&event.frontend, 0).unwrap_or_default();
        let target = || Target {
            service: read_text(&frontend.name),
            task: read_text(&label.task),
            name: read_text(&label.name),
        };
        let node = Ipv4Addr::from(event.node);
        let location = match event.node {
            0 => TaskLocation::Here,
            _ => TaskLocation::Tunnel(node),
        };
        let reason = || COUNTERS.get(usize::from(event.reason).checked_sub(1)?).copied();
        let verdict = match (event.action, event.leg.into()) {
            (TCX_DROP, _) => Verdict::Dropped(reason()),
            (TCX_REDIRECT, FORWARDED) => Verdict::Forwarded { target: target(), location },
            (TCX_REDIRECT, GIVEN_BACK) => Verdict::GivenBack { target: target(), location },
            (TCX_REDIRECT, DELIVERED) => Verdict::Delivered { node },
            (TCX_REDIRECT, SENT_BACK) => Verdict::SentBack { node },
            (TCX_REDIRECT, _) => Verdict::Redirected,
            _ => Verdict::Left(reason()),
        };
        Self {
            at: Duration::from_nanos(event.time),
            cpu: event.cpu,
            program: match event.program.into() {
                FROM_OUTSIDE => Program::FromOutside,
                FROM_MESH => Program::FromMesh,
                _ => Program::FromTask,
            },
            link: netdev::name(event.ifindex).unwrap_or_else(|_| event.ifindex.to_string()),
            protocol: protocol(event.before.proto),
            before: ends(&event.before),
            after: ends(&event.after),
            length: event.length,
            tcp_flags: event.tcp,
            icmp_error: event.what == ICMP_ERROR,
            first: event.first != 0,
            verdict,
        }
    }
}

fn ends(tuple: &Tuple) -> Ends {
    Ends { from: read_end(tuple.saddr, tuple.sport), to: read_end(tuple.daddr, tuple.dport) }
}
