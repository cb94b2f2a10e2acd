//! Measures what an agent spends on its tables of nftables, beside an agent of the last release.

use std::{
    env, fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, Options, Plane, Task, links};
use portolan_testbed::{Namespace, binary};

use crate::{
    cpu::{self, rest},
    pairs::Ratio,
    table::{cell, origin, print_block, table, version},
};

const ROUNDS: u32 = 4;
/// The time for which the agents settle after a change.
const SETTLE: Duration = Duration::from_secs(8);
/// The number of seconds for which they are watched.
const WATCHED: u32 = 24;
const TASKS: usize = 10;
const LIST_ENTRIES: u32 = 200_000;
const FIGURES: [&str; 5] = [
    "CPU of an idle agent",
    "CPU beside the other program",
    "CPU beside the other program, with the list",
    "time to load the list",
    "time to load the list beside the other program",
];

/// A node with Docker's chains, a ban, and tasks with rules, so that it has tables of most kinds.
struct Contender {
    _tasks: Vec<Task>,
    _container: Namespace,
    cluster: Cluster,
    pid: u32,
}

pub(crate) fn measure() -> Result<()> {
    let previous = env::var_os("PORTOLAN_PREVIOUS")
        .map(PathBuf::from)
        .context("set PORTOLAN_PREVIOUS to the optimised program of the last release")?;
    let mut ratios = FIGURES.map(|_| Vec::new());
    for number in 0..ROUNDS {
        // The versions take turns to be first.
        let is_swapped = number % 2 == 1;
        let mut programs = [binary()?, previous.clone()];
        programs.rotate_left(is_swapped.into());
        let figures = round(&[Contender::start(&programs[0])?, Contender::start(&programs[1])?])?;
        for ((all, mut pair), name) in ratios.iter_mut().zip(figures).zip(FIGURES) {
            pair.rotate_left(is_swapped.into());
            eprintln!("{name}: {pair:.3?}");
            all.push(pair[0].div_duration_f64(pair[1]));
        }
    }
    let rows = FIGURES
        .into_iter()
        .zip(ratios)
        .map(|(name, all)| vec![name.to_owned(), cell(Ratio::of(all))]);
    let head = format!("relative to the release {}", version(&previous)?);
    print_block("upkeep", &format!("{}\n{}\n", table(&["", &head], rows), origin()?));
    Ok(())
}

/// Returns the [`FIGURES`] of both contenders.
fn round(both: &[Contender; 2]) -> Result<[[Duration; 2]; 5]> {
    let each = |figure: &dyn Fn(&Contender) -> Result<Duration>| {
        anyhow::Ok([figure(&both[0])?, figure(&both[1])?])
    };
    let watch = |is_disturbed: bool| {
        let before = each(&|node| cpu::with_children(node.pid))?;
        for _ in 0..WATCHED {
            both.iter().filter(|_| is_disturbed).try_for_each(Contender::change_other_table)?;
            rest(Duration::from_secs(1));
        }
        let after = each(&|node| cpu::with_children(node.pid))?;
        anyhow::Ok([after[0].saturating_sub(before[0]), after[1].saturating_sub(before[1])])
    };
    rest(3 * SETTLE);
    let idle = watch(false)?;
    let disturbed = watch(true)?;
    let loaded = each(&|node| node.load_list(false))?;
    let with_list = watch(true)?;
    both.iter().try_for_each(|node| node.cluster.cli(0, &["unban", "--list", "long"]).map(drop))?;
    rest(SETTLE);
    Ok([idle, disturbed, with_list, loaded, each(&|node| node.load_list(true))?])
}

impl Contender {
    fn start(program: &Path) -> Result<Self> {
        let mut cluster = Cluster::prepare("bench", Options::nodes(1).plane(Plane::Ebpf))?;
        let container = cluster.lab.task("container")?;
        links::imitate_docker(cluster.node(0))?;
        links::on_bridge(cluster.node(0), &container, 9)?;
        cluster.install(0, program)?;
        cluster.start_agent(0)?;
        cluster.wait_ready()?;
        cluster.apply(0, "services: {web: {ports: ['8080:80'], x-portolan: {from: none}}}")?;
        let tasks = (0..TASKS)
            .map(|number| cluster.whoami(&format!("web{number}"), 0, "web"))
            .collect::<Result<_>>()?;
        cluster.cli(0, &["ban", "198.51.100.7"])?;
        cluster.wait_served("web", TASKS)?;
        let pid = cluster.agent(0)?.pid();
        Ok(Self { _tasks: tasks, _container: container, cluster, pid })
    }

    fn change_other_table(&self) -> Result<()> {
        links::nft(
            self.cluster.node(0),
            "add table ip other\ndelete table ip other\nadd table ip other",
        )
    }

    /// Returns the time until the agent has confirmed a new list, and then lets it settle.
    fn load_list(&self, is_disturbed: bool) -> Result<Duration> {
        let file = self.cluster.file(0, "list");
        // No two entries are neighbours, so none are merged.
        let entries =
            (0..LIST_ENTRIES).map(|number| Ipv4Addr::from((20 << 24) + number * 4099).to_string());
        fs::write(&file, entries.collect::<Vec<_>>().join("\n"))?;
        let time = thread::scope(|scope| {
            let command = scope.spawn(|| {
                let begin = Instant::now();
                self.cluster
                    .cli(0, &["ban", "--list", "long", "-f", &file.to_string_lossy()])
                    .map(|_| begin.elapsed())
            });
            while is_disturbed && !command.is_finished() {
                rest(Duration::from_millis(500));
                self.change_other_table()?;
                rest(Duration::from_millis(500));
            }
            command.join().ok().context("the command's thread has panicked")?
        })?;
        // Without this table, the figure would leave nftables out.
        self.cluster.node(0).run(["nft", "-t", "list table inet portolan_lists"])?;
        rest(SETTLE / 2);
        Ok(time)
    }
}
