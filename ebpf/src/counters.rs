//! The counters of the programs.

/// A counter. Its index in [`COUNTERS`] is its index in the kernel's array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counter {
    /// The name in metrics, such as `drop_no_back`.
    pub name: &'static str,
    /// A description of the counted event.
    pub meaning: &'static str,
}

/// All counters, in the order of `bpf/counters.h`.
pub const COUNTERS: &[Counter] = include!(concat!(env!("OUT_DIR"), "/counters.rs"));

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// Adds the text of all tests below a directory.
    fn tests(of: &Path, text: &mut String) {
        if of.is_dir() {
            for entry in fs::read_dir(of).unwrap() {
                tests(&entry.unwrap().path(), text);
            }
        } else {
            text.push_str(&fs::read_to_string(of).unwrap());
        }
    }

    #[test]
    fn every_reason_is_in_a_test() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut text = String::new();
        for place in ["src/plane/tests", "src/sockets/tests", "tests", "../tests/e2e/tests"] {
            tests(&root.join(place), &mut text);
        }
        let untested = COUNTERS
            .iter()
            .map(|counter| counter.name)
            .filter(|name| !text.contains(&format!("\"{name}\"")));
        assert_eq!(untested.collect::<Vec<_>>(), Vec::<&str>::new());
    }
}
