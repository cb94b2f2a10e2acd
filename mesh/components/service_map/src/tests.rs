use portolan_api::MapRow;
use portolan_ebpf::{Call, CallCounts};

use super::{
    tally::{MAX_PORTS, MAX_ROWS},
    *,
};
use crate::agent::kernel::places::Netns;

/// Counts one connection to the internet from each of some containers to each of some ports.
fn rows(containers: u64, ports: u16) -> Vec<MapRow> {
    let places = (0..containers).map(|cookie| Sandbox {
        id: format!("c{cookie}").parse().unwrap(),
        record: None,
        netns: Ok(Netns::with_cookie(cookie)),
        network: portolan_model::NetworkContext::default(),
    });
    let (mut names, mut tally, now) = (Names::default(), Tally::default(), Instant::now());
    let snapshot = Arc::new(Snapshot::empty(portolan_model::NodeId::of_name("n1")));
    names.meet(&snapshot, &Arc::new(places.collect()), now);
    let calls = (0..containers).flat_map(|netns| {
        (1..=ports).map(move |port| Call { netns, peer: None, port, is_incoming: false })
    });
    let counted = calls.map(|call| (call, CallCounts { connections: 1, ..CallCounts::default() }));
    tally.take(Reading { counted: counted.collect(), ..Reading::default() }, &mut names, now);
    tally.rows(now)
}

#[test]
fn the_rows_have_a_bound_and_lose_no_connection() {
    for (containers, ports, most) in [(1, 5000, MAX_PORTS), (300, 5, MAX_ROWS)] {
        let rows = rows(containers, ports);
        assert_eq!(rows.len(), most + 1);
        assert_eq!(
            rows.iter().map(|row| row.connections).sum::<u64>(),
            containers * u64::from(ports)
        );
    }
}
