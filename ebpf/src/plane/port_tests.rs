//! The steps that other agents' tests of this node's ports have reached (`bpf/outcomes.h`).

use std::{net::Ipv4Addr, time::Duration};

use portolan_plane::port_test::{Passage, Passages};

use super::{EbpfPlane, life::MS, sweep::now};
use crate::layout::{TEST_ANSWERED, TEST_FORWARDED, read_end};

const _: () = assert!(crate::layout::PORT_TEST == portolan_plane::port_test::MARK);

/// The age in ns from which no test needs an entry any more.
const KEPT: u64 = 5000 * MS;
/// The longest tick of the programs' clock, in ns.
const TICK: u64 = 10 * MS;

impl EbpfPlane {
    /// Returns how far the tests of the last `period` have come, and forgets old ones.
    pub fn passages(&mut self, period: Duration) -> Passages {
        let entries: Vec<_> = self.maps.tested.iter().flatten().collect();
        let (now, mut passages) = (now(), Passages::new());
        for (key, value) in entries {
            let age = now.saturating_sub(value.at);
            if Duration::from_nanos(age.saturating_sub(TICK)) <= period {
                let passage = match value.step {
                    TEST_ANSWERED => Passage::Answered,
                    TEST_FORWARDED => Passage::Forwarded,
                    _ => Passage::Arrived,
                };
                passages.insert((read_end(key.ip, key.port), Ipv4Addr::from(key.task)), passage);
            } else if age > KEPT {
                // The next call removes an entry that stays.
                let _ = self.maps.tested.remove(&key);
            }
        }
        passages
    }
}
