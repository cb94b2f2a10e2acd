//! Measures a cluster of three nodes that gets many services from one stack file.

use std::{
    fmt::Write as _,
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, Options, Plane};

use crate::{
    cpu,
    forwarding::{ENTRY, FAR},
    load::{Measure, Target},
    machines::prepare,
    pairs::Pairs,
    routing::{Routing, Tunnel},
    server::{Server, published},
    table::{origin, print_block, table},
};

/// The numbers of services, and of those among them that publish a port. More ports need a higher limit of open files.
const SIZES: [(u32, u32); 4] = [(1, 1), (500, 500), (2_000, 2_000), (10_000, 2_000)];
/// The time over which the idle agent is watched.
const IDLE: Duration = Duration::from_secs(20);

pub(crate) fn measure(pairs: Pairs) -> Result<()> {
    let reference = Routing::build(Tunnel::Vxlan)?;
    let rows = SIZES.into_iter().map(|(services, ports)| row(pairs, &reference, services, ports));
    let head = [
        "services",
        "published",
        "`apply`",
        "until the last port answers",
        "peak memory",
        "eBPF maps",
        "CPU when idle",
        "connections",
    ];
    let table = table(&head, rows.collect::<Result<Vec<_>>>()?);
    let memory =
        number_after(&fs::read_to_string("/proc/meminfo")?, "MemTotal:")?.div_ceil(1 << 20);
    let machine =
        format!("The machine has {} CPUs and {memory} GiB.", thread::available_parallelism()?);
    print_block("services", &format!("{table}\n{} {machine}\n", origin()?));
    Ok(())
}

fn row(pairs: Pairs, reference: &Routing, services: u32, ports: u32) -> Result<Vec<String>> {
    let mut cluster = Cluster::start("bench", Options::nodes(3).plane(Plane::Ebpf))?;
    let pid = cluster.agent(FAR)?.pid();
    let task = cluster.lab.task("task")?;
    prepare(&cluster.lab, &[&cluster.client, cluster.node(ENTRY), cluster.node(FAR), &task])?;
    let _server = Server::start(&task)?;
    let stack = stack(services, ports, &task.path().to_string_lossy())?;

    let begin = Instant::now();
    cluster.apply(FAR, &stack)?;
    let applied = begin.elapsed();
    let path = Target { client: &cluster.client, address: cluster.node(ENTRY).at(LAST) };
    path.wait_until_seen(cluster.client.ipv4(), true)?;
    let answered = begin.elapsed();
    cluster.wait_ready()?;

    let before = cpu::of(pid)?;
    cpu::rest(IDLE);
    let idle = cpu::of(pid)?.saturating_sub(before).div_duration_f64(IDLE);
    // The load comes afterwards, because the agent would still be removing its flows.
    let ratios = pairs.compare(&[Measure::Connections], path, reference.target())?;
    let peak = number_after(&fs::read_to_string(format!("/proc/{pid}/status"))?, "VmHWM:")?;
    let row = vec![
        services.to_string(),
        ports.to_string(),
        format!("{:.1} s", applied.as_secs_f64()),
        format!("{:.1} s", answered.as_secs_f64()),
        format!("{} MiB", peak >> 10),
        format!("{} MiB", map_bytes(pid)? >> 20),
        format!("{:.2} %", idle * 100.0),
        format!("{:.2}", ratios.first().context("no ratio")?.value),
    ];
    eprintln!("{}", row.join("  "));
    Ok(row)
}

/// The first port of the last service, which has the only task.
const LAST: u16 = 30_000;

/// Returns a stack file with 500 services on each network.
pub(crate) fn stack(services: u32, ports: u32, netns: &str) -> Result<String> {
    let mut stack = "name: many\nservices:\n".to_owned();
    for number in 1..services {
        let port = if number < ports { format!("'{}:80'", 10_000 + number) } else { String::new() };
        writeln!(stack, "  s{number}: {{networks: [n{}], ports: [{port}]}}", number / 500)?;
    }
    let task = format!("{{tasks: [{{node: n2, netns: {netns}}}]}}");
    writeln!(
        stack,
        "  z: {{networks: [n0], ports: {:?}, x-portolan: {task}}}\nnetworks:",
        published(LAST)
    )?;
    (0..services.div_ceil(500)).try_for_each(|number| writeln!(stack, "  n{number}:"))?;
    Ok(stack)
}

/// Returns the memory of the eBPF maps that a process has open.
fn map_bytes(pid: u32) -> Result<u64> {
    let infos = fs::read_dir(format!("/proc/{pid}/fdinfo"))?;
    let infos = infos.filter_map(|entry| fs::read_to_string(entry.ok()?.path()).ok());
    let size = |info: String| {
        Some((number_after(&info, "map_id:").ok()?, number_after(&info, "memlock:").ok()?))
    };
    Ok(infos.filter_map(size).collect::<std::collections::BTreeMap<_, _>>().values().sum())
}

pub(crate) fn number_after(text: &str, key: &str) -> Result<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key)).context(key.to_owned())?;
    Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
}
