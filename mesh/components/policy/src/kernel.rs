//! The packet filters inside containers.

use std::path::PathBuf;

use portolan_model::CompiledPolicy;
use portolan_overlay::{ContainerNetns, NetnsRef};
use sandboxes::{Netns, NetnsError};

/// The operations on the filter of a namespace. They block.
pub(crate) trait Kernel: Sync {
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError>;

    /// Replaces the filter, or with `None` removes it. After an error the filter is unchanged.
    fn set_filter(&self, netns: &Netns, policy: Option<&CompiledPolicy>) -> Result<(), NetnsError>;
}

/// The real kernel.
pub(crate) struct Nftables;

impl Kernel for Nftables {
    fn has_filter(&self, netns: &Netns) -> Result<bool, NetnsError> {
        netns.with("its packet filter cannot be read", ContainerNetns::has_policy)
    }

    fn set_filter(&self, netns: &Netns, policy: Option<&CompiledPolicy>) -> Result<(), NetnsError> {
        netns.with("its packet filter cannot be changed", |inside| inside.set_policy(policy))
    }
}

/// Removes the filters of these network namespaces.
///
/// # Errors
/// Returns the last namespace in which a filter may remain.
pub fn remove_filters(namespaces: impl IntoIterator<Item = PathBuf>) -> Result<(), String> {
    let mut done = Ok(());
    for path in namespaces {
        let removed = match sandboxes::enter(&NetnsRef::Path(path.clone())) {
            Ok(inside) if inside.has_policy().unwrap_or(true) => {
                inside.set_policy(None).map_err(|error| error.to_string())
            }
            Ok(_) | Err(NetnsError::Ended | NetnsError::HostNetwork) => Ok(()),
            Err(NetnsError::Failed(reason)) => Err(reason),
        };
        if let Err(reason) = removed {
            done = Err(format!("cannot remove the rules in {}: {reason}", path.display()));
        }
    }
    done
}
