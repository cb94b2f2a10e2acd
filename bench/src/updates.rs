//! Updates the single replica of a real Swarm's service, and counts the clients that are lost or have to wait.

use std::{fs, net::SocketAddr, process::Command, slice, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane,
    one_replica::{self, PORT},
};
use portolan_testbed::{Load, LoadOptions, http_get, wait_until};

use crate::table::{origin, print_block, table};

const UPDATES: usize = 3;
/// The time until a new server listens.
const START: Duration = Duration::from_secs(3);
/// The time for which a client waits.
const WAIT: Duration = Duration::from_mins(1);
/// A request that takes longer has waited for a task.
const PROMPT: Duration = Duration::from_millis(500);

pub(crate) fn measure() -> Result<()> {
    ensure!(Command::new("modprobe").arg("ip_vs").status()?.success(), "this kernel has no IPVS");
    let options = Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf);
    let mut cluster = Cluster::prepare("updates", options)?;
    cluster.load_images()?;
    one_replica::create(&cluster, START, "--label portolan.hold=1m")?;
    let (balancer, port) = (cluster.lab.client("lb2")?, cluster.node(0).at(PORT));
    let config = balancer.dir().join("haproxy.cfg");
    let timeouts = " timeout connect 1s\n timeout client 1m\n timeout server 1m";
    fs::write(
        &config,
        format!("listen web\n bind :80\n retries 60\n{timeouts}\n server mesh {port}\n"),
    )?;
    let _haproxy = balancer
        .spawn(balancer.command("haproxy").args(["-db", "-f"]).arg(config))?
        .listening(80)?;

    let mut rows = vec![
        row("Swarm's mesh", &cluster, port)?,
        row("HAProxy with `retries 60` before Swarm's mesh", &cluster, balancer.at(80))?,
    ];
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    cluster.wait_served("single", 1)?;
    rows.push(row("Portolan's fast path", &cluster, port)?);
    let head = ["", "clients lost", "clients that waited", "their wait, median", "longest"];
    print_block("updates", &format!("{}\n{}\n", table(&head, rows), origin()?));
    Ok(())
}

fn row(name: &str, cluster: &Cluster, to: SocketAddr) -> Result<Vec<String>> {
    let to = to.to_string();
    wait_until(PATIENCE, format!("{name} answers"), || http_get(&cluster.client, &to).map(Some))?;
    let load = Load::start(&cluster.client, &to, LoadOptions::per_second(4).patient(WAIT))?;
    (0..UPDATES).try_for_each(|_| one_replica::update(cluster, slice::from_ref(&load)))?;
    let report = load.stop()?;
    let served = report.records.iter().filter(|it| it.outcome.is_ok());
    let mut waits: Vec<Duration> = served.map(|it| it.took).filter(|it| *it > PROMPT).collect();
    waits.sort();
    let seconds =
        |it: Option<&Duration>| it.map_or("-".into(), |it| format!("{:.1} s", it.as_secs_f64()));
    Ok(vec![
        name.into(),
        format!("{} of {}", report.failures.len(), report.requests),
        waits.len().to_string(),
        seconds(waits.get(waits.len() / 2)),
        seconds(waits.last()),
    ])
}
