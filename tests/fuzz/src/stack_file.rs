//! Stack files.

pub(crate) fn run(text: &str) {
    if let Err(problems) = portolan_provider::parse(text, "stack.yml", Some("fuzz")) {
        assert!(problems.iter().all(|p| !p.to_string().is_empty()));
    }
}
