//! The packet filters inside containers.

use portolan_model::{CompiledPolicy, Rules, Service, TaskId};
use portolan_overlay::ContainerNetns;
use sandboxes::{Netns, NetnsError};
use serde::{Deserialize, Serialize};

const UNREADABLE: &str = "its packet filter cannot be read";

/// The source of a filter's rules. The filter stores its JSON, so that an agent without state can go on resolving the names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilterOrigin {
    pub sandbox: TaskId,
    pub service: Option<Service>,
    /// True if the filter may have addresses from the records of other nodes.
    pub has_peers: bool,
}

/// The contents of a filter.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Contents {
    pub origin: FilterOrigin,
    pub rules: Rules,
    pub policy: CompiledPolicy,
}

/// The operations in a namespace. They block.
pub(crate) trait Kernel: Sync {
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError>;

    /// Returns `None` if the filter has no origin that this version can read.
    fn origin(&self, netns: &Netns) -> Result<Option<FilterOrigin>, NetnsError>;

    /// Replaces the filter, or with `None` removes it. `old` is its present contents, if known.
    /// After an error the filter is unchanged.
    fn set_filter(
        &self,
        netns: &Netns,
        contents: Option<&Contents>,
        old: Option<&Contents>,
    ) -> Result<(), NetnsError>;

    /// Returns true if the namespace is known to route packets for others.
    fn has_forwarded(&self, netns: &Netns) -> bool;
}

/// The real kernel.
pub(crate) struct Nftables;

impl Kernel for Nftables {
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError> {
        netns.with(UNREADABLE, ContainerNetns::has_policy)
    }

    fn origin(&self, netns: &Netns) -> Result<Option<FilterOrigin>, NetnsError> {
        Ok(serde_json::from_slice(&netns.with(UNREADABLE, ContainerNetns::policy_note)?).ok())
    }

    fn set_filter(
        &self,
        netns: &Netns,
        contents: Option<&Contents>,
        old: Option<&Contents>,
    ) -> Result<(), NetnsError> {
        netns.with("its packet filter cannot be changed", |inside| match contents {
            Some(it) => inside.set_policy(
                &it.policy,
                &serde_json::to_vec(&it.origin)?,
                old.filter(|old| old.origin == it.origin).map(|old| &old.policy),
            ),
            None => inside.remove_policy(),
        })
    }

    fn has_forwarded(&self, netns: &Netns) -> bool {
        netns.with("its counters cannot be read", ContainerNetns::has_forwarded) == Ok(true)
    }
}
