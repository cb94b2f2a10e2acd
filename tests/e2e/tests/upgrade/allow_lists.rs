//! Named allow lists in a cluster with both versions.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane,
    allow_lists::text,
    stream::{echo_servers, is_echoed},
};
use portolan_testbed::{LoadOptions, binary, wait_until};

use crate::path_in;

const STACK: &str = "
services:
  web: {ports: ['8080:80'], x-portolan: {allow: '@cdn'}}
  echo: {ports: ['9000:90'], x-portolan: {allow: '@cdn, OWN'}}
  open: {ports: ['9001:90']}
";

#[test]
#[ignore = "needs an earlier version of the program: `make test-upgrade` builds it"]
fn a_named_list_applies_through_a_rollback_and_an_upgrade() -> Result<()> {
    [Plane::Relay, Plane::Ebpf].into_iter().try_for_each(roll_back_and_forward)
}

fn roll_back_and_forward(plane: Plane) -> Result<()> {
    let previous = path_in("PORTOLAN_PREVIOUS")?;
    let mut cluster = Cluster::prepare("upallow", Options::nodes(2).plane(plane))?;
    for node in 0..2 {
        cluster.install(node, &binary()?)?;
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    let [listed, own, banned] = ["c2", "c3", "c4"].map(|label| cluster.lab.client(label));
    let (listed, own, banned) = (listed?, own?, banned?);
    cluster.apply(0, &STACK.replace("OWN", &own.ipv4().to_string()))?;
    let _web = cluster.whoami("web", 0, "web")?;
    let tasks = [cluster.task("echo", 0, "echo")?, cluster.task("open", 0, "open")?];
    tasks.iter().try_for_each(|task| echo_servers(&task.netns, 90))?;
    ["web", "echo", "open"].into_iter().try_for_each(|name| cluster.wait_served(name, 1))?;
    let list = text(&[&listed.ipv4()], 1000);
    cluster.allow(0, "cdn", &list)?;
    cluster.cli(0, &["ban", &banned.ipv4().to_string()])?;

    let wait_applied = |cluster: &Cluster, is_listed: bool| {
        (0..2).try_for_each(|node| {
            wait_until(PATIENCE, format!("n{} admits the client: {is_listed}", node + 1), || {
                let [echo, open] = [9000, 9001].map(|port| cluster.node(node).at(port));
                ensure!(is_echoed(&listed, echo) == is_listed && is_echoed(&own, echo));
                ensure!(is_echoed(&listed, open) && !is_echoed(&banned, open));
                ensure!(!is_echoed(&cluster.client, echo));
                Ok(Some(()))
            })?;
            cluster.wait_list_problems(node, &[])
        })
    };
    let knock = |node| cluster.load(cluster.node(node).at(8080), LoadOptions::per_second(50));
    let strangers = [knock(0)?, knock(1)?];
    wait_applied(&cluster, true)?;

    cluster.install(1, &previous)?;
    cluster.reload(1)?;
    wait_applied(&cluster, true)?;

    // Each version replaces the list for the other one.
    cluster.allow(1, "cdn", &text(&[], 1000))?;
    wait_applied(&cluster, false)?;
    cluster.allow(0, "cdn", &list)?;
    wait_applied(&cluster, true)?;

    // This node has stored the declarations, and starts from its files.
    cluster.kill_agent(0)?;
    cluster.install(0, &previous)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    wait_applied(&cluster, true)?;

    for node in 0..2 {
        cluster.install(node, &binary()?)?;
        cluster.reload(node)?;
    }
    wait_applied(&cluster, true)?;
    for stranger in strangers {
        ensure!(stranger.requests() > 0 && stranger.answers() == 0, "a stranger got in");
    }
    Ok(())
}
