//! The terminal sessions in the manual, and the comparison of their output with what a command really prints.

use anyhow::{Result, ensure};

use crate::manual::page;

/// The ranges for documentation (RFC 5737). An address in them must be printed exactly as the manual shows it.
const EXACT_PREFIXES: [&str; 2] = ["192.0.2.", "198.51.100."];
/// The length of a Swarm's IDs.
const ID_LENGTH: usize = 25;

/// A command in a `console` block.
#[derive(Debug)]
pub struct Typed {
    /// The word before the prompt's `$` or `#`, which may be empty.
    pub machine: String,
    /// The command line.
    pub line: String,
    /// The output that the page shows.
    pub shown: String,
}

/// Returns the commands in the `console` blocks of a page in `docs`.
pub fn commands(name: &str) -> Result<Vec<Typed>> {
    let text = page(name)?;
    let blocks = text.split("```").filter_map(|block| block.strip_prefix("console\n"));

    let mut commands: Vec<Typed> = Vec::new();
    for row in blocks.flat_map(str::lines) {
        let prompt = row.split_once(' ');
        match prompt.and_then(|(word, line)| Some((word.strip_suffix(['$', '#'])?, line))) {
            Some((machine, line)) => commands.push(Typed {
                machine: machine.to_owned(),
                line: line.to_owned(),
                shown: String::new(),
            }),
            None => {
                if let Some(command) = commands.last_mut() {
                    command.shown.extend([row, "\n"]);
                }
            }
        }
    }
    Ok(commands)
}

/// Checks the output that a page shows for the first command that begins with some words.
pub fn check_sample(name: &str, words: &str, printed: &str) -> Result<()> {
    let commands = commands(name)?;
    let command = commands.iter().find(|command| command.line.starts_with(words));
    ensure!(command.is_some_and(|command| !command.shown.is_empty()), "{name} lacks {words}");
    command.map_or(Ok(()), |command| command.check(printed))
}

impl Typed {
    /// Checks that the page shows what was printed. Counts other than zero, IDs and spacing may differ, and `...` stands for any lines.
    pub fn check(&self, printed: &str) -> Result<()> {
        ensure!(
            matches(&shapes(&self.shown), &shapes(printed)),
            "for `{}`, the manual shows:\n{}but it printed:\n{printed}",
            self.line,
            self.shown
        );
        Ok(())
    }
}

fn matches(shown: &[String], printed: &[String]) -> bool {
    match shown.split_first() {
        None => printed.is_empty(),
        Some((line, rest)) if line == "..." => {
            (0..=printed.len()).any(|skipped| matches(rest, &printed[skipped..]))
        }
        Some((line, rest)) => printed.first() == Some(line) && matches(rest, &printed[1..]),
    }
}

/// Returns the lines that are not empty, without what differs between two runs.
fn shapes(text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let shaped = lines.map(|line| line.split_whitespace().map(shape).collect::<Vec<_>>().join(" "));
    // A duration may be zero in one run and not in the next.
    shaped.map(|line| line.replace(" 0 s", " N s")).collect()
}

/// Replaces the numbers and IDs in a word by `N`. Zero, a port with its protocol and a version stay as they are.
fn shape(word: &str) -> String {
    if EXACT_PREFIXES.iter().any(|prefix| word.starts_with(prefix)) {
        return word.split(':').next().unwrap_or(word).to_owned();
    }
    let is_version = word.split(':').any(|part| part.starts_with("0."));
    if word == "0" || is_version || word.ends_with("/tcp") || word.ends_with("/udp") {
        return word.to_owned();
    }

    let parts = word.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let masked = parts.map(|part| {
        let name = part.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let varies = name.len() >= ID_LENGTH || name.starts_with(|c: char| c.is_ascii_digit());
        if varies { part.replacen(name, "N", 1) } else { part.to_owned() }
    });
    masked.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_ids_and_omitted_lines_may_differ() {
        for (shown, printed, is_same) in [
            ("client: 10.0.0.3:51034", "client:  10.0.0.12:4", true),
            ("client: 198.51.100.7:51034", "client: 198.51.100.7:4", true),
            ("client: 198.51.100.7:51034", "client: 10.0.0.3:51034", false),
            ("client: 10.0.0.3:51034", "client: 198.51.100.7:51034", false),
            ("r5xk0d3m1v7q8w2n4b6z9c1ty", "0bcdefghijklmnopqrstuvwxy", true),
            ("up for 0 s, version 0.8.0", "up for 3 s, version 0.8.0", true),
            ("portolan:0.7.0", "portolan:0.8.0", false),
            ("3 of 3 nodes", "0 of 3 nodes", false),
            ("(held) 9 0", "(held) 12 5", false),
            ("8080/tcp", "8081/tcp", false),
            ("on n1", "on n2", false),
            ("150 served", "2 lost\n148 served", false),
            ("...\nb\n...", "a\nb", true),
            ("...\nb\n...", "a\nc", false),
        ] {
            assert_eq!(matches(&shapes(shown), &shapes(printed)), is_same, "{shown}, {printed}");
        }
    }
}
