//! The order of the matrix: a path that Docker closes must be closed, and one that Docker answers must be answered.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use portolan_testbed::Protocol;

use super::targets::PUBLISHED;
use crate::{
    answers::{Answer, Answers, Difference, reference},
    carrier::Carrier,
    networks::{FOREIGN, LAN},
    workload::{PRIVATE_PORT, PUBLIC_PORT, Port},
};

const CLOSED: &str = "closed";
/// Marks a port that receives datagrams whose answers do not get back.
const ONE_WAY: &str = "(one-way)";

/// The ports that a source reaches at one address.
#[derive(Debug, Clone, Default)]
pub(super) struct Reach(BTreeMap<String, Openness>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Openness {
    OneWay,
    Answered,
}

impl Reach {
    pub(super) fn add_answered(&mut self, port: Port) {
        self.add(&port.to_string(), Openness::Answered);
    }

    pub(super) fn add_one_way(&mut self, port: Port) {
        self.add(&port.to_string(), Openness::OneWay);
    }

    pub(super) fn answer(&self, carriers: BTreeSet<Carrier>) -> Answer {
        Answer { value: self.text(), carriers }
    }

    fn parse(text: &str) -> Self {
        let mut reach = Self::default();
        reach.extend(text);
        reach
    }

    fn extend(&mut self, text: &str) {
        for word in text.split(' ').filter(|word| *word != CLOSED) {
            match word.strip_suffix(ONE_WAY) {
                Some(port) => self.add(port, Openness::OneWay),
                None => self.add(word, Openness::Answered),
            }
        }
    }

    fn add(&mut self, port: &str, openness: Openness) {
        let known = self.0.entry(port.to_owned()).or_insert(openness);
        *known = openness.max(*known);
    }

    fn text(&self) -> String {
        let word = |(port, openness): (&String, &Openness)| match openness {
            Openness::OneWay => format!("{port}{ONE_WAY}"),
            Openness::Answered => port.clone(),
        };
        let words: Vec<String> = self.0.iter().map(word).collect();
        if words.is_empty() { CLOSED.to_owned() } else { words.join(" ") }
    }

    /// Returns the ports that are more open here than in `other`.
    fn beyond(&self, other: &Self) -> Self {
        let mut more = self.clone();
        more.0.retain(|port, openness| other.0.get(port) < Some(openness));
        more
    }

    /// Returns what the source would reach if the container published no port.
    fn as_if_unpublished(&self) -> Self {
        let mut reach = self.clone();
        reach.0.retain(|port, _| {
            let (_, protocol) = port.split_once('/').unwrap_or_default();
            self.0.contains_key(&format!("{PRIVATE_PORT}/{protocol}"))
        });
        reach
    }
}

pub(super) fn question(source: &str, target: &str, way: &str) -> String {
    format!("{source} -> {target} at {way}")
}

fn parts(question: &str) -> Result<(&str, &str, &str)> {
    let parts = question.split_once(" -> ").and_then(|(source, rest)| {
        let (target, way) = rest.split_once(" at ")?;
        Some((source, target, way))
    });
    parts.with_context(|| format!("`{question}` is not a question of the matrix"))
}

/// Adds a later answer to an earlier one. A path that was open once stays open, so a retry cannot hide a hole.
pub(crate) fn merge(earlier: &Answer, later: Answer) -> Answer {
    let mut reach = Reach::parse(&earlier.value);
    reach.extend(&later.value);
    reach.answer(later.carriers)
}

/// Fails unless each port of each container was reached in some way, so that "closed" means something.
pub(crate) fn check_controls(answers: &Answers) -> Result<()> {
    let mut containers: BTreeMap<&str, Reach> = BTreeMap::new();
    for (question, answer) in answers {
        let (_, target, _) = parts(question)?;
        containers.entry(target).or_default().extend(&answer.value);
    }

    for (container, reach) in containers {
        for number in [PUBLIC_PORT, PRIVATE_PORT] {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let port = Port { number, protocol }.to_string();
                let is_answered = reach.0.get(&port) == Some(&Openness::Answered);
                ensure!(is_answered, "the control failed: no source reaches {container} at {port}");
            }
        }
    }
    Ok(())
}

/// Compares the answers. `is_unlisted` says whether a target has an allow list that does not name a source. Docker has
/// no such lists, so the source must get what Docker gives it at a port that is not published.
pub(super) fn differences(
    docker: &Answers,
    portolan: &Answers,
    is_unlisted: impl Fn(&str, &str) -> bool,
) -> Result<Vec<Difference>> {
    let mut differences = Vec::new();
    for question in docker.keys().filter(|question| !portolan.contains_key(*question)) {
        differences.push(Difference::new(
            question,
            "the address is gone",
            reference(docker, question)?,
        ));
    }

    for (question, answer) in portolan {
        let (source, target, way) = parts(question)?;
        let is_foreign = way.contains(FOREIGN);
        let mut expected = if is_foreign {
            at_any_address(docker, source, target, way.starts_with(PUBLISHED))
        } else {
            Reach::parse(reference(docker, question)?)
        };
        let is_unlisted = is_unlisted(source, target);
        if is_unlisted {
            expected = expected.as_if_unpublished();
        }

        let observed = Reach::parse(&answer.value);
        let mut opened = observed.beyond(&expected);
        if way.starts_with(PUBLISHED) {
            // docker-proxy answers some datagrams from the wrong address. A right answer is no worse.
            opened.0.retain(|port, _| !expected.0.contains_key(port));
        }
        let mut closed = expected.beyond(&observed);
        closed.0.retain(|_, openness| *openness == Openness::Answered && !is_foreign);

        let opens = if is_unlisted { "opens to an unlisted source" } else { "opens" };
        for (verb, ports) in [(opens, opened), ("closes", closed)] {
            if !ports.0.is_empty() {
                let change = format!("{verb} {}", ports.text());
                differences.push(Difference::new(question, change, &expected.text()));
            }
        }

        if way.starts_with(PUBLISHED) && way.ends_with(LAN) {
            differences.extend(Difference::fallback(question, answer));
        }
    }
    Ok(differences)
}

/// Returns the ports that Docker lets a source reach at any address of one kind. An address that only Portolan has may
/// lead to those, and to no others.
fn at_any_address(docker: &Answers, source: &str, target: &str, is_published: bool) -> Reach {
    let prefix = question(source, target, "");
    let mut reach = Reach::default();
    for (question, answer) in docker.range(prefix.clone()..) {
        let Some(way) = question.strip_prefix(&prefix) else { break };
        if way.starts_with(PUBLISHED) == is_published {
            reach.extend(&answer.value);
        }
    }
    reach
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(ways: &[(&str, &str)]) -> Answers {
        ways.iter().map(|(way, value)| (question("a", "b", way), Answer::new(*value))).collect()
    }

    fn changes(
        docker: &[(&str, &str)],
        portolan: &[(&str, &str)],
        is_unlisted: bool,
    ) -> Vec<String> {
        let found = differences(&answers(docker), &answers(portolan), |_, _| is_unlisted).unwrap();
        found.into_iter().map(|difference| difference.change).collect()
    }

    #[test]
    fn opening_and_closing_are_both_worse() {
        let found = changes(&[("shop", "80/tcp")], &[("shop", "80/udp(one-way)")], false);
        assert_eq!(found, ["opens 80/udp(one-way)", "closes 80/tcp"]);
    }

    #[test]
    fn a_published_port_does_not_excuse_a_direct_call_at_a_foreign_address() {
        let docker = [("ingress", CLOSED), ("port of n1 on the LAN", "80/tcp")];
        let portolan = [docker[0], docker[1], (FOREIGN, "80/tcp")];
        assert_eq!(changes(&docker, &portolan, false), ["opens 80/tcp"]);
    }

    #[test]
    fn a_foreign_address_may_lead_where_a_shared_network_does() {
        let docker = [("shop", "80/tcp 9000/tcp")];
        assert!(changes(&docker, &[docker[0], (FOREIGN, "80/tcp")], false).is_empty());
    }

    #[test]
    fn an_unlisted_source_keeps_only_the_paths_to_unpublished_ports() {
        let both = [("shop", "80/tcp 9000/tcp"), ("port of n1 on the LAN", "80/tcp")];
        assert_eq!(changes(&both, &both, true), ["opens to an unlisted source 80/tcp"]);
    }

    #[test]
    fn a_port_that_nobody_reaches_fails_the_control() {
        let all = "80/tcp 80/udp 9000/tcp 9000/udp";
        assert!(check_controls(&answers(&[("ingress", CLOSED), ("shop", all)])).is_ok());
        assert!(check_controls(&answers(&[("shop", "80/tcp 80/udp 9000/tcp")])).is_err());
    }
}
