use std::collections::BTreeSet;

use super::*;

const DOCS: &str = include_str!("../../../../docs/problems.md");

#[test]
fn the_docs_list_exactly_the_codes_with_their_severities() {
    let rows = DOCS.lines().filter_map(|line| line.strip_prefix("| `"));
    let listed: BTreeSet<(&str, &str)> = rows
        .map(|row| {
            let (code, rest) = row.split_once("` | ").unwrap();
            (code, rest.split_once(" | ").unwrap().0)
        })
        .collect();
    let defined: BTreeSet<_> =
        Code::ALL.iter().map(|it| (it.name(), it.severity().word())).collect();
    let differing: Vec<_> = listed.symmetric_difference(&defined).collect();
    assert!(differing.is_empty(), "only in docs/problems.md or the code: {differing:?}");
    assert_eq!(defined.len(), Code::ALL.len(), "a name is defined twice");
    assert!(Code::ALL.iter().all(|code| !code.remedy(Deployment::Process).is_empty()));
}

#[test]
fn a_line_shows_only_a_remedy_for_its_own_case() {
    let problem = Problem::new(Code::MemberDown, "member n2", "it is down");
    assert_eq!(problem.to_string(), "member n2: it is down");
    assert_eq!(problem.remedy("start it").to_string(), "member n2: it is down; start it");
}

#[test]
fn each_problem_is_listed_once_with_its_nodes() {
    let down = |observed| Problem::new(Code::MemberDown, "member n9", observed);
    let port = |observed| Problem::new(Code::PortNotServed, "service web", observed);
    let later =
        |observed| Problem { code: "later".into(), severity: Severity::Warning, ..port(observed) };
    let all = ClusterProblems::merge([
        ("n1".into(), Ok(vec![later("for 5 s: x"), down("unheard"), port("80 is held")])),
        ("n2".into(), Ok(vec![down("refuses"), port("81 is held"), later("for 2 min: x")])),
        ("n3".into(), Err("silent".into())),
    ]);
    let rows =
        all.problems.iter().map(|it| format!("{} {}", it.problem.observed, it.nodes.join("+")));
    let expected = ["80 is held n1", "81 is held n2", "unheard n1+n2", "for 5 s: x n1+n2"];
    assert_eq!(rows.collect::<Vec<_>>(), expected);
    assert_eq!((all.answered.len(), all.unanswered[0].node.as_str()), (2, "n3"));
}
