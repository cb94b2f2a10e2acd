//! The lines that the commands print. Nodes and registries write parts of them.

use portolan_command::output::print;

/// The most characters of a line.
const LONGEST: usize = 1000;

/// Prints a line. Goes on if nobody reads it, because the Swarm must not stay half changed.
pub(super) fn say(line: &str) {
    drop(print(&format!("{}\n", printable(line))));
}

/// Replaces control characters, and shortens a long text.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(LONGEST).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Returns the last line of a program's output that says something.
pub(super) fn last_line(output: &str) -> Option<&str> {
    let line = output.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.strip_prefix("portolan: ").unwrap_or(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_nodes_cannot_control_the_terminal() {
        assert_eq!(printable("a\x1b[2J\r\n\u{9b}b"), "a [2J   b");
        assert_eq!(printable(&"ü".repeat(5000)).chars().count(), LONGEST);
        assert_eq!(last_line("first\nportolan: last\n \n"), Some("last"));
    }
}
