//! Formats the problems of a whole cluster.

use std::{collections::BTreeSet, fmt::Write as _};

use portolan_api::{ClusterProblems, Code, Problem, ReportedProblem, Unanswered};
use portolan_command::{
    failure::Failure,
    table::{Paint, count, shorten},
};

/// The highest number of nodes to name for one problem.
const NAMED: usize = 8;
/// The consequences that may have a second cause of their own, and so keep their remedy.
const MAY_OUTLAST_CAUSE: [Code; 3] =
    [Code::ServiceTasksFail, Code::DockerTroubled, Code::MemberDown];

pub(super) fn screen(all: &ClusterProblems, paint: Paint) -> String {
    let mut text = String::new();
    for (index, reported) in all.problems.iter().enumerate() {
        if reported.caused_by.is_none() {
            let effects = all.problems.iter().filter(|other| other.caused_by == Some(index));
            entry(&mut text, reported, &effects.collect::<Vec<_>>(), paint);
            for member in all.unanswered.iter().filter(|member| is_cause(reported, member)) {
                let _ = writeln!(text, "  Latest attempt to reach it: {}", member.reason);
            }
            text.push('\n');
        }
    }

    let is_down = |member: &&Unanswered| all.problems.iter().any(|it| is_cause(it, member));
    let (down, unexplained): (Vec<_>, Vec<_>) = all.unanswered.iter().partition(is_down);
    if !unexplained.is_empty() {
        let title = format!("No answer from {}", count(unexplained.len(), "member"));
        let _ = writeln!(text, "{}", paint.bad(&title));
        for member in unexplained {
            let _ = writeln!(text, "  {}", member.reason);
        }
        text.push('\n');
    }

    let (errors, nodes) = (errors(all), count(all.answered.len(), "node"));
    let _ = match all.problems.len() {
        0 => write!(text, "{} on {nodes}", paint.good("No problems")),
        problems => {
            let warnings = count(problems - errors, "warning");
            write!(text, "{} and {warnings} on {nodes}", count(errors, "error"))
        }
    };
    let effects = all.problems.iter().filter(|reported| reported.caused_by.is_some()).count();
    if effects > 0 {
        let _ = write!(text, ", including {}", count(effects, "consequence"));
    }
    if !down.is_empty() {
        let names: Vec<&String> = down.iter().map(|member| &member.node).collect();
        let _ = write!(text, "; no answer from {}", shorten(&names, NAMED));
    }
    text + "\n"
}

/// Adds a problem with its consequences. Each affected object gets one line.
fn entry(text: &mut String, cause: &ReportedProblem, effects: &[&ReportedProblem], paint: Paint) {
    let problem = &cause.problem;
    let title = format!("{} {}", problem.severity.word(), problem.code);
    let title = if problem.is_error() { paint.bad(&title) } else { paint.title(&title) };
    let _ = writeln!(text, "{title}, reported by {}", shorten(&cause.nodes, NAMED));
    let _ = writeln!(text, "  {}: {}", problem.subject, problem.observed);
    let _ = writeln!(text, "  Remedy: {}", problem.remedy);

    let mut described = BTreeSet::from([problem.about()].map(|it| (it.node, it.service)));
    let mut codes = BTreeSet::new();
    for ReportedProblem { problem: effect, nodes, .. } in effects {
        let about = effect.about();
        let place = if about.node.is_none() && about.service.is_none() {
            format!(" on {}", shorten(nodes, NAMED))
        } else if described.insert((about.node, about.service)) {
            String::new()
        } else {
            codes.insert(effect.code.as_str());
            continue;
        };
        let remedy = if MAY_OUTLAST_CAUSE.iter().any(|code| effect.is(*code)) {
            format!("; {}", effect.remedy)
        } else {
            String::new()
        };
        let Problem { code, subject, observed, .. } = effect;
        let _ = writeln!(text, "  Consequence ({code}): {subject}{place}: {observed}{remedy}");
    }
    if !codes.is_empty() {
        let _ = writeln!(text, "  Related problems: {}", Vec::from_iter(codes).join(", "));
    }
}

/// Returns true if a problem has an entry of its own that says why a member has not answered.
fn is_cause(reported: &ReportedProblem, member: &Unanswered) -> bool {
    let problem = &reported.problem;
    reported.caused_by.is_none()
        && problem.is(Code::MemberDown)
        && problem.about().node.as_ref() == Some(&member.node)
}

/// Fails if a node reports an error.
pub(super) fn without_errors(all: &ClusterProblems) -> Result<(), Failure> {
    // The screen has said all.
    if errors(all) == 0 { Ok(()) } else { Err(Failure::Failed(Vec::new())) }
}

fn errors(all: &ClusterProblems) -> usize {
    all.problems.iter().filter(|reported| reported.problem.is_error()).count()
}

#[cfg(test)]
mod tests {
    use portolan_api::Subject;

    use super::*;

    #[test]
    fn a_dead_node_is_one_entry() {
        let on_n3 = |problem: Problem| problem.depending_on(["n3".to_owned()]);
        let port = Subject::local("port 80/tcp").of_service(Some("db"));
        let problems = vec![
            on_n3(Problem::new(
                Code::ServiceOnLastResort,
                Subject::service("db"),
                "it has no task",
            )),
            Problem::new(Code::ClientsFail, port, "all fail"),
            Problem::new(Code::NodeSilent, Subject::node("n3"), "it does not answer"),
            Problem::new(Code::MemberDown, Subject::member("n3", None), "it is down")
                .remedy("start it"),
        ];
        let answers = [("n1".into(), Ok(problems)), ("n3".into(), Err("timeout".into()))];
        assert_eq!(
            screen(&ClusterProblems::merge(answers), Paint::never()).lines().collect::<Vec<_>>(),
            [
                "error member_down, reported by n1",
                "  member n3: it is down",
                "  Remedy: start it",
                "  Consequence (service_on_last_resort): service db: it has no task",
                "  Related problems: clients_fail, node_silent",
                "  Latest attempt to reach it: timeout",
                "",
                "4 errors and 0 warnings on 1 node, including 3 consequences; no answer from n3",
            ]
        );
    }
}
