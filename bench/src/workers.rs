//! Measures what a restriction of the workers costs. One cluster takes turns with and without it.

use std::time::{Duration, Instant};

use anyhow::Result;
use portolan_e2e::{Cluster, Machines, Options, Plane};

use crate::{
    cpu::{self, rest},
    nodes::{self, NEW_PORT, wait_everywhere},
    pairs::{Ratio, median},
    services,
    table::{cell, origin, print_block, table},
};

const ROUNDS: usize = 3;
/// The time for which the agents settle after a change, and that over which idle ones are watched.
const SETTLE: Duration = Duration::from_secs(12);
const IDLE: Duration = Duration::from_secs(10);
/// A Swarm is watched for longer, because its manager asks about all tasks once a minute.
const SWARM_IDLE: Duration = Duration::from_mins(1);
/// The number of tasks on that Swarm.
const SWARM_TASKS: usize = 12;
/// The number of new tasks in a turn.
const CHANGES: usize = 3;

pub(crate) fn measure() -> Result<()> {
    let mut rows = Vec::new();
    for count in [5, 50] {
        let (mut cluster, _tasks) = nodes::start(count)?;
        let [idle, served] =
            compare(&mut cluster, |cluster| Ok([idle_cpu(cluster)?, new_task(cluster)?]))?;
        rows.push(vec![format!("CPU of {count} idle agents"), cell(idle)]);
        rows.push(vec![
            format!("time until a worker's new task answers at all {count} nodes"),
            cell(served),
        ]);
    }
    let [manager, workers] = compare(&mut swarm()?, idle_swarm)?;
    rows.push(vec![
        format!("CPU of the idle agent of a Swarm's manager, with {SWARM_TASKS} tasks"),
        cell(manager),
    ]);
    rows.push(vec!["the same for its two workers".to_owned(), cell(workers)]);
    let mut cluster = Cluster::start("bench", Options::nodes(3).plane(Plane::Ebpf))?;
    cluster.cli(0, &["identity", "on"])?;
    let task = cluster.lab.task("task")?;
    cluster.apply(0, &services::stack(10_000, 100, &task.path().to_string_lossy())?)?;
    cluster.wait_healthy_everywhere("many_s1", 0)?;
    let [task, service] = compare(&mut cluster, changes)?;
    rows.push(vec![
        "CPU of three agents for a change of one task among 10,000 services".to_owned(),
        cell(task),
    ]);
    rows.push(vec!["the same for a change of one service".to_owned(), cell(service)]);
    print_block(
        "workers",
        &format!("{}\n{}\n", table(&["", "restricted, divided by unrestricted"], rows), origin()?),
    );
    Ok(())
}

/// Returns the ratio of each figure with the restriction to that without.
fn compare(
    cluster: &mut Cluster,
    turn: impl Fn(&mut Cluster) -> Result<[f64; 2]>,
) -> Result<[Ratio; 2]> {
    let mut ratios = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        let mut figures = |state| {
            cluster.cli(0, &["identity", "restrict", state])?;
            rest(SETTLE);
            turn(cluster)
        };
        let (without, with) = (figures("off")?, figures("on")?);
        eprintln!(
            "{} nodes: {without:.4?} without, {with:.4?} with the restriction",
            cluster.len()
        );
        for ((all, with), without) in ratios.iter_mut().zip(with).zip(without) {
            all.push(with / without);
        }
    }
    Ok(ratios.map(Ratio::of))
}

fn idle_cpu(cluster: &mut Cluster) -> Result<f64> {
    cpu_of(cluster, |_| {
        rest(IDLE);
        Ok(())
    })
}

fn swarm() -> Result<Cluster> {
    let cluster =
        Cluster::start("bench", Options::nodes(3).on(Machines::Swarm).plane(Plane::Ebpf))?;
    cluster.cli(0, &["identity", "on"])?;
    cluster.load_images()?;
    cluster.docker(
        0,
        &format!("service create -d --name web -p 8080:80 --replicas {SWARM_TASKS} web:blue"),
    )?;
    cluster.wait_served("web", SWARM_TASKS)?;
    Ok(cluster)
}

/// Returns the seconds of CPU that the manager's agent uses, and those of the workers' agents.
fn idle_swarm(cluster: &mut Cluster) -> Result<[f64; 2]> {
    let each = cpu_of_each(cluster, |_| {
        rest(SWARM_IDLE);
        Ok(())
    })?;
    Ok([each.iter().take(1).sum(), each.iter().skip(1).sum()])
}

/// Returns the median of the seconds until a new task answers everywhere.
fn new_task(cluster: &mut Cluster) -> Result<f64> {
    let times = (0..CHANGES).map(|_| {
        let begin = Instant::now();
        let task = cluster.whoami("new", 1, "new")?;
        wait_everywhere(cluster, NEW_PORT)?;
        let time = begin.elapsed().as_secs_f64();
        cluster.cli(1, &["task", "rm", &task.id])?;
        cluster.wait_healthy_everywhere("new", 0)?;
        task.remove().map(|()| time)
    });
    Ok(median(&mut times.collect::<Result<Vec<_>>>()?))
}

/// Returns the seconds of CPU for changes of a worker's task, and for those of a service. Each change gets a second to spread.
fn changes(cluster: &mut Cluster) -> Result<[f64; 2]> {
    let mut cpu_of_changes = |change: &dyn Fn(&Cluster, usize) -> Result<String>| {
        cpu_of(cluster, |cluster| {
            (0..2 * CHANGES).try_for_each(|number| {
                change(cluster, number).map(|_| rest(Duration::from_secs(1)))
            })
        })
    };
    let task = cpu_of_changes(&|cluster, number| match number % 2 {
        0 => cluster.cli(2, &["task", "add", "many_s1", "--address", "10.77.0.13"]),
        _ => cluster.cli(2, &["task", "rm", "many_s1.1"]),
    })?;
    let service = cpu_of_changes(&|cluster, number| {
        cluster.apply(0, &format!("services: {{one: {{ports: ['{}:80']}}}}", 9000 + number))
    })?;
    Ok([task, service])
}

fn cpu_of(cluster: &mut Cluster, work: impl FnOnce(&Cluster) -> Result<()>) -> Result<f64> {
    Ok(cpu_of_each(cluster, work)?.iter().sum())
}

/// Returns the seconds of CPU that each agent uses during some work.
fn cpu_of_each(
    cluster: &mut Cluster,
    work: impl FnOnce(&Cluster) -> Result<()>,
) -> Result<Vec<f64>> {
    let pids = (0..cluster.len())
        .map(|node| Ok(cluster.agent(node)?.pid()))
        .collect::<Result<Vec<_>>>()?;
    let times = || pids.iter().copied().map(cpu::of).collect::<Result<Vec<_>>>();
    let before = times()?;
    work(cluster)?;
    Ok(times()?
        .iter()
        .zip(before)
        .map(|(now, then)| now.saturating_sub(then).as_secs_f64())
        .collect())
}
