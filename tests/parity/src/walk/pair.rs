//! One pair of twins on its walk: takes a step, runs the checks that apply, and keeps the findings.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};

use super::{
    checks::Checks,
    plan::Restart,
    site::Site,
    step::{Recipe, State, Status, Step},
    twins::{Binding, Twin, Twins},
};
use crate::{report::Report, settings::stretched};

/// The history skips snapshots on a busy machine. It may not notice that a younger server has ever answered.
const YOUNG_SERVER: Duration = Duration::from_secs(4);
/// The 30 s that `clients_fail` looks back, and the time that an agent needs to withdraw it.
const FAILURE_MEMORY: Duration = Duration::from_mins(1);

pub(super) struct Pair {
    twins: Twins,
    /// The time since which the twins have answered without a break.
    serving_since: Option<Instant>,
    /// The end of the last step in which a client of the label's twin got no answer.
    last_loss: Option<Instant>,
    /// The steps so far.
    trail: Vec<String>,
    /// The first failure of each check. That check is then left out, because each failure takes a timeout.
    findings: BTreeMap<Check, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    Answers,
    BoundListeners,
    Names,
    FirstLookup,
    Losses,
    History,
    Problems,
}

impl Pair {
    pub(super) fn new((number, recipe): (usize, Recipe)) -> Self {
        let twins = Twins { number: number as u16, state: State::new(recipe) };
        Self {
            twins,
            serving_since: None,
            last_loss: None,
            trail: Vec::new(),
            findings: BTreeMap::new(),
        }
    }

    pub(super) fn create(&mut self, site: &Site, report: &Report) -> Result<()> {
        self.announce(format!("{:?}", self.twins.state.recipe), report);
        self.twins.create(site)?;
        self.check_state(&Checks::new(site, self.twins))
    }

    /// Takes a step. Fails only if the engine does, since nothing can be compared after that.
    pub(super) fn take(&mut self, step: Step, site: &Site, report: &Report) -> Result<()> {
        self.announce(format!("{step:?}"), report);
        let before = self.twins;
        self.twins.state.apply(step);
        let checks = Checks::new(site, self.twins);
        let since_ms = now_ms()?;
        let was_young =
            self.serving_since.is_none_or(|since| since.elapsed() < stretched(YOUNG_SERVER));
        self.serving_since.take_if(|_| !step.keeps_server() || step == Step::Rename);

        if before.state.is_serving() && self.twins.state.is_serving() {
            self.take_under_load(before, step, &checks)?;
            self.check(Check::History, || checks.history_invents_nothing(since_ms));
        } else {
            before.perform(step, site).with_context(|| self.describe())?;
        }
        self.check_state(&checks)?;

        if step == Step::AddSidecar {
            self.check(Check::FirstLookup, || checks.first_lookup());
        }
        if self.twins.state.is_serving() {
            self.check(Check::History, || checks.history_agrees(since_ms, was_young));
        } else if before.state.is_serving() && self.twins.state.status != Status::Running {
            self.check(Check::History, || checks.outage_is_reported(since_ms, was_young));
        }
        Ok(())
    }

    pub(super) fn follow_restart(
        &mut self,
        restart: Restart,
        site: &Site,
        report: &Report,
    ) -> Result<()> {
        self.announce(format!("restarted {restart:?}"), report);
        self.serving_since = None;
        if restart == Restart::Engine {
            self.twins.state.restart_engine();
        }
        self.check_state(&Checks::new(site, self.twins))
    }

    pub(super) fn into_findings(self) -> impl Iterator<Item = String> {
        self.findings.into_values()
    }

    fn take_under_load(&mut self, before: Twins, step: Step, checks: &Checks<'_>) -> Result<()> {
        let labelled = checks.addresses(Twin::Labelled, Binding::Wildcard);
        let mut native = checks.addresses(Twin::Native, Binding::Wildcard);
        // While a server is replaced, `-p` loses clients anyway.
        native.retain(|_| step.keeps_server());

        let work = || {
            before.perform(step, checks.site)?;
            checks.reference()?;
            self.check(Check::Answers, || checks.answers(Binding::Wildcard));
            Ok(())
        };
        let done =
            checks.native.during(step, &native, || checks.labelled.during(step, &labelled, work));
        done.with_context(|| self.describe())?;

        if step.keeps_server() {
            self.check(Check::Losses, || checks.no_loss());
        }
        Ok(())
    }

    /// Checks what has to be true between any two steps.
    fn check_state(&mut self, checks: &Checks<'_>) -> Result<()> {
        if !self.twins.state.is_serving() {
            self.serving_since = None;
            return Ok(());
        }
        checks.reference().with_context(|| self.describe())?;
        self.check(Check::Answers, || checks.answers(Binding::Wildcard));
        self.serving_since.get_or_insert_with(Instant::now);
        self.check(Check::Names, || checks.names());

        let mut answering = 0;
        for binding in [Binding::Address, Binding::Interface] {
            self.check(Check::BoundListeners, || {
                if checks.is_expected(binding)? {
                    checks.answers(binding).with_context(|| format!("bound to its {binding:?}"))?;
                    answering += 1;
                }
                Ok(())
            });
        }

        if checks.labelled.unserved() > 0 {
            self.last_loss = Some(Instant::now());
        }
        if answering == 2 {
            let has_lost_clients =
                self.last_loss.is_some_and(|time| time.elapsed() < FAILURE_MEMORY);
            self.check(Check::Problems, || checks.has_no_error(has_lost_clients));
        }
        Ok(())
    }

    fn check(&mut self, check: Check, run: impl FnOnce() -> Result<()>) {
        if self.findings.contains_key(&check) {
            return;
        }
        if let Err(error) = run() {
            self.findings.insert(check, format!("{check:?}: {error:#}\n    {}", self.describe()));
        }
    }

    fn announce(&mut self, step: String, report: &Report) {
        report.progress(&format!("pair {}: {step}", self.twins.number));
        self.trail.push(step);
    }

    fn describe(&self) -> String {
        format!("pair {}, after: {}", self.twins.number, self.trail.join(", "))
    }
}

fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
