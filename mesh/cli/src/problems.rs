//! Formats the problems of a whole cluster.

use std::fmt::Write as _;

use portolan_api::ClusterProblems;
use portolan_command::{
    failure::Failure,
    table::{Paint, count, shorten},
};

/// The highest number of nodes to name for one problem.
const NAMED: usize = 8;

pub(super) fn screen(all: &ClusterProblems, paint: Paint) -> String {
    let mut text = String::new();
    for reported in &all.problems {
        let problem = &reported.problem;
        let title = format!("{} {}", problem.severity.word(), problem.code);
        let title = if problem.is_error() { paint.bad(&title) } else { paint.title(&title) };
        let _ = writeln!(text, "{title}, reported by {}", shorten(&reported.nodes, NAMED));
        let _ = writeln!(text, "  {}: {}", problem.subject, problem.observed);
        let _ = writeln!(text, "  Remedy: {}\n", problem.remedy);
    }
    if !all.unanswered.is_empty() {
        let title = format!("No answer from {}", count(all.unanswered.len(), "member"));
        let _ = writeln!(text, "{}", paint.bad(&title));
        for member in &all.unanswered {
            let _ = writeln!(text, "  {}", member.reason);
        }
        text.push('\n');
    }
    let (errors, nodes) = (errors(all), count(all.answered.len(), "node"));
    let _ = match all.problems.len() {
        0 => writeln!(text, "{} on {nodes}", paint.good("No problems")),
        problems => {
            let warnings = count(problems - errors, "warning");
            writeln!(text, "{} and {warnings} on {nodes}", count(errors, "error"))
        }
    };
    text
}

/// Fails if a node reports an error.
pub(super) fn without_errors(all: &ClusterProblems) -> Result<(), Failure> {
    // The screen has said all.
    if errors(all) == 0 { Ok(()) } else { Err(Failure::Failed(Vec::new())) }
}

fn errors(all: &ClusterProblems) -> usize {
    all.problems.iter().filter(|reported| reported.problem.is_error()).count()
}
