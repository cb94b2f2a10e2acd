//! The routes from a task to the other addresses on its networks. All of them lead through the gateway.
//!
//! Portolan attaches every service with published ports to the ingress network, and other hosts may have addresses in
//! its large subnet. On this network a task therefore has routes only to the parts that nodes use, and the overlay
//! updates them.
//!
//! Two tasks in one namespace may be on the same network. The later one's routes then have a higher metric, so they take over when
//! the first task ends. A rule leads the packets from its address to a table of its own.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};
use portolan_model::INGRESS_NETWORK;

use super::{enter, set_routes};
use crate::{
    AttachEndpoint, OverlayError,
    alias::Alias,
    error::Doing,
    names::{TASK_RULE_PRIORITY, task_table},
    netlink::{ANYWHERE, Family, Hop, MAIN_TABLE, Netlink, Route, Rule, Selector, ignore_gone},
    networks::desired::DesiredNetwork,
};

/// The task's end of a pair, and its gateway.
struct Uplink {
    link: u32,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
}

/// Adds the routes of a new end. `known` is the endpoint's network.
pub(super) fn add(
    inside: &mut Netlink,
    link: u32,
    endpoint: &AttachEndpoint,
    known: Option<&DesiredNetwork>,
) -> Result<(), OverlayError> {
    let uplink = Uplink { link, address: endpoint.address, gateway: endpoint.gateway };
    let parts = known.filter(|_| endpoint.network.as_str() == INGRESS_NETWORK);
    let parts: BTreeSet<Ipv4Network> = match parts {
        Some(known) => known.used_ranges(),
        None => [endpoint.subnet].into_iter().chain(endpoint.own_range).collect(),
    };
    let metric = uplink.metric(inside)?;
    set_routes(inside, Family::V4, &uplink.routes(&parts, MAIN_TABLE, metric))?;

    // On `ingress`, every task has such a table and rule.
    if metric == 0 || endpoint.network.as_str() == INGRESS_NETWORK {
        return Ok(());
    }
    let rule = own_rule(endpoint.address);
    set_routes(inside, Family::V4, &uplink.routes(&parts, rule.table, 0))?;
    if !inside.rules(Family::V4).doing("list", || "rules".into())?.contains(&rule) {
        inside.add_rule(&rule).doing("add", || format!("the task's rule {}", rule.selector))?;
    }
    Ok(())
}

/// Removes the rule that [`add`] may have added. The routes go with their link.
pub(super) fn remove_rule(inside: &mut Netlink, address: Ipv4Addr) -> Result<(), OverlayError> {
    let rule = own_rule(address);
    ignore_gone(inside.remove_rule(&rule))
        .doing("remove", || format!("the task's rule {}", rule.selector))
}

fn own_rule(address: Ipv4Addr) -> Rule {
    let selector = Selector::Source(address.into());
    Rule { priority: TASK_RULE_PRIORITY, selector, table: task_table(address) }
}

/// Replaces the routes of an attachment with routes to the used parts of the network.
pub(crate) fn update_routes(alias: &Alias, network: &DesiredNetwork) -> Result<(), OverlayError> {
    let (Some(end), Some((_, mut inside, link))) = (&alias.end, enter(alias)) else {
        return Ok(());
    };
    let uplink = Uplink { link: link.index, address: end.address, gateway: network.gateway };
    let wanted = uplink.routes(&network.used_ranges(), MAIN_TABLE, uplink.metric(&mut inside)?);
    set_routes(&mut inside, Family::V4, &wanted)?;
    let there = inside.routes(Family::V4).doing("list", || "routes".into())?;
    let by_gateway =
        |route: &&Route| matches!(route.hop, Hop::Gateway { link, .. } if link == uplink.link);
    let ours = there
        .iter()
        .filter(by_gateway)
        .filter(|route| route.table == MAIN_TABLE && route.destination != ANYWHERE);
    for route in ours.filter(|route| !wanted.contains(route)) {
        inside
            .remove_route(route.table, route.destination, route.metric)
            .doing("remove", || format!("the task's route {}", route.destination))?;
    }
    Ok(())
}

impl Uplink {
    /// Returns the metric of this link's routes in the main table. It is 0 unless another link was on the network first.
    fn metric(&self, inside: &mut Netlink) -> Result<u32, OverlayError> {
        let mut routes = inside.routes(Family::V4).doing("list", || "routes".into())?;
        routes.retain(|it| {
            it.table == MAIN_TABLE && it.destination == IpNetwork::V4(self.gateway.into())
        });

        let own =
            routes.iter().find(|it| matches!(it.hop, Hop::Link { link, .. } if link == self.link));
        let is_first = routes.iter().all(|route| route.metric != 0);
        Ok(own.map_or(if is_first { 0 } else { self.link }, |route| route.metric))
    }

    fn routes(&self, parts: &BTreeSet<Ipv4Network>, table: u32, metric: u32) -> Vec<Route> {
        let (link, source, gateway) = (self.link, self.address.into(), self.gateway.into());
        let route = |destination, hop| Route { table, destination, metric, hop };
        let by_gateway = Hop::Gateway { link, gateway, source };
        // The kernel only accepts a gateway if a route says that it is on the link.
        let on_link = route(IpNetwork::from(gateway), Hop::Link { link, source });
        let parts = parts.iter().map(|part| route((*part).into(), by_gateway));
        let parts = parts.filter(|route| route.destination != on_link.destination);
        [on_link].into_iter().chain(parts).collect()
    }
}
