//! Prints what a run observes, and collects the differences that fail it.

#![expect(clippy::print_stdout, reason = "the report is the test's output")]

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Result, ensure};

use crate::{
    answers::{self, Answers, Difference},
    exceptions::{Exceptions, Verdict},
    settings::Subject,
};

pub(crate) struct Report {
    start: Instant,
    exceptions: Exceptions,
    failures: Vec<String>,
}

impl Report {
    pub(crate) fn new() -> Result<Self> {
        let exceptions = Exceptions::from_environment()?;
        Ok(Self { start: Instant::now(), exceptions, failures: Vec::new() })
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

    /// Prints each answer with its carriers. Of the matrix, it prints only how many answers each carrier has.
    pub(crate) fn answers(&self, title: &str, subject: Subject, answers: &Answers) {
        self.progress(&format!("{title}, {subject}: {} answers", answers.len()));
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (question, answer) in answers {
            let carriers: Vec<String> = answer.carriers.iter().map(ToString::to_string).collect();
            let carriers = carriers.join(" and ");
            if subject == Subject::Matrix {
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

    pub(crate) fn verdict(&self, subject: Subject, difference: &Difference) -> Verdict {
        self.exceptions.verdict(&line(subject, difference))
    }

    /// Prints the differences under their verdicts, and keeps those that fail the run.
    pub(crate) fn differences(
        &mut self,
        title: &str,
        subject: Subject,
        differences: &[Difference],
    ) {
        let mut groups: BTreeMap<Verdict, Vec<String>> = BTreeMap::new();
        for difference in differences {
            let text = format!("{} (Docker: {})", line(subject, difference), difference.docker);
            groups.entry(self.verdict(subject, difference)).or_default().push(text);
        }

        for (verdict, lines) in groups {
            let heading = match verdict {
                Verdict::Intended { difference, reason } => {
                    format!("intended: {difference}. {reason}")
                }
                Verdict::Known(switch) => format!("known: {switch}"),
                Verdict::Worse(Some(switch)) => format!("WORSE: {switch}"),
                Verdict::Worse(None) => "WORSE".to_owned(),
            };
            println!("    {heading}");
            for line in lines {
                println!("        {line}");
                if matches!(verdict, Verdict::Worse(_)) {
                    self.failures.push(format!("{title}, {line}"));
                }
            }
        }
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
