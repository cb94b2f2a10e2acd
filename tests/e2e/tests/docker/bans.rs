//! Bans at a port that Docker itself publishes.

use std::time::Duration;

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane,
    stream::{PacedStream, echo_servers, is_echoed},
};
use portolan_testbed::wait_until;

#[test]
fn a_ban_closes_the_ports_of_containers_until_its_end() -> Result<()> {
    let mut cluster =
        Cluster::start("dban", Options::nodes(1).on(Machines::Engines).plane(Plane::Ebpf))?;
    cluster.load_images()?;
    echo_servers(cluster.node(0), 22)?;
    echo_servers(&cluster.client, 22)?;
    cluster.docker(0, "run -d --name echo -p 9000:90 -l portolan.service=echo -l portolan.publish=9001:90 web:blue nc -ll -p 90 -e cat")?;
    cluster.wait_served("echo", 1)?;
    let both = |port| [cluster.node(0).at(port), cluster.node(0).at_v6(port)];
    let (published, own) = (both(9000), both(22));
    let wait = |cluster: &Cluster, is_served| {
        wait_until(PATIENCE, format!("the client is served: {is_served}"), || {
            Ok(published
                .iter()
                .all(|to| is_echoed(&cluster.client, *to) == is_served)
                .then_some(()))
        })
    };
    wait(&cluster, true)?;
    let streams = [
        PacedStream::start(&cluster.client, published[0])?,
        PacedStream::start(&cluster.client, published[1])?,
    ];
    let (v4, v6) = (cluster.client.ipv4().to_string(), cluster.client.ipv6().to_string());
    cluster.cli(0, &["ban", "--for", "400d", "198.51.100.0/24", &v4, &v6])?;
    streams.iter().try_for_each(|stream| stream.broken_within(Duration::from_secs(2)).map(drop))?;
    ensure!(own.iter().all(|to| is_echoed(&cluster.client, *to)));
    cluster.docker(0, &format!("exec echo nc -w 2 {v4} 22 -e true"))?;
    cluster.node(0).run(["nft", "delete table inet portolan_bans"])?;
    wait(&cluster, false)?;
    ensure!(
        is_echoed(&*cluster.lab.client("c2")?, cluster.node(0).at(9001))
            && cluster.counter(0, "gate_flow")? == 0
    );

    // A change of single addresses leaves the table in place.
    let table =
        || cluster.node(0).run(["sh", "-c", "nft -a list table inet portolan_bans | head -n 1"]);
    let before = table()?;
    cluster.cli(0, &["ban", "192.0.2.1", "192.0.2.2", "192.0.2.3"])?;
    cluster.cli(0, &["unban", &v4, &v6])?;
    wait(&cluster, true)?;
    ensure!(table()?.stdout == before.stdout);

    let list = cluster.file(0, "list.txt");
    std::fs::write(&list, format!("10.0.0.0/8\n{v6}\n"))?;
    cluster.cli(0, &["ban", "--list", "private", "--force", "-f", &list.display().to_string()])?;
    wait(&cluster, false)?;
    cluster.docker(0, "run -d -p 9002:90 web:blue nc -ll -p 90 -e cat")?;
    let later = cluster.node(0).at_v6(9002);
    let other = cluster.lab.client("c3")?;
    wait_until(PATIENCE, "the list covers a later port", || {
        Ok((is_echoed(&other, later) && !is_echoed(&cluster.client, later)).then_some(()))
    })?;
    let saved = cluster.node(0).run(["nft", "list table inet portolan_lists"])?.stdout;
    cluster.cli(0, &["unban", "--list", "private"])?;
    wait(&cluster, true)?;
    // An operator loads a ruleset that was saved before.
    cluster.node(0).run(["nft", &saved])?;
    wait(&cluster, true)?;

    cluster.cli(0, &["ban", "--for", "4s", &v4, &v6])?;
    cluster.kill_agent(0)?;
    ensure!(!is_echoed(&cluster.client, published[0]));
    wait(&cluster, true)
}
