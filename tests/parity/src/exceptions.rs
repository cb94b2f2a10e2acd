//! The differences that do not fail a run: intended ones, and known bugs.
//!
//! A pattern matches the line `SUBJECT: QUESTION: CHANGE` of a report, and `*` stands for any text.

use anyhow::{Result, ensure};

use crate::settings;

/// A difference that users want. `docs/swarm.md` prints the table.
#[derive(Debug)]
pub(crate) struct Intended {
    difference: &'static str,
    reason: &'static str,
    patterns: &'static [&'static str],
}

const INTENDED: &[Intended] = &[];

/// A bug that is not fixed yet. Its switch is on unless `PARITY_STRICT` names it.
#[derive(Debug)]
pub(crate) struct Known {
    switch: &'static str,
    patterns: &'static [&'static str],
}

const KNOWN: &[Known] = &[];

/// How a run treats a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Intended { difference: &'static str, reason: &'static str },
    Known(&'static str),
    /// The run fails. The difference may be a known one whose switch is off.
    Worse(Option<&'static str>),
}

/// The switches that are off.
#[derive(Debug)]
pub(crate) struct Exceptions {
    strict: Vec<String>,
}

impl Exceptions {
    /// Reads `PARITY_STRICT`: the names of switches, or `all`.
    pub(crate) fn from_environment() -> Result<Self> {
        let strict = settings::list("PARITY_STRICT");
        let switches: Vec<&str> = KNOWN.iter().map(|known| known.switch).collect();
        for name in &strict {
            let exists = name == "all" || switches.contains(&name.as_str());
            ensure!(exists, "unknown switch {name}: use all, {}", switches.join(", "));
        }
        Ok(Self { strict })
    }

    pub(crate) fn verdict(&self, line: &str) -> Verdict {
        let covers = |patterns: &[&str]| patterns.iter().any(|pattern| matches(pattern, line));
        if let Some(intended) = INTENDED.iter().find(|intended| covers(intended.patterns)) {
            return Verdict::Intended { difference: intended.difference, reason: intended.reason };
        }

        let Some(known) = KNOWN.iter().find(|known| covers(known.patterns)) else {
            return Verdict::Worse(None);
        };
        if self.strict.iter().any(|name| name == "all" || name == known.switch) {
            Verdict::Worse(Some(known.switch))
        } else {
            Verdict::Known(known.switch)
        }
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(prefix) else { return false };
    (0..=text.len()).filter_map(|start| text.get(start..)).any(|tail| matches(rest, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_prints_the_intended_differences() {
        let rows = INTENDED.iter().map(|row| format!("| {} | {} |\n", row.difference, row.reason));
        let table = format!("| difference | reason |\n|---|---|\n{}\n", rows.collect::<String>());
        let manual = include_str!("../../../docs/swarm.md");
        assert!(manual.contains(&table), "docs/swarm.md needs this table:\n{table}");
    }

    #[test]
    fn the_readme_names_every_switch() {
        for known in KNOWN {
            let row = format!("| `{}` |", known.switch);
            assert!(include_str!("../README.md").contains(&row), "README.md lacks {row}");
        }
    }

    #[test]
    fn a_switch_can_be_turned_off() {
        let line = "servers: coturn-task: fails";
        let verdict = |name: &str| Exceptions { strict: vec![name.to_owned()] }.verdict(line);
        assert_eq!(verdict("dnsmasq"), Verdict::Known("coturn"));
        assert_eq!(verdict("coturn"), Verdict::Worse(Some("coturn")));
        assert_eq!(verdict("all"), Verdict::Worse(Some("coturn")));
    }

    #[test]
    fn a_pattern_matches_the_whole_line() {
        assert!(matches("a * c*", "a b c"));
        assert!(!matches("a * c", "a b c d"));
        assert!(!matches("b*", "a b"));
    }
}
