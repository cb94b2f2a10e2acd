//! A setup and its steps, as a file that a person can read and edit.

use std::{fmt, fs, path::Path};

use anyhow::{Context, Result};
use serde_json::json;

use crate::model::{Setup, State, Step};

/// The input of one run. In its file, the setup and each step are a line of JSON. Lines with `#` are comments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trace {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

impl Trace {
    pub(crate) fn read(file: &Path) -> Result<Self> {
        let text = fs::read_to_string(file)
            .with_context(|| format!("cannot read the trace {}", file.display()))?;
        Self::parse(&text).with_context(|| format!("in the trace {}", file.display()))
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut lines =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let first = lines.next().context("the first line has to be the setup, such as {}")?;
        let setup = serde_json::from_str(first).with_context(|| format!("{first} is no setup"))?;
        let steps = lines
            .map(|line| serde_json::from_str(line).with_context(|| format!("{line} is no step")));
        Ok(Self { setup, steps: steps.collect::<Result<_>>()? })
    }

    /// Returns the trace without the steps that do not apply, and the state after it.
    pub(crate) fn applied(&self) -> (Self, State) {
        let mut state = State::new(&self.setup);
        let mut steps = self.steps.clone();
        steps.retain(|step| state.after(step).map(|(after, _)| state = after).is_some());
        (Self { setup: self.setup.clone(), steps }, state)
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut setup = json!(self.setup);
        let defaults = json!(Setup::default());
        if let Some(fields) = setup.as_object_mut() {
            fields.retain(|key, value| defaults[key] != *value);
        }
        writeln!(f, "{setup}")?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{}", json!(step)))
    }
}
