//! Counts the instructions of a download for a client next to the node, and for a distant one. The second leaves the CPU
//! mostly idle, so this measures busy time instead of a rate. It needs the clock that counts instructions.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use portolan_e2e::Cluster;

use super::{ENTRY, FAR, WITHOUT_MAP, swarm};
use crate::{
    ciphers,
    cpu::rest,
    load::{Load, Measure, Target},
    machines::shell,
    pairs::median,
    server::{BLOCK, BLOCKS},
    table::{origin, print_block, table},
};

/// The time in which Docker and the agents finish their work after a change. All of it would count.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const WARM_UP: usize = 3;
const DOWNLOADS: usize = 7;

pub(crate) fn measure() -> Result<()> {
    ciphers::load_drivers()?;
    let mut cluster = swarm::start()?;
    let _far = swarm::publish(&cluster, "far", FAR, 9000)?;
    let entry = cluster.node(ENTRY).at(9000);
    let served_costs = |cluster: &Cluster, address, has_agents| {
        let path = Target { client: &cluster.client, address };
        path.wait_until_seen(cluster.client.ipv4(), has_agents)?;
        rest(SETTLING_TIME);
        costs(cluster, address)
    };
    let mesh = served_costs(&cluster, entry, false)?;

    swarm::start_agents(&mut cluster, &[WITHOUT_MAP])?;
    cluster.cli(ENTRY, &["encryption", "on"])?;
    ciphers::require_accelerated(ciphers::WIREGUARD)?;
    let through_tunnel = served_costs(&cluster, entry, true)?;

    let (_single, floating) = swarm::publish_floating(&cluster)?;
    print_distances(mesh, through_tunnel, served_costs(&cluster, floating, true)?)
}

/// Each argument has the instructions for a byte of a near and a distant client's download.
fn print_distances(mesh: [f64; 2], through_tunnel: [f64; 2], following: [f64; 2]) -> Result<()> {
    let paths = [
        ("Swarm's mesh, unencrypted", mesh),
        ("encrypted, task on another node", through_tunnel),
        ("encrypted, the address follows the task", following),
    ];
    let rows = paths.map(|(name, costs)| {
        let cells =
            costs.iter().zip(mesh).map(|(own, mesh)| format!("{own:.1} ({:.2})", mesh / own));
        [name.to_owned()].into_iter().chain(cells).collect()
    });
    let head =
        ["instructions per byte (efficiency)", "client next to the node", "client 20 ms away"];
    print_block("distant", &format!("{}\n{}\n", table(&head, rows), origin()?));
    Ok(())
}

/// Returns the instructions for a byte, near and distant.
fn costs(cluster: &Cluster, to: SocketAddr) -> Result<[f64; 2]> {
    let near = cost(cluster, to)?;

    // The link to a distant client carries packets of one MTU, at 100 Mbit/s.
    let switch = cluster.lab.switch();
    let port = cluster.client.label();
    shell(switch, &format!("modprobe -a sch_tbf sch_netem; ethtool -K {port} tso off gso off"))?;
    shell(
        switch,
        &format!("tc qdisc add dev {port} root tbf rate 100mbit burst 3100 latency 40ms"),
    )?;
    shell(&cluster.client, "tc qdisc add dev eth0 root netem delay 20ms")?;
    let distant = cost(cluster, to)?;

    shell(switch, &format!("tc qdisc del dev {port} root; ethtool -K {port} tso on gso on"))?;
    shell(&cluster.client, "tc qdisc del dev eth0 root")?;
    Ok([near, distant])
}

fn cost(cluster: &Cluster, to: SocketAddr) -> Result<f64> {
    cluster.client.enter(|| {
        let mut load = Load::open(Measure::Download, to)?;
        (0..WARM_UP).try_for_each(|_| load.step())?;

        let mut costs = Vec::new();
        for _ in 0..DOWNLOADS {
            let idle_before = idle_ns()?;
            let begin = Instant::now();
            load.step()?;
            let busy_ns = begin.elapsed().as_secs_f64() * 1e9 - (idle_ns()? - idle_before);
            costs.push(busy_ns / f64::from((BLOCK * BLOCKS) as u32));
        }
        Ok(median(&mut costs))
    })
}

/// Returns the idle time of the machine's only CPU. `/proc/stat` has it only in ticks.
fn idle_ns() -> Result<f64> {
    let list = fs::read_to_string("/proc/timer_list")?;
    let line =
        list.lines().find(|line| line.contains(".idle_sleeptime")).context("no idle time")?;
    Ok(line.split_whitespace().nth_back(1).context("no idle time")?.parse()?)
}
