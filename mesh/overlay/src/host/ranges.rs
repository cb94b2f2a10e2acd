//! The private ranges to which the node's own routes lead. All nodes choose networks outside of
//! them. The same reading finds the links of default routes.

use std::time::{Duration, Instant};

use ipnetwork::Ipv4Network;
use portolan_model::private_ranges;

use crate::{
    names,
    netlink::{Link, Netlink},
};

/// The time for which a reading is valid.
const FRESH: Duration = Duration::from_secs(5);
/// The minimum interval between two readings, as a multiple of the time that a reading takes. A router may have a
/// million routes.
const SHARE: u32 = 100;

/// The ranges at the last reading.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    private: Vec<Ipv4Network>,
    /// The indexes of the links of the main table's preferred IPv4 default route.
    pub(crate) default_links: Vec<u32>,
    next: Option<Instant>,
}

impl Ranges {
    pub(crate) fn get(&self) -> &[Ipv4Network] {
        &self.private
    }

    /// Returns true if it is time to read the ranges again.
    pub(crate) fn is_due(&self) -> bool {
        self.next.is_none_or(|next| next <= Instant::now())
    }

    /// Reads the ranges. If the kernel refuses, they stay as they were.
    pub(crate) fn read(&mut self, netlink: &mut Netlink, links: &[Link]) {
        let begun = Instant::now();
        let ours = |index: u32| {
            let link = links.iter().find(|link| link.index == index);
            link.is_some_and(|link| names::role(&link.name).is_some() || names::is_gate(&link.name))
        };
        match netlink.destinations() {
            Ok(routes) => {
                // A private network often has a default route too, as a backup or in a table of its own.
                let defaults = routes.iter().filter(|route| route.to.prefix() == 0);
                let in_main = defaults.filter(|route| route.main_metric.is_some());
                let preferred = in_main.min_by_key(|route| route.main_metric);
                self.default_links = preferred.map(|route| route.links.clone()).unwrap_or_default();
                let others = routes.iter().filter(|route| !route.links.iter().copied().any(ours));
                self.private = private_ranges(others.map(|route| route.to));
            }
            Err(error) => tracing::debug!(%error, "the node's routes cannot be listed"),
        }
        self.next = Some(begun + FRESH.max(begun.elapsed() * SHARE));
    }
}
