//! Tables in the style of Docker: upper-case headers, three spaces between columns, no borders.

use std::{fmt::Write as _, io::IsTerminal};

/// A header and rows. Each column is as wide as its widest cell.
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table without rows.
    pub fn new<const N: usize>(headers: [&str; N]) -> Self {
        Self { rows: vec![headers.map(str::to_owned).into()] }
    }

    /// Adds a row with a cell for each header.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.into());
    }

    /// Sorts the rows by the name in their first cell.
    #[must_use]
    pub fn sorted(mut self) -> Self {
        if let Some((_, rows)) = self.rows.split_first_mut() {
            rows.sort_by_cached_key(|row| row.first().map(|name| natural_key(name)));
        }
        self
    }

    /// Leaves out columns, in the order of their headers in `spare`, until no line is wider than `width`.
    #[must_use]
    pub fn fitted(mut self, width: usize, spare: &[&str]) -> Self {
        for header in spare {
            let is_wide = self.render().lines().any(|line| line.chars().count() > width);
            if let Some(at) = self
                .rows
                .first()
                .and_then(|all| all.iter().position(|it| it == header))
                .filter(|_| is_wide)
            {
                self.rows.iter_mut().for_each(|row| drop(row.remove(at)));
            }
        }
        self
    }

    /// Returns the table as aligned lines.
    pub fn render(&self) -> String {
        let mut widths: Vec<usize> = Vec::new();
        for row in &self.rows {
            widths.resize(widths.len().max(row.len()), 0);
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let _ = write!(line, "{cell:width$}   ");
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }
        out
    }
}

/// Returns a key that sorts the numbers in a name by their values: `n2` comes before `n10`.
pub fn natural_key(name: &str) -> Vec<(usize, Vec<u8>)> {
    let runs = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    runs.map(|run| {
        (if run.iter().all(u8::is_ascii_digit) { run.len() } else { usize::MAX }, run.to_vec())
    })
    .collect()
}

/// Joins the first `most` items, and says how many more there are.
pub fn shorten<S: AsRef<str>>(items: &[S], most: usize) -> String {
    // Showing one more item is as short as "+1 more".
    let shown = if items.len() == most + 1 { items.len() } else { most };
    let mut text = items.iter().take(shown).map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    if items.len() > shown {
        let _ = write!(text, ", +{} more", items.len() - shown);
    }
    text
}

/// Formats seconds: `5 s`, `3 min`, `2 h`, `4 d`.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats bytes: `512 B`, `3.4 MB`.
pub fn bytes(count: u64) -> String {
    let mut value = count as f64;
    for unit in ["B", "kB", "MB", "GB"] {
        if value < 1000.0 {
            return if unit == "B" { format!("{count} B") } else { format!("{value:.1} {unit}") };
        }
        value /= 1000.0;
    }
    format!("{value:.1} TB")
}

/// Colours text, if the output is a terminal and colours are wanted.
#[derive(Debug, Clone, Copy)]
pub struct Paint {
    on: bool,
}

impl Paint {
    /// Enables colours if standard output is a terminal and `NO_COLOR` (no-color.org) is not set.
    pub fn for_stdout() -> Self {
        let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Self { on: std::io::stdout().is_terminal() && !refused }
    }

    /// Returns the paint that leaves text as it is.
    pub const fn never() -> Self {
        Self { on: false }
    }

    /// Marks something that works.
    pub fn good(self, text: &str) -> String {
        self.sgr("32", text)
    }

    /// Marks a fault.
    pub fn bad(self, text: &str) -> String {
        self.sgr("31", text)
    }

    /// Marks a heading.
    pub fn title(self, text: &str) -> String {
        self.sgr("1", text)
    }

    fn sgr(self, code: &str, text: &str) -> String {
        if self.on { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Formats a number with its noun, such as `2 nodes`.
pub fn count(number: usize, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_cells() {
        let mut table = Table::new(["NAME", "N"]);
        table.row(["a-long-name".into(), "1".into()]);
        table.row(["ü".into(), String::new()]);
        assert_eq!(table.render(), "NAME          N\na-long-name   1\nü\n");
    }

    #[test]
    fn numbers_in_names_sort_by_value() {
        let mut table = Table::new(["z"]);
        for name in ["n10", "n2b", "web", "n2", "n", "api", "9"] {
            table.row([name.into()]);
        }
        assert_eq!(table.sorted().render(), "z\n9\napi\nn\nn2\nn2b\nn10\nweb\n");
    }

    #[test]
    fn long_lists_are_cut_and_counted() {
        assert_eq!(shorten(&["a", "b", "c"], 2), "a, b, c");
        assert_eq!(shorten(&["a", "b", "c", "d"], 2), "a, b, +2 more");
        assert_eq!(shorten::<&str>(&[], 2), "");
    }

    #[test]
    fn quantities_are_short() {
        assert_eq!([119, 120, 7200, 172_800].map(duration), ["119 s", "2 min", "2 h", "2 d"]);
        assert_eq!([999, 1000, 3_400_000].map(bytes), ["999 B", "1.0 kB", "3.4 MB"]);
    }
}
