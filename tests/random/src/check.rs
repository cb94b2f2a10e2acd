//! The checks, which compare what happens in a world with the model.

pub(crate) mod alerts;
pub(crate) mod balancing;
pub(crate) mod flows;
pub(crate) mod headers;
pub(crate) mod history;
pub(crate) mod holder;
pub(crate) mod idle;
pub(crate) mod limits;
pub(crate) mod names;
pub(crate) mod problems;
pub(crate) mod reports;
pub(crate) mod settle;
pub(crate) mod watch;
pub(crate) mod wire;
pub(crate) mod workers;

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use portolan_testbed::wait_until;

use crate::{
    known::Judge,
    model::{Outcomes, Route, State, Step, Transition},
    places::Places,
    violation::{Check, Subject},
    world::World,
};

/// The time that a client of a settled cluster has for its answer. It covers one repetition of a SYN.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcomes on all routes of a state.
pub(crate) type Expectations = BTreeMap<Route, Outcomes>;

/// One step, with all that a check needs to judge it.
#[derive(Clone, Copy)]
pub(crate) struct Scene<'a> {
    pub change: Transition<'a>,
    pub before: &'a Expectations,
    pub after: &'a Expectations,
    pub places: &'a Places,
    pub world: &'a World,
    pub judge: &'a Judge,
}

pub(crate) fn expectations(state: &State) -> Expectations {
    state.routes().into_iter().map(|route| (route, state.outcomes(route))).collect()
}

impl Scene<'_> {
    /// Fails unless a condition holds, or a known fault excuses it.
    fn require(
        &self,
        check: Check,
        subject: Subject,
        holds: bool,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        self.judge.require(self.change, check, subject, holds, text)
    }

    /// Repeats a check until it passes. The deadline is generous, because this test judges no speed.
    fn eventually(&self, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        // In a virtual machine, `PORTOLAN_TEST_SLOWNESS` stretches all deadlines already.
        let state = self.change.after;
        let is_slow =
            state.is_swarm() && !state.setup.has_modules || *self.change.step == Step::Rest;
        let deadline = Duration::from_secs(if is_slow { 100 } else { 30 });
        wait_until(deadline, "the cluster agrees with the model", || check().map(Some))
    }

    /// Returns true if the step has changed a route, or has given the product a reason to get it wrong.
    fn touches(&self, route: Route) -> bool {
        let is_about_service = match *self.change.step {
            Step::Set(name, _)
            | Step::Unset(name, _)
            | Step::Update(name)
            | Step::RollingUpdate(name) => route.service() == Some(name),
            Step::Exempt(group, _) => route.group() == Some(group),
            Step::Firewall(node, ..) => route.may_enter(node),
            Step::Rest | Step::Resume => true,
            ref step => step.restarted_node().is_some_and(|node| route.may_enter(node)),
        };
        is_about_service || self.before.get(&route) != self.after.get(&route)
    }
}
