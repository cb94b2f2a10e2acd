use std::collections::BTreeMap;

use portolan_api::MapRow;
use portolan_ebpf::{Call, CallCounts};
use portolan_fixtures::{context, sandbox};
use portolan_model::{Protocol, Side};
use portolan_overlay::{Refused, TcpSocket};
use sandboxes::{Netns, NetnsError};

use super::{
    collector::{LIST_INTERVAL, READ_INTERVAL},
    kernel::Kernel,
    tally::{MAX_PORTS, MAX_ROWS},
    *,
};

#[derive(Default)]
struct FakeKernel {
    refuses_program: bool,
    counters: BTreeMap<Call, CallCounts>,
    open: Vec<TcpSocket>,
    refused: Vec<(Refused, u64)>,
    /// The error of all operations inside containers.
    fault: Option<NetnsError>,
}

impl Kernel for FakeKernel {
    fn attach(&mut self) -> Result<(), String> {
        if self.refuses_program { Err("too old".into()) } else { Ok(()) }
    }

    fn counters(&self) -> BTreeMap<Call, CallCounts> {
        self.counters.clone()
    }

    fn forget(&mut self, call: &Call) {
        self.counters.remove(call);
    }

    fn connections(&self, _: &Netns) -> Result<Vec<TcpSocket>, NetnsError> {
        self.fault.clone().map_or(Ok(self.open.clone()), Err)
    }

    fn refusals(&self, _: &Netns) -> Result<Vec<(Refused, u64)>, NetnsError> {
        self.fault.clone().map_or(Ok(self.refused.clone()), Err)
    }
}

struct Node {
    kernel: FakeKernel,
    state: NodeState,
    collector: Collector,
    now: Instant,
}

impl Node {
    /// Returns a node with the containers `c0`, `c1` and so on. Each has called the internet once at each of some ports.
    fn new(containers: u8, ports: u16) -> Self {
        let sandboxes = (0..containers).map(|it| sandbox(&format!("c{it}"), it, Some("nobody")));
        let enforced = policy::Enforcement { name: "c0".into(), failure: None };
        let state = NodeState {
            snapshot: context().snapshot,
            sandboxes: Arc::new(sandboxes.collect()),
            policies: [("c0".parse().unwrap(), enforced)].into(),
        };
        let calls = (0..containers.into()).flat_map(|netns| {
            (1..=ports).map(move |port| Call { netns, peer: None, port, is_incoming: false })
        });
        let counters = calls
            .map(|call| (call, CallCounts { connections: 1, ..CallCounts::default() }))
            .collect();
        let now = Instant::now();
        Self {
            kernel: FakeKernel { counters, ..FakeKernel::default() },
            state,
            collector: Collector::new(now),
            now,
        }
    }

    fn refuse(&mut self, packets: u64) {
        let call =
            Refused { side: Side::From, peer: [8, 8, 8, 8].into(), port: (Protocol::Tcp, 22) };
        self.kernel.refused = vec![(call, packets)];
    }

    fn map_after(&mut self, time: Duration) -> NodeMap {
        self.now += time;
        self.collector.step(&mut self.kernel, &self.state, false, self.now);
        self.collector.map(self.now)
    }
}

fn rows(containers: u8, ports: u16) -> Vec<MapRow> {
    Node::new(containers, ports).map_after(Duration::ZERO).rows
}

#[test]
fn the_rows_have_a_bound_and_lose_no_connection() {
    for (containers, ports, most) in [(1, 5000, MAX_PORTS), (250, 6, MAX_ROWS)] {
        let rows = rows(containers, ports);
        assert_eq!(rows.len(), most + 1);
        assert_eq!(
            rows.iter().map(|row| row.connections).sum::<u64>(),
            u64::from(containers) * u64::from(ports)
        );
    }
}

#[test]
fn a_container_that_cannot_be_read_is_named_and_nothing_counts_twice() {
    let mut node = Node::new(1, 1);
    node.refuse(3);
    node.kernel.open = vec![TcpSocket {
        cookie: 9,
        peer: [8, 8, 8, 8].into(),
        port: 1,
        is_incoming: false,
        volume: [500, 500, 0],
        rtt_us: 0,
    }];
    let before = node.map_after(Duration::ZERO);
    assert_eq!(before.rows.iter().map(|row| row.refused + row.bytes_sent).sum::<u64>(), 503);
    node.kernel.fault = Some(NetnsError::Failed("no memory".into()));
    assert_eq!(node.map_after(LIST_INTERVAL).off.as_deref(), Some("container c0: no memory"));
    node.kernel.fault = None;
    assert_eq!(node.map_after(LIST_INTERVAL), before);
    node.kernel.fault = Some(NetnsError::Ended);
    assert_eq!(node.map_after(LIST_INTERVAL), before);
    Arc::make_mut(&mut node.state.sandboxes)[0].netns = Err(NetnsError::Failed("hidden".into()));
    assert_eq!(node.map_after(LIST_INTERVAL).off.as_deref(), Some("container c0: hidden"));
}

#[test]
fn a_kernel_without_the_program_says_so_and_still_counts_refusals() {
    let mut node = Node::new(1, 0);
    node.kernel.refuses_program = true;
    node.refuse(3);
    let map = node.map_after(Duration::ZERO);
    assert_eq!((map.off.as_deref(), map.rows[0].refused), (Some("too old"), 3));
}

#[test]
fn calls_keep_their_names_after_the_engine_has_dropped_the_container() {
    let mut node = Node::new(1, 1);
    node.map_after(Duration::ZERO);
    node.state.sandboxes = Arc::default();
    node.kernel.counters.values_mut().for_each(|it| it.connections += 1);
    let row = &node.map_after(READ_INTERVAL).rows[0];
    assert_eq!((&*row.from, row.connections), ("c0", 2));
}

#[test]
fn idle_counters_leave_the_kernel_and_stay_in_the_map() {
    let mut node = Node::new(1, 1);
    let before = node.map_after(Duration::ZERO);
    assert_eq!(node.collector.next_read(), Some(node.now + READ_INTERVAL));
    assert_eq!(node.map_after(LIST_INTERVAL), before);
    assert!(node.kernel.counters.is_empty());
}
