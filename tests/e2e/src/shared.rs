//! Checks that share a cluster, because starting one takes longer than a check.

use std::{
    any::type_name,
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Instant,
};

use anyhow::{Result, anyhow, ensure};

use crate::Cluster;

/// Runs checks one after the other on a cluster, and reports all that fail.
///
/// A failed check may leave anything behind, so the next one gets a new cluster. `PORTOLAN_CHECK=WORD` runs only the
/// checks whose names contain the word.
pub struct Shared<Start> {
    start: Start,
    cluster: Option<Cluster>,
    only: String,
    passed: usize,
    failed: Vec<&'static str>,
}

impl<Start: Fn() -> Result<Cluster>> Shared<Start> {
    /// Prepares checks on the clusters that `start` returns.
    pub fn new(start: Start) -> Self {
        Self {
            start,
            cluster: None,
            only: env::var("PORTOLAN_CHECK").unwrap_or_default(),
            passed: 0,
            failed: Vec::new(),
        }
    }

    /// Runs a check, and removes all services and containers that it left.
    #[must_use]
    pub fn check<Check>(mut self, check: Check) -> Self
    where
        Check: FnOnce(&mut Cluster) -> Result<()>,
    {
        let name = type_name::<Check>();
        if !name.contains(&self.only) {
            return self;
        }
        let begin = Instant::now();
        let checked = catch_unwind(AssertUnwindSafe(|| self.run(check)));
        let took = begin.elapsed().as_secs_f32();
        match checked.unwrap_or_else(|_| Err(anyhow!("it panicked, see above"))) {
            Ok(()) => {
                tell(&format!("{name}: passed in {took:.1} s"));
                self.passed += 1;
            }
            Err(error) => {
                // Print the error now, because the test may be killed before its end.
                tell(&format!("{name}: FAILED after {took:.1} s: {error:#}\n"));
                self.failed.push(name);
                if let Some(cluster) = self.cluster.take() {
                    tell(&cluster.docker_state());
                }
            }
        }
        self
    }

    fn run(&mut self, check: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
        let cluster = match &mut self.cluster {
            Some(cluster) => cluster,
            none => none.insert((self.start)()?),
        };
        check(cluster)?;
        cluster.clear_docker()
    }

    /// Removes the cluster.
    ///
    /// # Errors
    /// Fails with the names of the failed checks, or if no check ran.
    pub fn end(self) -> Result<()> {
        ensure!(
            self.failed.is_empty(),
            "{} of {} checks failed: {}",
            self.failed.len(),
            self.passed + self.failed.len(),
            self.failed.join(", ")
        );
        ensure!(self.passed > 0, "no check is called {}", self.only);
        Ok(())
    }
}

#[expect(clippy::print_stdout, reason = "it is the output of a test")]
fn tell(line: &str) {
    println!("{line}");
}
