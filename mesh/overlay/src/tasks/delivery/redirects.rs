//! The two filters that move packets between the task's end and the engine's link.

use std::net::Ipv4Addr;

use super::{IngressEnd, engine_link::EngineLink};
use crate::{
    OverlayError,
    error::Doing,
    netlink::{Direction, Filter, Netlink, ignore_gone},
};

pub(super) fn set(
    inside: &mut Netlink,
    end: &IngressEnd<'_>,
    engine: &EngineLink,
) -> Result<(), OverlayError> {
    // The kernel would take the filter for outgoing packets as one for incoming packets.
    if inside.ingress_qdiscs().doing("list", || "qdiscs".into())?.contains(&engine.index) {
        return Err(OverlayError::IngressQdisc(engine.name.clone()));
    }

    let address = end.endpoint.address;
    let filter = |link, direction, target| Filter {
        link,
        direction,
        priority: priority(address),
        target: Some(target),
    };
    let outward = filter(engine.index, Direction::Out, end.link.index);
    let inward = filter(end.link.index, Direction::In, engine.index);
    let present = remove_except(inside, address, &[outward, inward])?;

    let with_qdisc = inside.clsact_qdiscs().doing("list", || "qdiscs".into())?;
    for (filter, source, name) in
        [(outward, Some(address), &engine.name), (inward, None, &end.link.name)]
    {
        if !with_qdisc.contains(&filter.link) {
            let added = inside.add_clsact(filter.link);
            added.doing("add", || format!("a clsact qdisc to the task's link {name}"))?;
        }
        if !present.contains(&filter) {
            let added = inside.add_filter(&filter, source);
            added.doing("add", || format!("a tc filter to the task's link {name}"))?;
        }
    }
    Ok(())
}

pub(super) fn remove(inside: &mut Netlink, address: Ipv4Addr) -> Result<(), OverlayError> {
    remove_except(inside, address, &[]).map(drop)
}

/// Removes a task's filters, and the qdiscs that have no others. Returns those of `wanted` that exist.
fn remove_except(
    inside: &mut Netlink,
    address: Ipv4Addr,
    wanted: &[Filter],
) -> Result<Vec<Filter>, OverlayError> {
    let mut present = Vec::new();
    for link in inside.clsact_qdiscs().doing("list", || "qdiscs".into())? {
        let filters = inside.filters(link).doing("list", || "tc filters".into())?;
        let has_others = filters.iter().any(|filter| filter.priority != priority(address));
        // A filter whose target has been removed shows the index 0.
        let own = filters.into_iter().filter(|it| it.priority == priority(address));

        for filter in own.filter(|filter| filter.target.is_some()) {
            if wanted.contains(&filter) {
                present.push(filter);
                continue;
            }
            let keeps_qdisc = has_others || wanted.iter().any(|filter| filter.link == link);
            let removed = if keeps_qdisc {
                inside.remove_filter(&filter)
            } else {
                inside.remove_clsact(link)
            };
            ignore_gone(removed).doing("remove", || "a tc filter in the task".into())?;
        }
    }
    Ok(present)
}

/// Several tasks can share a namespace, so each has a priority of its own. It precedes those that the kernel assigns.
fn priority(address: Ipv4Addr) -> u16 {
    1 + (address.to_bits() & 0x7fff) as u16
}
