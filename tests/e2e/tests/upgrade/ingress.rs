//! The isolation on `ingress` in a cluster with both versions.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Task, matrix::connects};
use portolan_testbed::{binary, wait_until};

use crate::path_in;

const STACK: &str = "
networks: {blog: {}, db: {}}
services:
  blog: {networks: [blog], ports: ['8080:80']}
  db: {networks: [db], ports: ['8081:80'], x-portolan: {allow: [192.0.2.1]}}
";

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn one_upgraded_end_closes_a_private_port_and_other_calls_stay() -> Result<()> {
    let previous = path_in("PORTOLAN_PREVIOUS")?;
    let mut cluster = Cluster::prepare("upiso", Options::nodes(2))?;
    for node in 0..2 {
        cluster.install(node, &previous)?;
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let blog = cluster.whoami("blog", 0, "blog")?;
    let db = cluster.whoami("db", 1, "db")?;
    wait_call(&blog, &db, true)?;

    for node in 0..2 {
        cluster.install(node, &binary()?)?;
        cluster.reload(node)?;
        wait_call(&blog, &db, false)?;
        wait_call(&db, &blog, true)?;
        cluster.cli(node, &["explain", "db", "blog:80"])?;
        ensure!(!cluster.try_cli(node, &["explain", "blog", "db:80"])?.status.success());

        // The earlier version can take the table over again.
        cluster.install(node, &previous)?;
        cluster.reload(node)?;
        wait_call(&blog, &db, true)?;
        cluster.wait_no_problem(node)?;
    }
    Ok(())
}

fn wait_call(from: &Task, to: &Task, passes: bool) -> Result<()> {
    let address: IpAddr = to.address("ingress")?.parse()?;
    wait_until(PATIENCE, format!("a call to {address} passes: {passes}"), || {
        Ok((connects(&from.netns, (address, 80).into())? == passes).then_some(()))
    })
}
