//! Leads Docker's own VXLAN packets through the tunnel. They keep their addresses, because Docker's links drop a packet whose
//! source differs from their forwarding entry.

use std::collections::BTreeSet;

use portolan_model::{DockerPhase, DockerWays};

use crate::{
    OverlayError,
    error::Doing,
    names::TUNNEL,
    netlink::{
        Netlink, NetlinkError,
        docker::{RouteTable, SizedRoute},
    },
};

/// The greatest MTU of a route. With it, an oversized packet travels in fragments. With that of the link it would be dropped,
/// and its sender would have to heed ICMP.
const ANY_SIZE: u32 = 65_520;

/// The routes and the rule, as far as they are known.
#[derive(Debug, Default)]
pub(crate) struct DockerRoutes {
    /// True if the kernel certainly has none.
    are_absent: bool,
}

impl DockerRoutes {
    /// Creates or repairs them. `is_complete` also removes those that are not wanted.
    pub(crate) fn ensure(
        &mut self,
        netlink: &mut Netlink,
        ways: Option<&DockerWays>,
        is_complete: bool,
    ) -> Result<(), OverlayError> {
        if ways.is_none() && self.are_absent {
            return Ok(());
        }
        self.are_absent = false;
        let mut set = || {
            let (routes, port) = wanted(netlink, ways)?;
            // If a route into the link fails, the unreachable one still needs the rule.
            let routed = netlink.set_sized_routes(RouteTable::Node, &routes, is_complete);
            netlink.set_docker_rule(port, is_complete).and(routed)
        };
        set().doing("set", || "the routes for Docker's traffic".into())?;
        self.are_absent = ways.is_none() && is_complete;
        Ok(())
    }
}

/// Returns the difference between the kernel and these ways, worded for the user.
pub(crate) fn compare(
    netlink: &mut Netlink,
    ways: Option<&DockerWays>,
) -> Result<Option<String>, OverlayError> {
    let mut is_same = || -> Result<bool, NetlinkError> {
        let (routes, port) = wanted(netlink, ways)?;
        Ok(netlink.sized_routes(RouteTable::Node)? == routes
            && netlink.docker_rules()? == port.as_slice())
    };
    let is_same = is_same().doing("list", || "the routes for Docker's traffic".into())?;
    Ok((!is_same)
        .then(|| format!("the routes that send Docker's traffic into link {TUNNEL} were changed")))
}

/// Returns the routes, and the port of the rule if they need one.
fn wanted(
    netlink: &mut Netlink,
    ways: Option<&DockerWays>,
) -> Result<(BTreeSet<SizedRoute>, Option<u16>), NetlinkError> {
    let Some(ways) = ways else { return Ok((BTreeSet::new(), None)) };
    let link = netlink.link(TUNNEL)?.filter(|link| link.up).map(|link| link.index);
    let mut routes = BTreeSet::new();
    for to in ways.at_least(DockerPhase::Sending).map(Into::into) {
        // Without this route, packets would go in clear text while the link is down.
        routes.insert(SizedRoute { to, link: None, source: None, mtu: None });
        let (source, mtu) = (Some(ways.own.address), Some(ANY_SIZE));
        routes.extend(link.map(|_| SizedRoute { to, link, source, mtu }));
    }
    let port = (!routes.is_empty()).then_some(ways.own.port);
    Ok((routes, port))
}
