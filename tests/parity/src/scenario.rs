//! The subjects that are observed while nothing changes, and how often their questions are repeated.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::Result;

use crate::{
    answers::{self, Answers, Difference, Selection, WORKS},
    inside, matrix, names, ports,
    report::Report,
    servers::{self, Catalogue},
    settings::{Subject, stretched},
    workload::Workload,
    world::World,
};

/// How long a failing question is asked again. A server may still be starting, or a node may not know its task yet.
const RETRY_WINDOW: Duration = Duration::from_secs(20);
/// How often a failing question is asked at least, however long that takes.
const ATTEMPTS: usize = 3;

/// Where Docker's answers come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reference {
    Observed,
    Stored,
}

/// A subject that is observed while nothing changes.
pub(crate) enum Scenario {
    Matrix,
    Inside,
    /// The matrix among the containers of the subject `ports`.
    PortPaths,
    /// The addresses that those containers have, see and show.
    PortAddresses,
    Names,
    Servers(Catalogue),
}

impl Scenario {
    pub(crate) fn of(subject: Subject, reference: Reference) -> Result<Vec<Self>> {
        Ok(match subject {
            Subject::Matrix => vec![Self::Matrix],
            Subject::Inside => vec![Self::Inside],
            Subject::Ports => vec![Self::PortPaths, Self::PortAddresses],
            Subject::Names => vec![Self::Names],
            Subject::Servers => {
                vec![Self::Servers(Catalogue::load(reference == Reference::Stored)?)]
            }
            Subject::Sockets | Subject::Changes => Vec::new(),
        })
    }

    /// Returns true if the quick run needs some of Docker's answers from the virtual machine.
    pub(crate) fn has_stored_answers(&self) -> bool {
        matches!(self, Self::Matrix | Self::Inside | Self::Servers(_))
    }

    fn is_matrix(&self) -> bool {
        matches!(self, Self::Matrix | Self::PortPaths)
    }

    pub(crate) fn subject(&self) -> Subject {
        match self {
            Self::Matrix => Subject::Matrix,
            Self::Inside => Subject::Inside,
            Self::PortPaths | Self::PortAddresses => Subject::Ports,
            Self::Names => Subject::Names,
            Self::Servers(_) => Subject::Servers,
        }
    }

    pub(crate) fn workloads(&self) -> Vec<Workload> {
        match self {
            Self::Matrix => matrix::workloads(),
            Self::Inside => inside::workloads(),
            Self::PortPaths => ports::workloads(),
            // It observes the containers of `PortPaths`.
            Self::PortAddresses => Vec::new(),
            Self::Names => names::workloads(),
            Self::Servers(catalogue) => catalogue.workloads(),
        }
    }

    fn observe(&self, world: &World, is_selected: Selection) -> Result<Answers> {
        match self {
            Self::Matrix | Self::PortPaths => {
                matrix::observe(world, &self.workloads(), is_selected)
            }
            Self::Inside => inside::observe(world, is_selected),
            Self::PortAddresses => ports::observe_addresses(world, is_selected),
            Self::Names => names::observe(world, is_selected),
            Self::Servers(catalogue) => catalogue.observe(world, is_selected),
        }
    }

    fn judge(&self, docker: &Answers, portolan: &Answers) -> Result<Vec<Difference>> {
        match self {
            Self::Matrix | Self::PortPaths => matrix::judge(docker, portolan),
            Self::Inside | Self::Names => inside::judge(docker, portolan),
            Self::PortAddresses => ports::judge_addresses(docker, portolan),
            Self::Servers(_) => answers::failures(docker, portolan),
        }
    }

    /// Asks all questions, and then repeats those that `unsettled` returns, until there are none or the time is over.
    fn observe_until_settled(
        &self,
        world: &World,
        mut unsettled: impl FnMut(&Answers) -> Result<BTreeSet<String>>,
    ) -> Result<Answers> {
        let mut answers = self.observe(world, &|_| true)?;
        let deadline = Instant::now() + stretched(RETRY_WINDOW);

        for attempt in 1.. {
            let questions = unsettled(&answers)?;
            if questions.is_empty() || attempt >= ATTEMPTS && Instant::now() > deadline {
                break;
            }
            for (question, later) in
                self.observe(world, &|question| questions.contains(question))?
            {
                let answer = match answers.get(&question) {
                    Some(earlier) if self.is_matrix() => matrix::merge(earlier, later),
                    _ => later,
                };
                answers.insert(question, answer);
            }
        }
        Ok(answers)
    }

    /// Observes Docker alone. `is_premature` selects the answers that may only mean that something is still starting.
    fn observe_docker(
        &self,
        world: &World,
        is_premature: impl Fn(&str, &str) -> bool,
    ) -> Result<Answers> {
        let mut previous = Answers::new();
        let answers = self.observe_until_settled(world, |answers| {
            // Nothing says what the matrix should be, so it is complete once a repetition adds no path.
            let is_growing =
                self.is_matrix() && answers::lines(answers).ne(answers::lines(&previous));
            previous.clone_from(answers);

            let unsettled = answers
                .iter()
                .filter(|(question, answer)| is_growing || is_premature(question, &answer.value));
            Ok(unsettled.map(|(question, _)| question.clone()).collect())
        })?;

        if self.is_matrix() {
            matrix::check_controls(&answers)?;
        }
        Ok(answers)
    }

    /// Returns Docker's own answers. A scenario with stored answers needs IPVS for that.
    pub(crate) fn observed_reference(&self, world: &World) -> Result<Answers> {
        if let Self::Names = self {
            names::wait_resolved(world)?;
            return self.observe_docker(world, |_, value| value == names::NO_RESPONSE);
        }
        if !matches!(self, Self::Servers(_)) {
            return self.observe_docker(world, |_, _| false);
        }
        let docker = self.observe_docker(world, |_, value| value != WORKS)?;
        answers::check_controls(&docker, servers::server_of)?;
        Ok(docker)
    }

    /// Returns Docker's answers for a run without the virtual machine.
    ///
    /// Docker's versions differ in their firewall rules and resolver files. So wherever the matrix and the inside view
    /// need no IPVS, the engine under test gives its own answer.
    pub(crate) fn stored_reference(&self, world: &World) -> Result<Answers> {
        if !self.has_stored_answers() {
            return self.observed_reference(world);
        }

        let mut stored = answers::stored(self.subject())?;
        let stored_value =
            |question: &str| stored.get(question).map(|answer| answer.value.as_str());
        let needs_ipvs = match self {
            Self::Matrix => matrix::needs_ipvs,
            Self::Inside => inside::needs_ipvs,
            _ => {
                // This only waits for the servers, which have to start before the installation.
                self.observe_docker(world, |question, value| {
                    value != WORKS && stored_value(question) == Some(WORKS)
                })?;
                return Ok(stored);
            }
        };

        // The engines need a moment to learn each other's containers.
        let mut observed = self.observe_docker(world, |question, value| {
            matrix::is_on_overlay(question) && stored_value(question) != Some(value)
        })?;
        if world.has_ipvs {
            return Ok(observed);
        }
        observed.retain(|question, _| !needs_ipvs(question));
        stored.retain(|question, _| needs_ipvs(question) && !question.contains(matrix::BALANCER));
        stored.append(&mut observed);
        Ok(stored)
    }

    pub(crate) fn compare(
        &self,
        report: &mut Report,
        title: &str,
        world: &World,
        docker: &Answers,
    ) -> Result<()> {
        let subject = self.subject();
        let portolan = self.observe_until_settled(world, |answers| {
            let mut differences = self.judge(docker, answers)?;
            // Asking again cannot close a path, or change an intended difference.
            differences.retain(|difference| {
                !difference.change.starts_with("opens") && Report::is_worse(subject, difference)
            });
            Ok(differences.into_iter().map(|difference| difference.question).collect())
        })?;

        report.answers(title, subject, &portolan);
        report.differences(title, subject, &self.judge(docker, &portolan)?);
        Ok(())
    }
}
