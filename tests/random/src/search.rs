//! Runs fresh seeds or stored traces, as the variables of `make test-model` say.

use std::{
    env, fs,
    hash::{BuildHasher, RandomState},
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Mutex, PoisonError},
    thread,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use portolan_testbed::binary;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    coverage::Coverage,
    draw::{Machine, Traces},
    known::Judge,
    model::WorldKind,
    run::{Failure, run},
    shrink::shrink,
    trace::Trace,
    violation::Check,
};

/// The number of steps of one seed.
const TRACE_LENGTH: usize = 50;

/// Runs the test, and prints what it has reached.
///
/// # Errors
/// Fails if a variable is wrong, or if a cluster has differed from the model.
pub fn from_environment() -> Result<()> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let search = Search::from_environment()?;
    let stored = variable::<String>("MODEL_TRACE")?;
    let traces = match &stored {
        Some(path) => read_traces(&root().join(path), search.machine)?,
        None => search.draw_traces()?,
    };
    let is_folder = stored.as_ref().is_some_and(|path| root().join(path).is_dir());
    let replays = variable("MODEL_REPLAYS")?.unwrap_or(if stored.is_some() { 0 } else { 24 });
    let failed = search.run_all(traces, replays)?;

    let evaluated = search.judge.evaluated();
    println!("The checks have passed so often: {evaluated:?}");
    ensure!(failed.is_empty(), "the cluster has differed from the model:\n{}", failed.join("\n"));
    let is_reachable = |check: &&Check| match check {
        Check::NoClearText => search.machine.has_modules,
        _ => true,
    };
    let unreached: Vec<&Check> = Check::ALL
        .iter()
        .filter(is_reachable)
        .filter(|check| evaluated.get(check).is_none_or(|count| *count == 0))
        .collect();
    let must_reach_all =
        is_folder && search.machine.world == WorldKind::Namespaces && !search.machine.has_modules;
    ensure!(
        !must_reach_all || unreached.is_empty(),
        "no stored trace reaches the checks {unreached:?}"
    );
    Ok(())
}

struct Search {
    machine: Machine,
    judge: Judge,
    /// The number of clusters that run side by side.
    jobs: usize,
}

impl Search {
    fn from_environment() -> Result<Self> {
        let world = match variable::<String>("MODEL_WORLD")?.as_deref() {
            None | Some("namespaces") => WorldKind::Namespaces,
            Some("swarm") => WorldKind::Swarm,
            Some(other) => bail!("MODEL_WORLD is {other}; write namespaces or swarm"),
        };
        let has_modules = variable::<u8>("MODEL_MODULES")?.is_some();
        let previous = variable::<PathBuf>("PORTOLAN_PREVIOUS")?;
        let mut judge =
            Judge::without_switches(&variable::<String>("MODEL_STRICT")?.unwrap_or_default())?;
        judge.tests_previous = previous == Some(binary()?);
        let has_previous = previous.is_some() && !judge.tests_previous;
        let usual_jobs =
            if world == WorldKind::Swarm { 1 } else { thread::available_parallelism()?.get() + 1 };
        let jobs = variable("MODEL_JOBS")?.unwrap_or(usual_jobs).max(1);
        Ok(Self { machine: Machine { world, has_modules, has_previous }, judge, jobs })
    }

    /// Draws the traces of consecutive seeds, until they have the wanted number of steps.
    fn draw_traces(&self) -> Result<Vec<(String, Trace)>> {
        let first = variable("MODEL_SEED")?
            .unwrap_or_else(|| RandomState::new().hash_one(()) % 1_000_000_000);
        let steps = variable("MODEL_STEPS")?.unwrap_or(3 * TRACE_LENGTH);
        let starts = (first..).zip((0..steps).step_by(TRACE_LENGTH));
        let mut traces = Traces::new(self.machine, &self.judge);
        let draw = |(seed, done): (u64, usize)| {
            (format!("seed-{seed}"), traces.draw(seed, TRACE_LENGTH.min(steps - done)))
        };
        Ok(starts.map(draw).collect())
    }

    /// Runs all traces, also after a failure. Returns a line for each that has failed.
    fn run_all(&self, traces: Vec<(String, Trace)>, replays: usize) -> Result<Vec<String>> {
        let is_verbose = traces.len() == 1 || self.jobs == 1;
        let queue = Mutex::new(traces.into_iter());
        let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || -> Result<(Coverage, Vec<String>)> {
            let mut coverage = Coverage::default();
            let mut failed = Vec::new();
            while let Some((name, trace)) = next() {
                let report = run(&trace, &self.judge, is_verbose);
                if let Some(failure) = &report.failure {
                    self.show_failure(&name, &trace, failure, replays)?;
                    failed.push(format!("{name}, step {}: {failure}", failure.steps));
                } else {
                    println!("{name}: {} steps have passed", report.coverage.steps);
                }
                coverage.merge(report.coverage);
            }
            Ok((coverage, failed))
        };
        let results: Vec<_> = thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs).map(|_| scope.spawn(work)).collect();
            workers.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });
        let mut all = Coverage::default();
        let mut all_failed = Vec::new();
        for result in results {
            let (coverage, failed) = result.map_err(|_| anyhow!("a run has panicked"))??;
            all.merge(coverage);
            all_failed.extend(failed);
        }
        println!("{all}");
        Ok(all_failed)
    }

    /// Prints a failure with its shrunk trace, and stores the trace and the agents' output.
    fn show_failure(
        &self,
        name: &str,
        trace: &Trace,
        failure: &Failure,
        replays: usize,
    ) -> Result<()> {
        let failing =
            Trace { setup: trace.setup.clone(), steps: trace.steps[..failure.steps].to_vec() };
        let last = failing.steps.last().map(|step| serde_json::json!(step)).unwrap_or_default();
        println!("{name}: FAILED at step {}, {last}\n  {failure}", failure.steps);
        if self.machine.has_modules {
            // The files of a virtual machine end with it.
            println!("{}\n{name}: its trace is:\n{failing}", failure.details);
            println!(
                "Save it in the checkout, and replay it with: make test-kernels KERNELS=model MODEL_TRACE=FILE"
            );
            return Ok(());
        }

        let folder = variable("MODEL_OUTPUT")?.unwrap_or_else(|| root().join("target/model"));
        fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
        fs::write(
            folder.join(format!("{name}.log")),
            format!("{failing}\n{failure}\n\n{}", failure.details),
        )?;

        let fails_alike = |candidate: &Trace| {
            run(candidate, &self.judge, false)
                .failure
                .is_some_and(|other| other.check() == failure.check())
        };
        let shrunk = shrink(&failing, replays, fails_alike);
        // The name differs from that of a replayed trace, which may be in this folder.
        let file = folder.canonicalize()?.join(format!("{name}-failed.trace"));
        fs::write(&file, shrunk.to_string())?;
        let strict = variable::<String>("MODEL_STRICT")?
            .map(|list| format!(" MODEL_STRICT={list}"))
            .unwrap_or_default();
        println!(
            "{name}: its trace has {} steps:\n{shrunk}Replay it with: make test-model MODEL_TRACE={}{strict}",
            shrunk.steps.len(),
            file.display()
        );
        Ok(())
    }
}

/// Reads one trace, or those in a folder that are for this machine's world. The longest come first.
fn read_traces(path: &Path, machine: Machine) -> Result<Vec<(String, Trace)>> {
    let read = |file: &Path| {
        Ok((
            file.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
            Trace::read(file)?,
        ))
    };
    if !path.is_dir() {
        return Ok(vec![read(path)?]);
    }
    let files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let files =
        files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "trace"));
    let mut traces = files.map(|file| read(file)).collect::<Result<Vec<_>>>()?;
    traces.retain(|(_, trace)| {
        trace.setup.world == machine.world && trace.setup.has_modules == machine.has_modules
    });
    ensure!(!traces.is_empty(), "{} has no trace for this world", path.display());
    traces.sort_by_key(|(name, trace)| (usize::MAX - trace.steps.len(), name.clone()));
    Ok(traces)
}

/// Returns the folder of the checkout.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the value of an environment variable. An empty one counts as missing, because make passes all on.
fn variable<T: FromStr>(name: &str) -> Result<Option<T>> {
    let given = env::var(name).ok().filter(|text| !text.is_empty());
    given
        .map(|text| {
            text.parse().map_err(|_| anyhow!("{name} cannot be {text}; see tests/random/README.md"))
        })
        .transpose()
}
