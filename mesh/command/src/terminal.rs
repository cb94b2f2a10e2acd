//! Keeps control characters from terminals. The output of commands and the log contain text of
//! others: paths, labels, and the records of other nodes.

use std::fmt::Write as _;

/// The parameters of the styles that the commands and the log use (ECMA-48, section 8.3.117).
const STYLES: &[&str] = &["0", "1", "2", "3", "31", "32", "33", "34", "35"];

/// Escapes all control characters except line feeds, tabs and the program's own styles. It writes
/// them as JSON does (`\u001b`), so that JSON keeps its meaning.
pub fn printable(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let is_allowed = matches!(c, '\n' | '\t') || text.get(at..).is_some_and(starts_with_style);
        if (c.is_control() && !is_allowed) || reorders_text(c) {
            let _ = write!(safe, "\\u{:04x}", u32::from(c));
        } else {
            safe.push(c);
        }
    }
    safe
}

fn starts_with_style(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("\x1b[") else { return false };
    STYLES.iter().any(|style| rest.strip_prefix(style).is_some_and(|end| end.starts_with('m')))
}

/// Returns true for the embeddings, overrides and isolates of Unicode's bidirectional algorithm.
fn reorders_text(c: char) -> bool {
    matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_tabs_and_our_styles_reach_the_terminal() {
        let own = "\x1b[31mü\x1b[0m\t1\n";
        assert_eq!(printable(own), own);
        assert_eq!(
            printable("\x1b[2J\x1b]0;a\x07\r\x1b[8m\u{9b}\u{202e}"),
            r"\u001b[2J\u001b]0;a\u0007\u000d\u001b[8m\u009b\u202e"
        );
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = serde_json::json!({"netns": "\\\x7f\u{9b}\x1b[0m\u{2066}"});
        let shown = printable(&format!("{value:#}"));
        assert!(shown.is_ascii());
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), value);
    }
}
