//! Measures what the map and rules cost, and how soon rules follow a change.

use std::{
    env,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane, Task};
use portolan_testbed::{Namespace, require, wait_until};

use crate::{
    load::{Measure, Target},
    machines::prepare,
    pairs::{Pairs, Ratio, median},
    server::{PORT, Server},
    table::{Ratios, origin, print_block, table},
};

const PROTECTED: usize = 200;
const STACK: &str = "
networks: {back: {ipam: {config: [{subnet: 10.66.0.0/16}]}}}
services:
  proxy: {networks: [back]}
  open: {networks: [back]}
  closed: {networks: [back], x-portolan: {from: proxy, to: none}}
";

pub(crate) fn measure(pairs: Pairs) -> Result<()> {
    require(&["nginx"])?;
    let mut cluster = Cluster::start("bench", Options::nodes(2).plane(Plane::Ebpf))?;
    cluster.apply(0, STACK)?;
    let rates = rates(&mut cluster, pairs)?;
    let times =
        [("a new caller reaches 200 tasks with rules on another node", new_callers(&mut cluster)?)];
    drop(cluster);
    let times = times
        .into_iter()
        .chain([("a new container of Docker runs before its rules hold", windows()?)]);
    let times = times.map(|(name, mut all)| {
        let (middle, most) = (median(&mut all), all.iter().copied().fold(0.0, f64::max));
        vec![name.to_owned(), format!("{middle:.2} s"), format!("{most:.2} s")]
    });
    let times = table(&["time", "median", "longest"], times);
    print_block(
        "rules",
        &format!("{}\n{times}\n{}\n", rates.text("share of the rate without"), origin()?),
    );
    Ok(())
}

fn address(task: &Task) -> Result<SocketAddr> {
    Ok((task.address("back")?.parse::<Ipv4Addr>()?, PORT).into())
}

fn rates(cluster: &mut Cluster, pairs: Pairs) -> Result<Ratios> {
    let proxy = cluster.task("proxy", 0, "proxy")?;
    let (open, closed) = (cluster.task("open", 1, "open")?, cluster.task("closed", 1, "closed")?);
    prepare(&cluster.lab, &[&proxy.netns, &open.netns, &closed.netns])?;
    let _servers = [Server::start(&open.netns)?, Server::start(&closed.netns)?];
    let [open, closed] = [address(&open)?, address(&closed)?]
        .map(|address| Target { client: &proxy.netns, address });
    reach(&proxy.netns, &[open.address, closed.address])?;
    let mut rows = Ratios::new(&Measure::FORWARDED);
    rows.add("a server with rules", pairs.compare(&Measure::FORWARDED, closed, open)?);
    // The program runs for all sockets of the machine, so no path of TCP can be the reference. Datagrams are.
    let mut turns = Vec::new();
    for _ in 0..5 {
        let mut with = |options: [&str; 2]| {
            for (node, option) in options.into_iter().enumerate() {
                cluster.kill_agent(node)?;
                cluster.start_agent_with(node, &[option])?;
            }
            cluster.wait_ready()?;
            cluster.cli(0, &["map"])?;
            pairs.compare_unlike((Measure::Connections, open), (Measure::Datagrams, open))
        };
        // Each agent's program counts both ends, as those of two machines do together.
        turns.push(with(["--map=true", "--map=false"])?.over(with(["--map=false"; 2])?).value);
    }
    rows.add("the map", vec![Ratio::of(turns)]);
    Ok(rows)
}

/// Returns once each address has answered a SYN.
fn reach(from: &Namespace, all: &[SocketAddr]) -> Result<()> {
    from.enter(|| {
        all.iter().try_for_each(|at| {
            let begin = Instant::now();
            while TcpStream::connect_timeout(at, Duration::from_millis(20))
                .is_err_and(|it| it.kind() != ErrorKind::ConnectionRefused)
            {
                ensure!(begin.elapsed() < PATIENCE, "{at} does not answer");
            }
            Ok(())
        })
    })
}

/// Returns the times from the start of `portolan task add`.
fn new_callers(cluster: &mut Cluster) -> Result<Vec<f64>> {
    let tasks = (0..PROTECTED).map(|at| cluster.task(&format!("t{at}"), 1, "closed"));
    let tasks = tasks.collect::<Result<Vec<_>>>()?;
    let all = tasks.iter().map(address).collect::<Result<Vec<_>>>()?;
    wait_until(PATIENCE, "the last task has its rules", || {
        let tables = tasks.last().map(|it| it.netns.run(["nft", "list tables"])).transpose()?;
        Ok(tables.filter(|it| it.stdout.contains("portolan_rules")))
    })?;
    let (mut callers, mut times) = (Vec::new(), Vec::new());
    for at in 0..5 {
        let netns = cluster.lab.task(&format!("p{at}"))?;
        let begin = Instant::now();
        let caller = cluster.add_task(netns, 0, "proxy")?;
        reach(&caller.netns, &all)?;
        times.push(begin.elapsed().as_secs_f64());
        callers.push(caller);
    }
    Ok(times)
}

/// Returns the times for which new containers could send although their rules allow nothing.
fn windows() -> Result<Vec<f64>> {
    let cluster =
        Cluster::start("bench", Options::nodes(1).on(Machines::Engines).plane(Plane::Ebpf))?;
    cluster.load_images()?;
    let (program, node) = (env::current_exe()?, cluster.node(0).ipv4());
    let run = format!(
        "run --rm -l portolan.to=none -v {}:/bench:ro busybox:testbed /bench window {node}",
        program.display()
    );
    (0..20).map(|_| Ok(cluster.docker(0, &run)?.parse()?)).collect()
}

/// Prints the seconds until the kernel refuses a datagram.
pub(crate) fn window(to: Ipv4Addr) -> Result<()> {
    let (begin, socket) = (Instant::now(), UdpSocket::bind("0.0.0.0:0")?);
    while !socket.send_to(&[], (to, 9)).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied) {
        ensure!(begin.elapsed() < PATIENCE, "the rules do not come");
        thread::park_timeout(Duration::from_millis(1));
    }
    println!("{}", begin.elapsed().as_secs_f64());
    Ok(())
}
