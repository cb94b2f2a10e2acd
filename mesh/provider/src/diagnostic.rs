//! The problems found in a file.

use std::{cell::RefCell, collections::BTreeSet, fmt};

use portolan_model::{Explain, Mistake};
use serde::Serialize;

/// The maximum number of problems that are listed for one file.
pub(crate) const MAX_LISTED: usize = 200;

/// A line and a column of a file, both from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Position {
    pub(crate) line: usize,
    pub(crate) column: usize,
}

/// A problem in a file.
///
/// Displayed as `stack.yml:12:9: services.web.ports[1]: what is wrong; what to do about it`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// The name of the file.
    pub source: String,
    /// The line, from 1, if known.
    pub line: Option<usize>,
    /// The column, from 1, in characters, if known.
    pub column: Option<usize>,
    /// The path of the value: `services.web.ports[1]`. An empty path means the whole file.
    pub path: String,
    /// The problem.
    pub message: String,
    /// The remedy, unless the message makes it obvious.
    pub remedy: Option<String>,
    /// True if the problem is in a restriction, which therefore shuts clients out.
    #[serde(skip)]
    pub shuts_out: bool,
}

impl Diagnostic {
    /// Creates a diagnostic for an object that is not in a file. `source` names the object, and
    /// `path` the part of it.
    pub fn of_object(source: &str, path: &str, message: &str, remedy: Option<&str>) -> Self {
        let text = |text: &str| printable(text.to_owned());
        Self {
            source: text(source),
            line: None,
            column: None,
            path: text(path),
            message: text(message),
            remedy: remedy.map(text),
            shuts_out: false,
        }
    }

    /// Returns the path, the message and the remedy as one line.
    pub fn without_source(&self) -> String {
        let separator = if self.path.is_empty() { "" } else { ": " };
        let remedy = self.remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
        format!("{}{separator}{}{remedy}", self.path, self.message)
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)?;
        for number in [self.line, self.column].into_iter().flatten() {
            write!(f, ":{number}")?;
        }
        write!(f, ": {}", self.without_source())
    }
}

impl std::error::Error for Diagnostic {}

/// A problem with a value, without the position of the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

impl Fault {
    pub(crate) fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: Some(remedy.into()) }
    }

    pub(crate) fn of<E: Explain>(error: &E) -> Self {
        let Mistake { message, remedy } = error.explain();
        Self::new(message, remedy)
    }
}

/// The problems and ignored keys found while reading a file.
pub(crate) struct Report {
    source: String,
    /// True for labels, which apply in spite of their problems. A file with a problem is refused.
    is_applied: bool,
    wrong: RefCell<Vec<Diagnostic>>,
    ignored: RefCell<BTreeSet<String>>,
    warnings: RefCell<BTreeSet<String>>,
}

impl Report {
    pub(crate) fn of_labels(source: &str) -> Self {
        Self { is_applied: true, ..Self::new(source) }
    }

    pub(crate) fn new(source: &str) -> Self {
        Self {
            source: printable(source.to_owned()),
            is_applied: false,
            wrong: RefCell::default(),
            ignored: RefCell::default(),
            warnings: RefCell::default(),
        }
    }

    pub(crate) fn add(&self, place: Option<Position>, path: &str, fault: Fault) {
        self.wrong.borrow_mut().push(Diagnostic {
            source: self.source.clone(),
            line: place.map(|p| p.line),
            column: place.map(|p| p.column),
            path: printable(path.to_owned()),
            message: printable(fault.message),
            remedy: fault.remedy.map(printable),
            shuts_out: false,
        });
    }

    /// Adds a clause about the clients that are shut out to the last problem.
    pub(crate) fn add_effect(&self, effect: &str) {
        if let Some(last) = self.wrong.borrow_mut().last_mut().filter(|_| self.is_applied) {
            last.message = format!("{}, {effect}", last.message);
            last.shuts_out = true;
        }
    }

    /// Notes a key that does not concern the network.
    pub(crate) fn ignore(&self, key: &str) {
        self.ignored.borrow_mut().insert(printable(key.to_owned()));
    }

    /// Notes something that may be wrong, but does not keep the file from being applied.
    pub(crate) fn warn(&self, text: &str) {
        self.warnings.borrow_mut().insert(text.to_owned());
    }

    /// Returns the warnings, each once.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.borrow().iter().cloned().collect()
    }

    /// Returns the ignored keys, each once, in alphabetical order.
    pub(crate) fn ignored(&self) -> Vec<String> {
        self.ignored.borrow().iter().cloned().collect()
    }

    /// Returns the problems in the order in which they were found.
    pub(crate) fn into_wrong(self) -> Vec<Diagnostic> {
        self.wrong.into_inner()
    }

    /// Returns the value that was read if there are no problems. Otherwise, returns the first
    /// [`MAX_LISTED`] problems in the order of the file, and the number of the others.
    pub(crate) fn finish<T>(self, read: Option<T>) -> Result<T, Vec<Diagnostic>> {
        let mut wrong = self.wrong.into_inner();
        match read {
            Some(read) if wrong.is_empty() => Ok(read),
            _ => {
                wrong.sort_by_key(|d| (d.line, d.column));
                if wrong.len() > MAX_LISTED {
                    let message = format!("{MAX_LISTED} of {} problems are shown", wrong.len());
                    let remedy = Some("fix these, then check the file again");
                    wrong.truncate(MAX_LISTED);
                    wrong.push(Diagnostic::of_object(&self.source, "", &message, remedy));
                }
                Err(wrong)
            }
        }
    }
}

/// Quotes text of a user for a message, and shortens it.
pub(crate) fn quoted(text: &str) -> String {
    const LONGEST: usize = 80;
    if text.chars().count() <= LONGEST {
        return format!("'{text}'");
    }
    let start: String = text.chars().take(LONGEST).collect();
    format!("'{start}...'")
}

/// Makes text of a file safe to print. It limits the length and escapes control characters, which
/// could affect a terminal or break a line of a log.
fn printable(text: String) -> String {
    const LONGEST: usize = 1000;
    if text.len() <= LONGEST && !text.contains(char::is_control) {
        return text;
    }
    text.chars()
        .take(LONGEST)
        .flat_map(|c| {
            let escaped = c.is_control().then(|| c.escape_default());
            let plain = escaped.is_none().then_some(c);
            escaped.into_iter().flatten().chain(plain)
        })
        .collect()
}
