//! Keeps Docker's ports restricted from a node's boot until its agent runs, which on a drained node may be days later.
//!
//! The agent stores its packet filter ([`StoredFilter`]), and the unit `portolan-boot.service` loads it before Docker starts
//! (`load.rs`). The agent then inherits those tables. It warns if the unit is missing or has failed, and of a saved firewall
//! that will not load (`saved_ruleset.rs`). This crate does not install the unit: the package and `portolan swarm install` do.

mod load;
mod outcome;
mod saved_ruleset;
mod unit;

use std::{path::Path, sync::Arc, time::Duration};

use base::{Inputs, Tasks, cache, publish};
use clients::Clients;
use entrances::{Closed, Entrances, StoredFilter};
use portolan_api::{Code, Problem};
use portolan_config::swarm_service::BOOT_UNIT;
use portolan_model::Deployment;
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{Instant, sleep, timeout},
};

use outcome::Outcome;
use saved_ruleset::SavedRulesets;
use unit::has_unit;

pub use load::load;

/// The name of the component's tasks.
pub const TASK: &str = "the filter for the next boot";
/// The interval between two looks at the node's files while there is a problem, and otherwise.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long the agent warns that it found Docker's ports unrestricted.
const LAPSE_WARNING_PERIOD: Duration = Duration::from_hours(1);

/// The handle to this component.
#[derive(Debug, Clone)]
pub struct Boot {
    problems: watch::Receiver<Vec<Problem>>,
    stored: watch::Receiver<StoredFilter>,
    /// The reason why the filter could not be saved.
    failure: watch::Receiver<Option<String>>,
}

impl Boot {
    /// Adds the component's tasks. `boot` changes when the machine boots.
    pub fn new(
        inputs: &Inputs,
        entrances: &Entrances,
        clients: &Clients,
        boot: Option<u32>,
        tasks: &mut Tasks,
    ) -> Self {
        let state_dir = &inputs.config.state_dir;
        let inherited = StoredFilter::read(state_dir).value().cloned().unwrap_or_default();
        let (failed, failure) = watch::channel(None);
        let paths = StoredFilter::paths(state_dir).into();
        let (file, writer) = cache::reserving_writer(paths, inherited.clone(), failed);
        let stored = file.subscribe();
        // The last ban may have expired while the node was down.
        let ban_tables = clients.tables().borrow().clone();
        let has_lapsed = entrances
            .missing_tables
            .iter()
            .any(|table| table == entrances::TABLE || ban_tables.contains(table));
        let (problems, receiver) = watch::channel(Vec::new());
        let checker = Checker {
            inputs: inputs.clone(),
            boot,
            stored: file.subscribe(),
            rulesets: SavedRulesets::default(),
            lapse: has_lapsed.then(Instant::now),
            problems,
        };

        tasks.add_endless(TASK, writer);
        tasks.add_endless(TASK, store(entrances.closed.clone(), clients.tables(), boot, file));
        tasks.add_endless(TASK, checker.run(inherited));
        Self { problems: receiver, stored, failure }
    }

    /// Returns the reasons why the node's ports or its firewall may be open after a boot.
    pub fn problems(&self) -> Vec<Problem> {
        let failure = self.failure.borrow().clone().filter(|_| self.stored.borrow().restricts());
        let unsaved = failure.map(|reason| {
            let observed = format!(
                "cannot save the restrictions, so after a boot Docker's ports may be open until the agent runs: {reason}"
            );
            Problem::new(Code::StateNotSaved, BOOT_UNIT, observed)
        });
        self.problems.borrow().iter().cloned().chain(unsaved).collect()
    }
}

/// Removes the component's files. Call this after [`TASK`] has ended.
pub fn clean(state_dir: &Path) -> Result<(), String> {
    let paths = StoredFilter::paths(state_dir).into_iter().chain([Outcome::path(state_dir)]);
    paths.map(|path| cache::remove(&path)).fold(Ok(()), Result::and)
}

/// Stores each decision about Docker's ports.
async fn store(
    mut closed: watch::Receiver<Option<Arc<Closed>>>,
    mut ban_tables: watch::Receiver<Vec<String>>,
    boot: Option<u32>,
    file: watch::Sender<StoredFilter>,
) {
    let mut is_first = true;
    loop {
        let tables = ban_tables.borrow_and_update().clone();
        if let Some(closed) = &*closed.borrow_and_update() {
            publish(&file, StoredFilter::new(closed, tables, boot));
            // One of the copies may be damaged, so both are written even if nothing has changed.
            file.send_if_modified(|_| std::mem::take(&mut is_first));
        }

        let changed = tokio::select! {
            changed = closed.changed() => changed,
            changed = ban_tables.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// The task that looks for problems in the node's files.
struct Checker {
    inputs: Inputs,
    boot: Option<u32>,
    stored: watch::Receiver<StoredFilter>,
    rulesets: SavedRulesets,
    /// When the agent found a table missing, unless another problem explains that.
    lapse: Option<Instant>,
    problems: watch::Sender<Vec<Problem>>,
}

impl Checker {
    /// `inherited` is the filter that the last agent stored.
    async fn run(mut self, inherited: StoredFilter) {
        block_in_place(|| {
            self.note_missed_run(&inherited);
            // If the unit did not load the tables at this boot, that has its own warning.
            let were_loaded = inherited.boot.is_none()
                || inherited.boot == self.boot
                || self.outcome().is_some_and(|outcome| outcome.error.is_none());
            self.lapse = self.lapse.filter(|_| were_loaded);
        });
        loop {
            let is_restricted = self.stored.borrow_and_update().restricts();
            let problems = block_in_place(|| self.check(is_restricted));
            let is_well = problems.is_empty();
            publish(&self.problems, problems);

            if is_well {
                let changes = self.stored.wait_for(|stored| stored.restricts() != is_restricted);
                if timeout(CHECK_INTERVAL, changes).await.is_ok_and(|changed| changed.is_err()) {
                    return;
                }
            } else {
                sleep(RECHECK_INTERVAL).await;
            }
        }
    }

    /// Records a failure for a unit that should have run at this boot, and left no outcome. Only the first agent can tell.
    fn note_missed_run(&self, inherited: &StoredFilter) {
        let was_due = inherited.boot != self.boot && inherited.restricts() && has_unit();
        if was_due && self.outcome().is_none() {
            let outcome = Outcome { boot: self.boot, error: Some("it did not run".to_owned()) };
            if let Err(error) =
                cache::write(&Outcome::path(&self.inputs.config.state_dir), &outcome)
            {
                tracing::warn!(%error, "{BOOT_UNIT} did not run at this boot, and the agent cannot record that");
            }
        }
    }

    /// Returns the outcome of the unit at this boot. A damaged file counts as none.
    fn outcome(&self) -> Option<Outcome> {
        let outcome: Outcome = cache::read(&Outcome::path(&self.inputs.config.state_dir)).ok()?;
        (outcome.boot.is_some() && outcome.boot == self.boot).then_some(outcome)
    }

    fn check(&mut self, is_restricted: bool) -> Vec<Problem> {
        let root = match Deployment::current() {
            Deployment::Service => "/host/proc/1/root",
            Deployment::Process => "/",
        };
        let outdated = self.rulesets.outdated(Path::new(root)).into_iter().map(|file| {
            let observed = format!(
                "{} has chains for Portolan's task interfaces, so it may fail to load at boot and leave the node without a firewall",
                file.display()
            );
            Problem::of_node(Code::SavedRulesetOutdated, observed)
        });
        let lapse = self.lapse.filter(|found| found.elapsed() < LAPSE_WARNING_PERIOD).map(|_| {
            let observed = "Portolan's nftables tables were missing or outdated when the agent started, so allow lists and bans may not have been enforced on Docker's ports for some time before that";
            Problem::of_node(Code::RestrictionsLapsed, observed)
        });
        outdated.chain(self.unit_problem(is_restricted)).chain(lapse).collect()
    }

    fn unit_problem(&self, is_restricted: bool) -> Option<Problem> {
        match self.outcome() {
            Some(Outcome { error: Some(error), .. }) => {
                let observed = format!(
                    "{BOOT_UNIT} failed at this boot, so some restrictions may not have been enforced on Docker's ports until the agent started: {error}"
                );
                Some(Problem::of_node(Code::BootUnitFailed, observed))
            }
            None if is_restricted && self.inputs.docker.is_some() && !has_unit() => {
                Some(unit::missing())
            }
            Some(_) | None => None,
        }
    }
}
