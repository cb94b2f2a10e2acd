//! Measures how long held calls between containers still wait once the new container is ready.

use std::{
    net::SocketAddr,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane};
use portolan_testbed::{Namespace, Process, wait_until};

use crate::{
    cpu::rest,
    machines::vip,
    pairs::median,
    release::{answer_times, request, server},
    table::{origin, print_block, table},
};

const ROUNDS: u32 = 5;
const CALLERS: u32 = 20;
/// How long a new container runs before it listens. The callers' arrivals are spread over that time.
const START: Duration = Duration::from_secs(3);
/// Each round starts later by this, so that the rounds meet the agent's polling in different phases.
const PHASE_STEP: Duration = Duration::from_millis(23);
const LABELS: &str = "--label portolan.networks=mesh --label portolan.hold=30s";
const CHECK: &str =
    "--health-cmd 'wget -qO- http://127.0.0.1/' --health-interval 1s --health-start-period 1m";

pub(crate) fn measure() -> Result<()> {
    let mut rows = Vec::new();
    for (name, plane) in [("fast path", Plane::Ebpf), ("relay", Plane::Relay)] {
        let cluster =
            Cluster::start("calls", Options::nodes(2).on(Machines::Engines).plane(plane))?;
        cluster.load_images()?;
        let caller = run(&cluster, 0, "caller", "")?;

        for (event, check) in [("it listens", ""), ("Docker's check passes", CHECK)] {
            let mut waits = Vec::new();
            let mut lost = 0;
            for round in 0..ROUNDS {
                let (wait, served) = gap(&cluster, &caller, check, PHASE_STEP * round)?;
                eprintln!("{name}, {event}, run {round}: {served} calls, {wait:.2?}");
                waits.push(wait.as_secs_f64());
                lost += CALLERS as usize - served;
            }
            rows.push(vec![
                format!("{name}, after {event}"),
                format!("{:.2} s", median(&mut waits)),
                format!("{:.2} s", waits.into_iter().fold(0.0, f64::max)),
                lost.to_string(),
            ]);
        }
    }

    let head = ["", "last of 20 calls", "in the worst run", "calls lost"];
    print_block("held-calls", &format!("{}\n{}\n", table(&head, rows), origin()?));
    Ok(())
}

/// Starts a container and calls it. Returns the time from its readiness until the last answer, and the number of answers.
fn gap(
    cluster: &Cluster,
    caller: &Namespace,
    check: &str,
    delay: Duration,
) -> Result<(Duration, usize)> {
    let began = Instant::now();
    let began_wall_clock = SystemTime::now();
    let app = run(cluster, 1, "app", check)?;
    let to = SocketAddr::from((vip(cluster, "app")?, 80));
    let calls =
        caller.enter(|| Ok((0..CALLERS).map(|_| request(to, START / CALLERS)).collect()))?;
    rest(delay);

    // The server's own start counts as waiting time.
    let mut ready = Instant::now();
    let nginx: Process = server(&app)?;
    let answers = answer_times(calls);
    ensure!(!answers.is_empty(), "no call was served");
    if !check.is_empty() {
        ready = began + healthy_at(cluster, began_wall_clock)?.duration_since(began_wall_clock)?;
    }

    // The next round's container is compared with this one only once its ports have settled.
    rest(2 * START);
    drop((nginx, app));
    cluster.docker(1, "rm -f app")?;
    Ok((answers.iter().copied().fold(ready, Instant::max) - ready, answers.len()))
}

/// Starts an idle container as the only task of a service, and returns its network namespace.
fn run(cluster: &Cluster, node: usize, name: &str, options: &str) -> Result<Namespace> {
    let labels = format!("--label portolan.service={name} {LABELS}");
    cluster.docker(node, &format!("run -d --name {name} {labels} {options} web:blue sleep 1d"))?;
    let pid = cluster.docker(node, &format!("inspect -f {{{{.State.Pid}}}} {name}"))?.parse()?;
    Namespace::of_process(&format!("pt-{}-{name}", cluster.lab.prefix()), pid)
}

/// Returns the time of Docker's event.
fn healthy_at(cluster: &Cluster, since: SystemTime) -> Result<SystemTime> {
    let since = since.duration_since(UNIX_EPOCH)?.as_secs_f64();
    let filter = "--filter event=health_status --format {{.TimeNano}}";

    wait_until(PATIENCE, "Docker reports the check", || {
        let events = cluster.docker(1, &format!("events --since {since} --until 0s {filter}"))?;
        let nanoseconds = events.lines().next().context("no event")?.parse()?;
        Ok(Some(UNIX_EPOCH + Duration::from_nanos(nanoseconds)))
    })
}
