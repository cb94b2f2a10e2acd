//! Counts the instructions of a Swarm's clients with wrk and a file server, beside those with the benchmark's own client.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::Cluster;
use portolan_testbed::{Namespace, Process, require};

use super::{ENTRY, FAR, WITHOUT_MAP, swarm};
use crate::{
    load::{AT_ONCE, Load, Measure, Target},
    pairs::{Ratio, median},
    server::{BLOCK, BLOCKS, nginx},
    table::{HEADLINE, Ratios, origin, print_block, table},
};

const MEASURES: [Measure; 3] = [Measure::Connections, Measure::Requests, Measure::Download];
const RUNS: usize = 3;
const RUN_LENGTH: Duration = Duration::from_millis(200);
/// The published port of the benchmark's own servers, and the port of the file server.
const OWN_PORT: u16 = 9000;
const FILES_PORT: u16 = 9080;
/// The size of nginx's welcome page.
const PAGE_BYTES: usize = 615;

/// The instructions for one operation of each measure, with the own client and then with wrk.
type Costs = Vec<[f64; 2]>;

pub(crate) fn measure() -> Result<()> {
    require(&["wrk"])?;
    let mut cluster = swarm::start()?;
    let place = format!("node.hostname=={}", cluster.node(FAR).label());
    let files = format!("{FILES_PORT}:{FILES_PORT}");
    swarm::create(&cluster, "far", OWN_PORT, &["--constraint", &place, "-p", &files])?;
    let (_own, task) = swarm::serve(&cluster, "far", FAR)?;
    let _files = serve_files(&task)?;

    let mesh = costs(&cluster, false)?;
    swarm::start_agents(&mut cluster, &[WITHOUT_MAP])?;
    let portolan = costs(&cluster, true)?;
    swarm::restart_agents(&mut cluster, &[])?;
    let with_map = costs(&cluster, true)?;

    let mut rows = Vec::new();
    let mut ratios = Vec::new();
    let thousands = |instructions: f64| format!("{:.0}", instructions / 1000.0);
    let units = ["a connection", "a request", "a download of 2 MiB"];
    for (unit, ((mesh, own), with_map)) in
        units.iter().zip(mesh.iter().zip(&portolan).zip(&with_map))
    {
        let clients = ["our client", "wrk"].iter().zip(mesh.iter().zip(own).zip(with_map));
        rows.extend(clients.map(|(client, ((mesh, own), with_map))| {
            vec![
                format!("{unit}, {client}"),
                thousands(*mesh),
                thousands(*own),
                thousands(mesh - own),
                format!("{:.2}", mesh / own),
                format!("{:.2}", mesh / with_map),
            ]
        }));
        let [_, mesh] = mesh;
        let [_, with_map] = with_map;
        ratios.push(Ratio { value: mesh / with_map, spread: 0.0 });
    }

    let head =
        ["thousands of instructions", "Swarm's mesh", "Portolan", "saved", "ratio", "with the map"];
    print_block("wrk", &format!("{}\n{}\n", table(&head, rows), origin()?));
    let mut headline = Ratios::new(&Measure::FORWARDED);
    headline.add("Swarm's mesh, with the map on, by wrk and nginx", ratios);
    print_block("headline", &headline.text(HEADLINE));
    Ok(())
}

fn serve_files(task: &Namespace) -> Result<Process> {
    let root = task.dir();
    fs::write(root.join("page"), [b'x'; PAGE_BYTES])?;
    fs::write(root.join("large"), vec![b'x'; BLOCK * BLOCKS])?;
    let server = format!("server {{ listen {FILES_PORT}; root {}; }}", root.display());
    nginx(task, "", &format!("http {{ access_log off; {server} }}"), FILES_PORT)
}

fn costs(cluster: &Cluster, has_agents: bool) -> Result<Costs> {
    let own = Target { client: &cluster.client, address: cluster.node(ENTRY).at(OWN_PORT) };
    own.wait_until_seen(cluster.client.ipv4(), has_agents)?;
    let files = cluster.node(ENTRY).at(FILES_PORT);

    let of_measure = |measure: Measure| {
        let mut by_own = Vec::new();
        let mut by_wrk = Vec::new();
        for _ in 0..RUNS {
            by_own.push(cluster.client.enter(|| own_cost(measure, own.address))?);
            by_wrk.push(wrk_cost(&cluster.client, measure, files)?);
        }
        Ok([median(&mut by_own), median(&mut by_wrk)])
    };
    MEASURES.into_iter().map(of_measure).collect()
}

fn own_cost(measure: Measure, to: SocketAddr) -> Result<f64> {
    let mut load = Load::open(measure, to)?;
    load.step()?;

    let per_step = if measure == Measure::Download { 1 } else { AT_ONCE as u32 };
    let begin = Instant::now();
    let mut operations = 0;
    while begin.elapsed() < RUN_LENGTH {
        load.step()?;
        operations += per_step;
    }
    Ok(begin.elapsed().as_secs_f64() * 1e9 / f64::from(operations))
}

fn wrk_cost(client: &Namespace, measure: Measure, to: SocketAddr) -> Result<f64> {
    let (connections, header, file) = match measure {
        Measure::Connections => ("-c16", "Connection: close", "page"),
        Measure::Download => ("-c1", "Connection: keep-alive", "large"),
        _ => ("-c16", "Connection: keep-alive", "page"),
    };
    let url = format!("http://{to}/{file}");
    let printed = client.run(["wrk", "-t1", "-d1s", connections, "-H", header, &url])?.stdout;
    ensure!(!printed.contains("Non-2xx"), "{printed}");

    let rate = printed.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    Ok(1e9 / rate.with_context(|| printed.clone())?.trim().parse::<f64>()?)
}
