//! The values from one source, before they are parsed.

use std::{collections::BTreeMap, fmt, sync::Arc};

use portolan_model::{Explain, Mistake};

use super::{
    ConfigProblem,
    key::{ConfigKey, Shape},
};

/// The keys that one source sets, as text, and the errors of the source itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layer {
    pub(crate) entries: BTreeMap<ConfigKey, Entry>,
    pub(crate) problems: Vec<ConfigProblem>,
}

impl Layer {
    /// Sets a key to one value, as its flag would.
    pub fn set_flag(&mut self, key: ConfigKey, value: impl Into<String>) {
        let origin = Origin::Flag;
        let values = vec![Value { text: value.into(), origin: origin.clone() }];
        self.entries.insert(key, Entry { values, origin });
    }

    /// Returns true if the source sets no key.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns true if the source itself has no errors. Its values may still be wrong.
    pub fn is_sound(&self) -> bool {
        self.problems.is_empty()
    }
}

/// The values of a key: one, or any number for a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) values: Vec<Value>,
    /// The place of the key itself.
    pub(crate) origin: Origin,
}

/// A value and its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) text: String,
    pub(crate) origin: Origin,
}

/// The place of a key or value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    /// In a file. The first line is 1.
    File { source: Arc<str>, line: usize },
    /// In the environment.
    Environment,
    /// On the command line.
    Flag,
    /// Not set anywhere.
    Default,
}

impl Origin {
    /// Formats the place of a key for the beginning of a message.
    pub(crate) fn place(&self, key: ConfigKey) -> String {
        match self {
            Self::File { source, line } => format!("{source}:{line}: {}", key.name()),
            Self::Environment => key.variable(),
            Self::Flag => key.flag(),
            Self::Default => key.name().to_owned(),
        }
    }
}

/// An error in a value, without its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) message: String,
    pub(crate) remedy: String,
}

impl Fault {
    pub(crate) fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: remedy.into() }
    }

    /// Converts an error of another crate.
    pub(crate) fn of(error: &impl Explain) -> Self {
        let Mistake { message, remedy } = error.explain();
        // The text may quote user input with line breaks, but a problem must fit on one line.
        Self::new(message.replace(char::is_control, " "), remedy)
    }

    pub(crate) fn at(self, place: impl Into<String>) -> ConfigProblem {
        ConfigProblem { place: place.into(), message: self.message, remedy: self.remedy }
    }
}

/// Reads the environment. Ignores empty variables, because service managers and container tools use
/// them for values that are not set. Also ignores other `PORTOLAN_*` variables, which may belong to
/// other software, unless they look like a misspelt key.
pub fn parse_env(variables: impl IntoIterator<Item = (String, String)>) -> Layer {
    let mut layer = Layer::default();
    for (variable, text) in variables {
        let Some(name) = variable.strip_prefix("PORTOLAN_") else {
            continue;
        };
        let name = name.to_ascii_lowercase();
        if text.is_empty() || name == "config" {
            continue;
        }
        let Some(key) = ConfigKey::ALL.into_iter().find(|key| key.name() == name) else {
            if let Some(near) = nearest(&name, ConfigKey::ALL.iter().map(|key| key.name())) {
                layer.problems.push(
                    Fault::new(
                        "no such variable",
                        format!("did you mean PORTOLAN_{}?", near.to_ascii_uppercase()),
                    )
                    .at(variable),
                );
            }
            continue;
        };
        let origin = Origin::Environment;
        let values = split(key, &text).map(|text| Value { text, origin: origin.clone() }).collect();
        layer.entries.insert(key, Entry { values, origin });
    }
    layer
}

/// Splits the text of a variable or flag into the values of a key.
pub(crate) fn split(key: ConfigKey, text: &str) -> impl Iterator<Item = String> {
    let list = key.spec().shape == Shape::List;
    let parts: Vec<&str> = if list {
        text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect()
    } else {
        vec![text.trim()]
    };
    parts.into_iter().map(str::to_owned).collect::<Vec<_>>().into_iter()
}

/// Returns the most similar name, if any is similar enough to be the intended one.
pub(crate) fn nearest<'a>(
    wrong: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    /// Allows two wrong letters in a short name, and one in four in a long one.
    const NEAR: f64 = 0.6;
    names
        .into_iter()
        .map(|name| (strsim::normalized_damerau_levenshtein(wrong, name), name))
        .filter(|&(similarity, _)| similarity >= NEAR)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, name)| name)
}

/// Quotes user input for a message. Escapes control characters and shortens long text.
pub(crate) fn quoted(text: &str) -> impl fmt::Display {
    const LONGEST: usize = 80;
    let mut shown: String = text
        .chars()
        .take(LONGEST)
        .flat_map(|c| {
            let escaped: String =
                if c.is_control() { c.escape_default().collect() } else { c.into() };
            escaped.chars().collect::<Vec<_>>()
        })
        .collect();
    if text.chars().nth(LONGEST).is_some() {
        shown.push_str("...");
    }
    format!("'{shown}'")
}
