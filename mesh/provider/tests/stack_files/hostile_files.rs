//! Tests that no text makes the parser panic, overflow its stack or take long.
#![expect(
    clippy::unwrap_used,
    reason = "what a test calls fails the test, as the test itself would"
)]

use portolan_provider::{Diagnostic, Stack, parse};
use proptest::prelude::*;

/// Returns valid files. The last one uses every key.
fn files() -> Vec<&'static str> {
    let page = include_str!("../../../../docs/stack-file.md");
    let (_, example) = page.split_once("```yaml\n").unwrap();
    vec![
        include_str!("../stacks/voting-app.yml"),
        include_str!("../stacks/traefik.yml"),
        example.split_once("```").unwrap().0,
    ]
}

/// Parses on a small stack. Agents parse on threads of 2 MiB, of which a part is already in use.
fn on_a_small_stack(text: String) -> Result<Stack, Vec<Diagnostic>> {
    std::thread::Builder::new()
        .stack_size(1 << 20)
        .spawn(move || parse(&text, "stack.yml", None))
        .unwrap()
        .join()
        .unwrap()
}

fn text(lines: impl Iterator<Item = String>) -> String {
    lines.collect::<Vec<_>>().concat()
}

#[test]
fn deep_files_are_refused() {
    let maps = text((0..1000).map(|i| format!("{}a:\n", " ".repeat(i))));
    for deep in
        [maps, "- ".repeat(5000), "[".repeat(100_000), "{a: ".repeat(5000), "? ".repeat(5000)]
    {
        assert_eq!(on_a_small_stack(deep).unwrap_err().len(), 1);
    }
    let deep = format!("services: {}{}", "{a: ".repeat(25), "}".repeat(25));
    assert_eq!(
        on_a_small_stack(deep).unwrap_err()[0].message,
        "the file is nested more than 20 levels deep"
    );
}

#[test]
fn aliases_of_aliases_do_not_fill_the_memory() {
    let bomb = text(('b'..='j').zip('a'..).map(|(name, before)| {
        format!("{name}: &{name} [{}]\n", vec![format!("*{before}"); 10].join(", "))
    }));
    let wrong = on_a_small_stack(format!("a: &a [x, x]\n{bomb}")).unwrap_err();
    assert_eq!(
        wrong[0].message,
        "the file has more than 500000 values after its aliases are expanded"
    );
}

#[test]
fn files_with_too_much_are_refused_before_all_is_compared() {
    let services = text((0..33_000).map(|i| format!("  s{i}:\n")));
    let ports = text((1..6).map(|i| format!("      - 10.0.0.{i}:1-60000:1-60000\n")));
    for (file, message) in [
        (
            format!("services:\n{services}"),
            "the file declares 33000 services, networks and tasks, more than the maximum of 32768",
        ),
        (
            format!("services: {{}}\nnetworks:\n{}", text((0..3000).map(|i| format!("  n{i}:\n")))),
            "the file declares 3000 networks, more than the maximum of 2048",
        ),
        (
            format!("services:\n  web:\n    ports:\n{ports}"),
            "the file publishes more than 262144 ports",
        ),
        (
            format!("services: {{}}\n# {}", "x".repeat(5 << 20)),
            "the file is 5242895 bytes, more than the maximum of 4194304",
        ),
    ] {
        let wrong = parse(&file, "stack.yml", None).unwrap_err();
        assert!(wrong.iter().any(|d| d.message == message), "{}", wrong[0]);
    }
}

#[test]
fn a_long_text_behind_many_aliases_does_not_fill_the_memory() {
    let bomb = format!("x-a: &a {}\nx-b: [{}]", "x".repeat(100_000), "*a, ".repeat(10_000));
    let wrong = parse(&bomb, "stack.yml", None).unwrap_err();
    assert_eq!(wrong[0].message, "the file is too large after its aliases are expanded");
}

#[test]
fn only_the_first_undeclared_names_are_compared_and_shown() {
    let declared = text((0..256).map(|i| format!("  network-a{i}:\n")));
    let used = text((0..40_000).map(|i| format!("network-b{}, ", i % 256)));
    let file = format!("networks:\n{declared}services: {{web: {{networks: [{used}]}}}}");
    let wrong = parse(&file, "stack.yml", None).unwrap_err();
    let suggestions = wrong.iter().filter(|it| it.to_string().contains("did you mean"));
    assert_eq!((suggestions.count(), wrong.len()), (32, 201));
    assert_eq!(
        wrong[200].to_string(),
        "stack.yml: 200 of 40000 problems are shown; fix these, then check the file again"
    );
}

#[test]
fn a_port_is_not_compared_with_thousands_of_its_own_number() {
    let ports = text((0..2000).map(|i| format!("'10.0.{}.{}:80:80', ", i / 250, i % 250 + 1)));
    let wrong = parse(&format!("services: {{web: {{ports: [{ports}]}}}}"), "stack.yml", None);
    let expected = "the file publishes port 80/tcp more than 1024 times";
    assert!(wrong.unwrap_err().iter().any(|it| it.message == expected));
}

#[test]
fn no_value_or_key_brings_a_control_character_into_a_stack_or_a_message() {
    let netns = r#"services: {web: {x-portolan: {tasks: [{node: a, netns: "/run/\e[2J"}]}}}"#;
    assert_eq!(
        parse(netns, "stack.yml", None).unwrap_err()[0].message,
        r"the path '/run/\u{1b}[2J' contains a control character"
    );
    let file = r#"{name: "s", services: {"web": {"image": "a", "ports": ["80:80"],
        "networks": {"app": {"aliases": ["www"]}}, "x-portolan": {"health": {"http": "/a"},
        "allow": ["10.0.0.0/8"], "tasks": [{"node": "n1", "netns": "/run/netns/a"}]}}},
        "networks": {"app": {"name": "app", "driver": "portolan:latest", "driver_opts": {"a": "b"}}}}"#;
    assert!(parse(file, "stack.yml", None).is_ok());
    for (end, _) in file.match_indices('"').skip(1).step_by(2) {
        let changed = format!("{}\\e{}", &file[..end], &file[end..]);
        match parse(&changed, "stack.yml", None) {
            // `Debug` escapes the character. In `ignored` it is already escaped, with a backslash.
            Ok(stack) => {
                assert!(!format!("{stack:?}").replace(r"\\", "").contains(r"\u{1b}"), "{changed}");
            }
            Err(wrong) => assert!(wrong.iter().all(|it| !it.to_string().contains('\x1b'))),
        }
    }
}

/// Changes a text at character boundaries: it removes or doubles a part, and inserts `insert`.
fn mutate(
    text: &str,
    at: prop::sample::Index,
    length: usize,
    insert: &str,
    double: bool,
) -> String {
    let characters: Vec<char> = text.chars().collect();
    let start = at.index(characters.len());
    let end = (start + length).min(characters.len());
    let (before, rest) = characters.split_at(start);
    let (cut, after) = rest.split_at(end - start);
    let twice = if double { [cut, cut].concat() } else { Vec::new() };
    before.iter().copied().chain(insert.chars()).chain(twice).chain(after.iter().copied()).collect()
}

/// Typical parts of stack files. With them, a changed file often still parses.
const WORDS: [&str; 24] = [
    ": ",
    "- ",
    "\n",
    "  ",
    "{",
    "}",
    "[",
    "]",
    "*app",
    "&app ",
    "<<: ",
    "null",
    "~",
    "true",
    "-1",
    "0",
    "65536",
    "'",
    "\"",
    "10.0.0.0/8",
    "::",
    "1e400",
    "!!int ",
    "#",
];

proptest! {
    #[test]
    fn any_text(text: String) {
        if let Err(wrong) = parse(&text, "stack.yml", Some("shop")) {
            prop_assert!(!wrong.is_empty());
        }
    }

    #[test]
    fn files_that_were_changed(
        file in prop::sample::select(files()),
        changes in prop::collection::vec(
            (any::<prop::sample::Index>(), 0..40_usize, prop::sample::select(&WORDS[..]), any::<bool>()),
            1..5,
        ),
    ) {
        let text = changes.into_iter().fold(file.to_owned(), |text, (at, length, word, double)| {
            mutate(&text, at, length, word, double)
        });
        match parse(&text, "stack.yml", Some("shop")) {
            Ok(stack) => for service in stack.services {
                prop_assert!(portolan_model::Record::Service(service).encode().is_ok());
            },
            Err(wrong) => prop_assert!(!wrong.is_empty()),
        }
    }
}
