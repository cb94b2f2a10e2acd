//! Compares the agent's DNS server with unbound. Both run on one node, and a process of that node asks them.

use std::{fs, net::Ipv4Addr};

use anyhow::Result;
use portolan_e2e::{Cluster, Options, Plane};
use portolan_testbed::require;

use crate::{
    load::{Measure, Target},
    machines::shell,
    pairs::Pairs,
    table::Ratios,
};

const PORTOLAN: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 53);
const UNBOUND: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 54);

pub(crate) fn measure(pairs: Pairs) -> Result<()> {
    require(&["unbound"])?;
    let mut cluster = Cluster::start("bench", Options::nodes(1).plane(Plane::Ebpf))?;
    cluster.apply(0, "services: {web: {networks: [app]}}\nnetworks: {app: {}}")?;
    let _task = cluster.task("web", 0, "web")?;
    cluster.wait_healthy_everywhere("web", 1)?;

    let (node, config) = (cluster.node(0), cluster.file(0, "unbound.conf"));
    shell(node, &format!("ip address add {UNBOUND} dev lo"))?;
    fs::write(
        &config,
        format!(
            "server:\n interface: {UNBOUND}\n access-control: 0.0.0.0/0 allow\n username: ''\n chroot: ''\n pidfile: ''\n \
             use-syslog: no\n local-zone: . static\n local-data: 'web. A 10.208.0.2'\n"
        ),
    )?;
    let _unbound =
        node.spawn(node.command("unbound").args(["-d", "-c"]).arg(config))?.listening(53)?;

    let target = |ip| Target { client: node, address: (ip, 53).into() };
    let mut rows = Ratios::new(&[Measure::Queries]);
    rows.add(
        "the name of a service",
        pairs.compare(&[Measure::Queries], target(PORTOLAN), target(UNBOUND))?,
    );
    rows.print("dns", "share of unbound's rate")
}
