//! What the component tells others about the entrances.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::{knowledge::Containers, list::Entrance, owner::Owner, tables::FilterState};

/// The entrances of this node at one moment.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub(crate) list: Vec<Entrance>,
    /// The restricted containers on the host's network. Their ports are the node's own, so no filter can tell them
    /// apart.
    pub(crate) on_host_network: Vec<Owner>,
    /// The ports that the engine publishes in a way that no filter covers, with their owners.
    pub(crate) unknown_ports: Vec<(Owner, String)>,
    /// The subnets within which containers call each other without restrictions.
    pub(crate) bridge_subnets: BTreeSet<IpNetwork>,
    pub(crate) filter: FilterState,
    pub(crate) containers: Containers,
    /// True if the list is empty only because the agent has not made one yet.
    pub(crate) is_pending: bool,
}

impl Status {
    /// Returns the state before the first list.
    pub fn pending() -> Self {
        Self { is_pending: true, ..Self::default() }
    }

    /// Returns the allow list of each entrance.
    pub fn allow_lists(&self) -> impl Iterator<Item = &[IpNetwork]> {
        self.list.iter().map(|it| it.owner.restrictions.allow.as_slice())
    }
}
