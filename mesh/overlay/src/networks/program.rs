//! Programs the desired state into the kernel.
//!
//! A pass does not touch objects that are correct, so packets keep flowing during a pass and across a restart.
//! Additions come before removals. If an operation fails, the pass reports it and continues.

mod compare;

use super::{
    desired::Desired,
    links::{self, Pair, Settings},
    objects::Objects,
};
use crate::{
    Failure, OverlayError, Subject,
    error::Doing,
    names::{self, Role},
    netlink::{Link, Netlink, ignore_gone},
};

pub(crate) use compare::compare;

/// Adds missing objects and replaces wrong ones. `present` are the node's links.
pub(crate) fn upsert(
    netlink: &mut Netlink,
    present: &[Link],
    settings: Settings,
    desired: &Desired,
) -> Vec<Failure> {
    let mut failures = Vec::new();
    let mut wanted = Objects::default();
    if desired.networks.is_empty() {
        return failures;
    }
    let vxlan = links::ensure_vxlan(netlink, present, settings);
    let vxlan = vxlan.map_err(|error| failures.push(Subject::All.failed(error))).ok();
    for (&vni, network) in &desired.networks {
        match links::ensure_bridge(netlink, present, settings.mtu, vni, network.mac()) {
            // Without a VXLAN link the network does not reach other nodes, but its tasks still need to be kept apart
            // from other networks.
            Ok(bridge) => {
                wanted.want(settings, vni, network, Pair { bridge, vxlan });
                wanted.want_hidden_tasks(vni, bridge, present);
            }
            Err(error) => failures.push(desired.failure(vni, error)),
        }
    }
    // Dump after creating the links: the routes of a link that was replaced are gone.
    let actual = match Objects::dump(netlink, present) {
        Ok(actual) => actual.0,
        Err(error) => {
            failures.push(Subject::All.failed(error));
            return failures;
        }
    };
    for (key, (vni, object)) in &wanted.0 {
        if actual.get(key).is_none_or(|(_, found)| found != object) {
            let done = object.upsert(netlink).doing("set", || key.to_string());
            failures.extend(done.err().map(|error| desired.failure(*vni, error)));
        }
    }
    failures
}

/// Removes objects of the overlay that are no longer desired. A network with attached tasks stays complete. `present`
/// are the node's links.
pub(crate) fn remove(
    netlink: &mut Netlink,
    present: &[Link],
    settings: Settings,
    desired: &Desired,
) -> Vec<Failure> {
    let actual = match Objects::dump(netlink, present) {
        Ok(actual) => actual.0,
        Err(error) => return vec![Subject::All.failed(error)],
    };
    let wanted = wanted(present, settings, desired);
    let in_use = links::in_use(present);
    let stays = |vni: &u32| in_use.contains(vni) && !desired.networks.contains_key(vni);
    let has_networks = !(desired.networks.is_empty() && in_use.is_empty());
    let mut failures = Vec::new();
    for (key, (vni, _)) in actual.iter().rev() {
        if !wanted.0.contains_key(key) && !stays(vni) {
            let done = ignore_gone(key.remove(netlink)).doing("remove", || key.to_string());
            failures.extend(done.err().map(|error| desired.failure(*vni, error)));
        }
    }
    for link in present {
        let needed = match names::role(&link.name) {
            Some(Role::Bridge(vni)) => desired.networks.contains_key(&vni) || stays(&vni),
            Some(Role::Vxlan) => has_networks,
            None => true,
        };
        if !needed {
            let done = ignore_gone(netlink.remove_link(link.index))
                .doing("remove", || format!("link {}", link.name));
            failures.extend(done.err().map(|error| Subject::All.failed(error)));
        }
    }
    failures
}

/// Returns the objects that the networks need on the links that are present.
fn wanted(present: &[Link], settings: Settings, desired: &Desired) -> Objects {
    let mut wanted = Objects::default();
    for (&vni, network) in &desired.networks {
        if let Some(pair) = links::find(present, vni) {
            wanted.want(settings, vni, network, pair);
            wanted.want_hidden_tasks(vni, pair.bridge, present);
        }
    }
    wanted
}

impl Desired {
    /// Returns a failure that names its network.
    fn failure(&self, vni: u32, error: OverlayError) -> Failure {
        let name = self.networks.get(&vni).map(|network| network.name.clone());
        name.map_or(Subject::All, Subject::Network).failed(error)
    }
}
