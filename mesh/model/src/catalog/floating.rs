//! Merges the declarations of floating addresses and the nodes' parts in them.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{AddressDeclaration, AddressView, Floating, MAX_ADDRESSES, NodeId, Snapshot};

/// Returns all addresses that a record or a service names. The snapshot must have the nodes, networks and services.
pub(super) fn merge(
    records: &[(NodeId, &Floating)],
    snapshot: &Snapshot,
) -> BTreeMap<IpAddr, AddressView> {
    let mut all: BTreeMap<IpAddr, AddressView> = BTreeMap::new();
    for (node, record) in records {
        let view = all.entry(record.ip).or_default();
        view.parts.insert(*node, record.part.clone());
        if let Some(new) = &record.declaration
            && view.declaration.as_ref().is_none_or(|known| rank(known) < rank(new))
        {
            (view.declaration, view.options) = (Some(new.clone()), new.options.clone());
        }
    }
    let services = snapshot.services.values().map(|view| &view.service);
    let mut services: Vec<_> =
        services.filter_map(|it| Some((it, it.floating.as_ref()?))).collect();
    services.sort_by_key(|(service, _)| service.created_ms);
    for (service, declared) in services {
        for ip in &declared.ips {
            let view = all.entry(*ip).or_default();
            view.options.get_or_insert_with(|| declared.options.clone());
            view.services.push(service.name.clone());
        }
    }
    // An address that is in use stays so, whatever is declared later.
    let declared = all.iter_mut().filter(|(_, view)| view.options.is_some());
    let (held, new): (Vec<_>, Vec<_>) = declared.partition(|(_, view)| !view.claims().is_empty());
    for (count, (ip, view)) in (held.len()..).zip(new) {
        let beyond_limit =
            || format!("a cluster can have at most {MAX_ADDRESSES} addresses; remove another one");
        view.obstacle = snapshot.conflict_with(*ip).or((count >= MAX_ADDRESSES).then(beyond_limit));
    }
    all
}

/// A copy that 0.2 has stored lacks the link.
fn rank(declaration: &AddressDeclaration) -> (u64, bool) {
    (declaration.version, declaration.options.as_ref().is_some_and(|it| it.link.is_some()))
}
