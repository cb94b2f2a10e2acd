//! The routes that a container with `NET_ADMIN` can give itself: through each of its links, directly or by a gateway.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::Result;

use crate::netns::Netns;

/// The first number of the routing tables. A socket selects a table by a mark with the same number.
const FIRST_TABLE: u32 = 7000;

/// Routing tables in a container, each with one default route.
pub(crate) struct OwnRoutes<'a> {
    netns: &'a Netns,
    routes: BTreeSet<Route>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    is_ipv6: bool,
    /// The next hop in the words of `ip route`.
    hop: String,
}

impl<'a> OwnRoutes<'a> {
    pub(crate) fn add(netns: &'a Netns) -> Result<Self> {
        let mut routes = BTreeSet::new();
        for route in netns.routes()? {
            let Some(link) = route.dev.filter(|link| link != "lo") else { continue };
            if let Some(gateway) = route.gateway {
                let hop = format!("via {gateway} dev {link} onlink");
                routes.insert(Route { is_ipv6: gateway.is_ipv6(), hop });
            }
            let is_ipv6 = route.dst.contains(':');
            routes.insert(Route { is_ipv6, hop: format!("dev {link}") });
        }

        let own = Self { netns, routes };
        own.change("add")?;
        Ok(own)
    }

    /// Returns the marks of all routes that can lead to an address.
    pub(crate) fn marks(&self, address: IpAddr) -> impl Iterator<Item = u32> {
        let tables = self.routes.iter().zip(FIRST_TABLE..);
        tables.filter(move |(route, _)| route.is_ipv6 == address.is_ipv6()).map(|(_, mark)| mark)
    }

    pub(crate) fn remove(self) -> Result<()> {
        self.change("del")
    }

    fn change(&self, verb: &str) -> Result<()> {
        let commands = self.routes.iter().zip(FIRST_TABLE..).map(|(route, table)| {
            let ip = if route.is_ipv6 { "ip -6" } else { "ip -4" };
            format!(
                "{ip} route {verb} default {} table {table}\n\
                 {ip} rule {verb} priority 1 fwmark {table} table {table}\n",
                route.hop
            )
        });
        self.netns.sh(&commands.collect::<String>()).map(drop)
    }
}
