//! Prints what a run observes, and collects the differences that fail it.

#![expect(clippy::print_stdout, reason = "the report is the test's output")]

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Result, ensure};

use crate::{
    answers::{self, Answers, Difference},
    exceptions,
    settings::Subject,
};

pub(crate) struct Report {
    start: Instant,
    failures: Vec<String>,
}

impl Report {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), failures: Vec::new() }
    }

    pub(crate) fn progress(&self, text: &str) {
        println!("{:4} s  {text}", self.start.elapsed().as_secs());
    }

    /// Prints Docker's answers for `tests/parity/run`, which stores them. A virtual machine cannot write files.
    pub(crate) fn export(subject: Subject, answers: &Answers) {
        for line in answers::lines(answers) {
            println!("answer {subject}: {line}");
        }
        println!("answers of {subject}: {}", answers.len());
    }

    /// Prints each answer with its carriers. Of the large subjects, it prints only how many answers each carrier has.
    pub(crate) fn answers(&self, title: &str, subject: Subject, answers: &Answers) {
        self.progress(&format!("{title}, {subject}: {} answers", answers.len()));
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (question, answer) in answers {
            let carriers: Vec<String> = answer.carriers.iter().map(ToString::to_string).collect();
            let carriers = carriers.join(" and ");
            if matches!(subject, Subject::Matrix | Subject::Ports | Subject::Names) {
                *counts.entry(carriers).or_default() += 1;
            } else if carriers.is_empty() {
                println!("        {question}: {}", answer.value);
            } else {
                println!("        {question}: {}, by {carriers}", answer.value);
            }
        }

        for (carriers, count) in counts.iter().filter(|(carriers, _)| !carriers.is_empty()) {
            println!("        {count} at published ports by {carriers}");
        }
    }

    pub(crate) fn is_worse(subject: Subject, difference: &Difference) -> bool {
        exceptions::intended(&line(subject, difference)).is_none()
    }

    /// Prints the differences with their reasons, and keeps those that fail the run.
    pub(crate) fn differences(
        &mut self,
        title: &str,
        subject: Subject,
        differences: &[Difference],
    ) {
        let mut groups: BTreeMap<Option<(&str, &str)>, Vec<String>> = BTreeMap::new();
        for difference in differences {
            let text = format!("{} (Docker: {})", line(subject, difference), difference.docker);
            groups.entry(exceptions::intended(&line(subject, difference))).or_default().push(text);
        }

        for (intended, lines) in groups {
            match intended {
                Some((difference, reason)) => println!("    intended: {difference}. {reason}"),
                None => println!("    WORSE"),
            }
            for line in lines {
                println!("        {line}");
                if intended.is_none() {
                    self.failures.push(format!("{title}, {line}"));
                }
            }
        }
    }

    /// Prints a finding that fails the run.
    pub(crate) fn fail(&mut self, finding: String) {
        println!("    WORSE: {finding}");
        self.failures.push(finding);
    }

    pub(crate) fn finish(self) -> Result<()> {
        let count = self.failures.len();
        self.progress(&format!("{count} answers are worse than Docker's"));
        ensure!(count == 0, "Portolan is worse than Docker:\n{}", self.failures.join("\n"));
        Ok(())
    }
}

fn line(subject: Subject, difference: &Difference) -> String {
    format!("{subject}: {}: {}", difference.question, difference.change)
}
