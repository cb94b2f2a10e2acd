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

const INTENDED: &[Intended] = &[
    Intended {
        difference: "A task sees the client's address, and not that of Swarm's balancer",
        reason: "Logs, rate limits and address rules in your servers need it",
        patterns: &["inside: inside-task: the address of a client: the client's own"],
    },
    Intended {
        difference: "A server that accepts only local clients, such as dnsmasq with `local-service`, refuses remote ones",
        reason: "It now sees their real addresses, as it does behind `docker run -p`. Swarm's mesh made every client look local. In Pi-hole, choose the listening mode `ALL`",
        patterns: &["servers: dnsmasq-local-task: fails"],
    },
    Intended {
        difference: "A Swarm's published ports also answer IPv6 clients",
        reason: "You published the port on all of the node's addresses, and `docker run -p` serves IPv6 too",
        patterns: &["matrix: * at port of n* on the LAN (IPv6): opens 80/*"],
    },
    Intended {
        difference: "A port of `portolan.publish` answers on every node",
        reason: "That is what the label is for. To keep a port on one node, name that node's address in the label",
        patterns: &["matrix: * -> plain-web at port of n1 on *: opens 80/*"],
    },
    Intended {
        difference: "A machine with a route to Docker's bridge cannot reach a port of `portolan.publish` at the container's address",
        reason: "Clients use the published port. Docker 28 closed the same path for `-p`",
        patterns: &["matrix: neighbour of n2 -> plain-web at bridge: closes *"],
    },
    Intended {
        difference: "`portolan.allow` and `portolan.from` refuse the clients and callers that they do not name, including a node's own processes",
        reason: "You asked for it, and Docker ignores these labels",
        patterns: &[
            "matrix: process on n* -> shop-db at port of *: closes *",
            "matrix: process on n2 -> api at docker_gwbridge: closes 9000/*",
        ],
    },
    Intended {
        difference: "A caller that `portolan.from` names gets in over Portolan's network `ingress`, even without a shared network",
        reason: "You allowed that caller by name",
        patterns: &["matrix: blog-web -> api at a foreign address*: opens *"],
    },
    Intended {
        difference: "A node's own processes reach all ports of published tasks on other nodes, at their addresses on Portolan's `ingress`",
        reason: "The relay and the health checks connect from there. With Docker, these processes already reach all ports of their own node's containers",
        patterns: &[
            "matrix: process on n* -> *-web at a foreign address*: opens *",
            "matrix: process on n* -> api at a foreign address*: opens *",
            "matrix: process on n* -> blog-admin at a foreign address*: opens *",
            "matrix: process on n* -> shop-db at a foreign address*: opens *",
        ],
    },
];

/// A bug that is not fixed yet. Its switch is on unless `PARITY_STRICT` names it.
#[derive(Debug)]
pub(crate) struct Known {
    switch: &'static str,
    patterns: &'static [&'static str],
}

const KNOWN: &[Known] = &[Known {
    switch: "stopping-task",
    patterns: &[
        "changes: rolling update: abrupt through *",
        "changes: scale-down: abrupt through *",
        "changes: drain: abrupt through *",
    ],
}];

/// How a run treats a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Intended {
        difference: &'static str,
        reason: &'static str,
    },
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
        let line = "changes: drain: abrupt through n1: loses 8 of 322";
        let verdict = |name: &str| Exceptions { strict: vec![name.to_owned()] }.verdict(line);
        assert_eq!(verdict("other"), Verdict::Known("stopping-task"));
        assert_eq!(verdict("stopping-task"), Verdict::Worse(Some("stopping-task")));
        assert_eq!(verdict("all"), Verdict::Worse(Some("stopping-task")));
    }

    #[test]
    fn a_pattern_matches_the_whole_line() {
        assert!(matches("a * c*", "a b c"));
        assert!(!matches("a * c", "a b c d"));
        assert!(!matches("b*", "a b"));
    }
}
