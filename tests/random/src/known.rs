//! The known faults. Each has a switch, which excuses it, so that the test can go on and find others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
};

use anyhow::{Result, ensure};

use crate::{
    model::Transition,
    violation::{Check, Subject, Violation},
};

/// A fault that is not mended yet, or that only the last release has. `traces/NAME.trace` shows it.
#[derive(Debug)]
pub(crate) struct Fault {
    pub name: &'static str,
    /// True if only the last release has it.
    pub is_mended: bool,
    effect: FaultEffect,
}

#[derive(Debug)]
enum FaultEffect {
    /// The cluster recovers by itself. The function recognises the violations.
    Passes(fn(Transition, Check, &Subject) -> bool),
    /// The cluster stays broken, so the test leaves out the steps that the function recognises.
    Lasts(fn(Transition) -> bool),
}

#[expect(dead_code, reason = "no fault is known at present")]
const fn passing(name: &'static str, excuses: fn(Transition, Check, &Subject) -> bool) -> Fault {
    Fault { name, is_mended: false, effect: FaultEffect::Passes(excuses) }
}

#[expect(dead_code, reason = "no fault is known at present")]
const fn lasting(name: &'static str, is_caused_by: fn(Transition) -> bool) -> Fault {
    Fault { name, is_mended: false, effect: FaultEffect::Lasts(is_caused_by) }
}

#[expect(dead_code, reason = "no fault is known at present")]
const fn mended(fault: Fault) -> Fault {
    Fault { is_mended: true, ..fault }
}

pub(crate) const FAULTS: &[Fault] = &[];

/// Decides which violations fail the test, and counts the checks.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    /// The names of the faults whose switches are off.
    strict: BTreeSet<&'static str>,
    /// True if the program under test is the last release, which has the mended faults too.
    pub tests_previous: bool,
    evaluated: Mutex<BTreeMap<Check, usize>>,
}

impl Judge {
    /// Creates a judge without the switches in a list: names with commas between them, or `all`.
    pub(crate) fn without_switches(list: &str) -> Result<Self> {
        let mut strict = BTreeSet::new();
        for word in list.split(',').filter(|word| !word.is_empty()) {
            let names = FAULTS.iter().map(|fault| fault.name);
            let named: Vec<_> = names.filter(|name| word == "all" || word == *name).collect();
            ensure!(
                word == "all" || !named.is_empty(),
                "no known fault is called {word}; see tests/random/src/known.rs"
            );
            strict.extend(named);
        }
        Ok(Self { strict, ..Self::default() })
    }

    /// Returns true if a step has to be left out, because a known fault would break the cluster for good.
    pub(crate) fn skips(&self, change: Transition) -> bool {
        self.excused(change).any(
            |effect| matches!(effect, FaultEffect::Lasts(is_caused_by) if is_caused_by(change)),
        )
    }

    /// Fails with a [`Violation`] unless a condition holds, or a known fault excuses it.
    pub(crate) fn require(
        &self,
        change: Transition,
        check: Check,
        subject: Subject,
        holds: bool,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        *self.evaluated.lock().unwrap_or_else(PoisonError::into_inner).entry(check).or_default() +=
            usize::from(holds);
        if holds || self.excuses(change, check, &subject) {
            return Ok(());
        }
        Err(Violation { check, subject, text: text() }.into())
    }

    /// Returns true if a known fault would excuse a violation, so that waiting for the check is in vain.
    pub(crate) fn excuses(&self, change: Transition, check: Check, subject: &Subject) -> bool {
        self.excused(change).any(|effect| matches!(effect, FaultEffect::Passes(excuses) if excuses(change, check, subject)))
    }

    /// Returns how often each check has passed.
    pub(crate) fn evaluated(&self) -> BTreeMap<Check, usize> {
        self.evaluated.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the effects of the faults that are excused in a step. A cluster with the last release is excused all of them.
    fn excused(&self, change: Transition) -> impl Iterator<Item = &'static FaultEffect> {
        let has_previous = change.before.nodes.iter().any(|node| node.is_previous);
        let is_excused = move |fault: &&Fault| {
            has_previous
                || (!fault.is_mended || self.tests_previous) && !self.strict.contains(fault.name)
        };
        FAULTS.iter().filter(is_excused).map(|fault| &fault.effect)
    }
}
