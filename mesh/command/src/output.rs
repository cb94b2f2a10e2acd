//! Writes the answers of commands to standard output, and their complaints to standard error.

use std::io::{self, Write};

use serde::Serialize;

use crate::{failure::Failure, options::Format, terminal::printable};

/// Prints an answer as the agent gave it (JSON), or as a table.
pub fn show<T: Serialize>(
    format: Format,
    answer: &T,
    table: impl Fn(&T) -> String,
) -> Result<(), Failure> {
    match format {
        Format::Table => print(&table(answer)),
        Format::Json => {
            let mut text = serde_json::to_string_pretty(answer).map_err(|error| {
                Failure::failed(format!("cannot write the answer as JSON: {error}"))
            })?;
            text.push('\n');
            print(&text)
        }
    }
}

/// Writes to standard output.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(printable(text).as_bytes()).and_then(|()| out.flush()) {
        // The reader has closed the pipe, as in `portolan tasks | head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        done => done.map_err(|error| Failure::failed(format!("standard output: {error}"))),
    }
}

/// Writes lines to standard error. Ignores errors, because they could be reported nowhere else.
pub fn complain(lines: &[String]) {
    let mut err = io::stderr().lock();
    for line in lines {
        let _ = writeln!(err, "{}", printable(line));
    }
}
