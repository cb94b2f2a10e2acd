//! Observations, their differences, and the files with Docker's answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, Result, ensure};

use crate::{carrier::Carrier, settings::Subject};

/// The answers of one subject, by a question such as `client -> shop-web at ingress`.
pub(crate) type Answers = BTreeMap<String, Answer>;

/// Selects the questions to ask.
pub(crate) type Selection<'a> = &'a (dyn Fn(&str) -> bool + Sync);

/// The value of an answer that says that something works. Every other value describes a failure.
pub(crate) const WORKS: &str = "works";

/// The result of one observation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) value: String,
    /// What carried the packets, if they went through a published port.
    pub(crate) carriers: BTreeSet<Carrier>,
}

impl Answer {
    pub(crate) fn new(value: impl Into<String>) -> Self {
        Self { value: value.into(), carriers: BTreeSet::new() }
    }
}

/// An answer that is worse with Portolan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) question: String,
    /// How the answer is worse, such as `opens 9000/tcp`.
    pub(crate) change: String,
    pub(crate) docker: String,
}

impl Difference {
    pub(crate) fn new(question: &str, change: impl Into<String>, docker: &str) -> Self {
        Self { question: question.to_owned(), change: change.into(), docker: docker.to_owned() }
    }

    /// Returns the difference that an answer from Swarm's mesh is: it does not show that Portolan works.
    pub(crate) fn fallback(question: &str, answer: &Answer) -> Option<Self> {
        let is_fallback = answer.carriers.contains(&Carrier::Mesh);
        is_fallback.then(|| Self::new(question, "comes from the fallback", &answer.value))
    }
}

/// Returns Docker's answer to a question.
pub(crate) fn reference<'a>(docker: &'a Answers, question: &str) -> Result<&'a str> {
    let answer = docker.get(question).with_context(|| {
        format!("Docker's answer to `{question}` is not stored: run `make test-parity`")
    })?;
    Ok(&answer.value)
}

/// The order of things that work or fail: what works with Docker must work, and without the fallback.
pub(crate) fn failures(docker: &Answers, portolan: &Answers) -> Result<Vec<Difference>> {
    let mut differences = Vec::new();
    for (question, answer) in portolan {
        if reference(docker, question)? != WORKS {
            continue;
        }
        if answer.value == WORKS {
            differences.extend(Difference::fallback(question, answer));
        } else {
            differences.push(Difference::new(question, &answer.value, WORKS));
        }
    }
    Ok(differences)
}

/// Fails unless each trial works somewhere with Docker. A broken trial would otherwise pass forever.
pub(crate) fn check_controls(docker: &Answers, trial_of: fn(&str) -> &str) -> Result<()> {
    let working = docker.iter().filter(|(_, answer)| answer.value == WORKS);
    let working: BTreeSet<&str> = working.map(|(question, _)| trial_of(question)).collect();
    for trial in docker.keys().map(|question| trial_of(question)) {
        ensure!(working.contains(trial), "the control failed: `{trial}` never works with Docker");
    }
    Ok(())
}

/// Reads the answers that `tests/parity/run` stored.
pub(crate) fn stored(subject: Subject) -> Result<Answers> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("answers/{subject}.txt"));
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    parse(&text).with_context(|| path.display().to_string())
}

/// Returns the lines of a file with answers.
pub(crate) fn lines(answers: &Answers) -> impl Iterator<Item = String> {
    answers.iter().map(|(question, answer)| format!("{question} = {}", answer.value))
}

fn parse(text: &str) -> Result<Answers> {
    let entry = |line: &str| {
        let (question, value) =
            line.split_once(" = ").with_context(|| format!("`{line}` is not an answer"))?;
        Ok((question.to_owned(), Answer::new(value)))
    };
    text.lines().filter(|line| !line.starts_with('#')).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_works_with_docker_has_to_work() {
        let docker = parse("# Docker 26\na = works\nb = fails\nc = fails\nd = works").unwrap();
        let portolan = parse("a = times out\nb = works\nc = times out\nd = works").unwrap();
        let expected = [Difference::new("a", "times out", WORKS)];
        assert_eq!(failures(&docker, &portolan).unwrap(), expected);
    }

    #[test]
    fn an_answer_from_swarms_mesh_does_not_count() {
        let docker = parse("a = works").unwrap();
        let answer = Answer { value: WORKS.to_owned(), carriers: [Carrier::Mesh].into() };
        assert_eq!(failures(&docker, &[("a".to_owned(), answer)].into()).unwrap().len(), 1);
    }

    #[test]
    fn a_trial_that_never_works_with_docker_fails_the_control() {
        let check = |text| check_controls(&parse(text).unwrap(), |question| &question[..1]);
        assert!(check("a1 = works\na2 = fails").is_ok());
        assert!(check("a1 = works\nb1 = fails\nb2 = fails").is_err());
    }

    #[test]
    fn a_question_without_dockers_answer_is_an_error() {
        assert!(failures(&Answers::new(), &parse("new = works").unwrap()).is_err());
    }
}
