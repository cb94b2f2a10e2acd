//! The site's own DNS zone, which containers reach only by forwarding.

use std::net::Ipv4Addr;

use anyhow::Result;
use portolan_testbed::{Namespace, Process, require};

use crate::world::{NODES, World};

/// The address of the resolver on the LAN, which is the client's machine.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 101);
/// A name with records of most types.
pub(super) const HOST: &str = "host.site.test";

/// The zone's names, and some that it lacks.
pub(super) const NAMES: [&str; 11] = [
    HOST,
    "HOST.Site.test",
    "alias.site.test",
    "_http._tcp.site.test",
    "large.site.test",
    "huge.site.test",
    "missing.site.test",
    "host.refused.test",
    "nas",
    "printer",
    "missing",
];

const SETTINGS: [&str; 10] = [
    "--host-record=host.site.test,10.77.0.101,fd77::101",
    "--mx-host=host.site.test,host.site.test,10",
    "--txt-record=host.site.test,text",
    "--cname=alias.site.test,host.site.test",
    "--srv-host=_http._tcp.site.test,host.site.test,80",
    "--host-record=nas,192.0.2.1",
    "--host-record=printer,2001:db8::1",
    // The resolver denies all other names, except for one domain, which it refuses for lack of an upstream server.
    "--local=/#/",
    "--server=/refused.test/#",
    "--local-ttl=60",
];

/// Names with this many addresses. The first needs EDNS, and the second TCP.
const LONG_ANSWERS: [(&str, u8); 2] = [("large.site.test", 40), ("huge.site.test", 100)];

/// Starts the resolver on the LAN, and one with the same zone on each node's loopback, which its `resolv.conf` names.
pub(crate) fn start_resolvers(world: &World) -> Result<Vec<Process>> {
    require(&["dig", "dnsmasq"])?;
    let mut resolvers = vec![start(&world.cluster.client, RESOLVER)?];
    for node in 0..NODES {
        resolvers.push(start(world.cluster.node(node), Ipv4Addr::LOCALHOST)?);
    }
    Ok(resolvers)
}

fn start(machine: &Namespace, address: Ipv4Addr) -> Result<Process> {
    let mut dnsmasq = machine.command("dnsmasq");
    dnsmasq.args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root"]);
    dnsmasq.args(["--no-resolv", "--no-hosts", "--log-facility=-", "--bind-interfaces"]);
    dnsmasq.arg(format!("--listen-address={address}")).args(SETTINGS);
    for (name, count) in LONG_ANSWERS {
        dnsmasq.args((1..=count).map(|host| format!("--host-record={name},198.51.100.{host}")));
    }
    machine.spawn(&mut dnsmasq)?.listening(53)
}
