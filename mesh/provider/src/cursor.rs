//! A position in a file that is being read: a value, its path, and the report for errors. If a
//! value does not fit, the reading methods report this and return `None` or an empty list, so that
//! the caller can continue with the next value.

use std::fmt::Display;

use crate::{
    diagnostic::{Fault, Position, Report, quoted},
    yaml::{Node, Value},
};

/// The maximum length of a key in a path.
const LONGEST_KEY: usize = 80;

/// A value and its position.
pub(crate) struct At<'a> {
    node: &'a Node,
    path: String,
    report: &'a Report,
}

/// An entry of a map.
pub(crate) struct Field<'a> {
    /// The key.
    pub(crate) name: &'a str,
    /// The value.
    pub(crate) value: At<'a>,
    key_place: Option<Position>,
}

impl<'a> At<'a> {
    pub(crate) fn root(node: &'a Node, report: &'a Report) -> Self {
        Self { node, path: String::new(), report }
    }

    /// Reports a fault of this value.
    pub(crate) fn fault(&self, fault: Fault) {
        self.report.add(self.node.place, &self.path, fault);
    }

    pub(crate) fn error(&self, message: impl Into<String>, remedy: impl Into<String>) {
        self.fault(Fault::new(message, remedy));
    }

    /// Adds the clients that are shut out to the fault that was reported last.
    pub(crate) fn add_effect(&self, effect: &str) {
        self.report.add_effect(effect);
    }

    fn unfit(&self, expected: &str) {
        if let Value::Text(text) = &self.node.value
            && has_variable(text)
        {
            return self.variable(text);
        }
        self.error(format!("found {}", self.node.value.kind()), format!("write {expected}"));
    }

    fn variable(&self, text: &str) {
        self.error(
            format!("variables are not substituted: {}", quoted(text)),
            "write the value, or use the output of `docker compose config`",
        );
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.node.value, Value::Null)
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self.node.value, Value::List(_))
    }

    pub(crate) fn is_map(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }

    /// Returns the number of entries of a list or map. A null value has none.
    pub(crate) fn len(&self) -> usize {
        match &self.node.value {
            Value::Null => 0,
            Value::List(items) => items.len(),
            Value::Map(entries) => entries.len(),
            _ => 1,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn is_flag(&self) -> bool {
        matches!(self.node.value, Value::Flag(_))
    }

    /// Returns the entries of a map. A null value has none.
    pub(crate) fn fields(&self) -> Vec<Field<'a>> {
        match &self.node.value {
            Value::Null => Vec::new(),
            Value::Map(entries) => entries
                .iter()
                .map(|(key, node)| Field {
                    name: &key.name,
                    value: Self { node, path: self.below(&key.name), report: self.report },
                    key_place: key.place,
                })
                .collect(),
            _ => {
                self.unfit("a map");
                Vec::new()
            }
        }
    }

    /// Returns the items of a list. A null value has none.
    pub(crate) fn items(&self) -> Vec<Self> {
        match &self.node.value {
            Value::Null => Vec::new(),
            Value::List(items) => items
                .iter()
                .enumerate()
                .map(|(i, node)| Self {
                    node,
                    path: format!("{}[{i}]", self.path),
                    report: self.report,
                })
                .collect(),
            _ => {
                self.unfit("a list");
                Vec::new()
            }
        }
    }

    /// Returns the path of an entry. It shortens long keys, because the path of every value below
    /// contains them.
    fn below(&self, key: &str) -> String {
        let dot = if self.path.is_empty() { "" } else { "." };
        if key.len() <= LONGEST_KEY {
            return format!("{}{dot}{key}", self.path);
        }
        let start: String = key.chars().take(LONGEST_KEY).collect();
        format!("{}{dot}{start}...", self.path)
    }

    /// Returns a text or a number as text. It reports nothing if the value is neither.
    pub(crate) fn plain_text(&self) -> Option<String> {
        match &self.node.value {
            Value::Text(text) => Some(text.clone()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Fraction(number) => Some(number.to_string()),
            _ => None,
        }
    }

    /// Returns a text or a number as text.
    pub(crate) fn text(&self) -> Option<String> {
        let Some(text) = self.plain_text() else {
            self.unfit("a string");
            return None;
        };
        if has_variable(&text) {
            self.variable(&text);
            return None;
        }
        Some(text.replace("$$", "$"))
    }

    /// Parses a text with `read`, and reports its error.
    pub(crate) fn parse<T, E: portolan_model::Explain>(
        &self,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        read(&self.text()?).map_err(|error| self.fault(Fault::of(&error))).ok()
    }

    /// Returns a boolean. Like Docker, it also accepts texts and the words of YAML 1.1.
    pub(crate) fn flag(&self) -> Option<bool> {
        let flag = match &self.node.value {
            Value::Flag(flag) => Some(*flag),
            Value::Text(text) => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => Some(true),
                "false" | "no" | "off" => Some(false),
                _ => None,
            },
            _ => None,
        };
        if flag.is_none() {
            self.unfit("true or false");
        }
        flag
    }

    /// Returns a whole number from `least` to `most`. The number may be written as text.
    pub(crate) fn number<T>(&self, least: T, most: T) -> Option<T>
    where
        T: Copy + Display + PartialOrd + TryFrom<i128>,
    {
        let number = match &self.node.value {
            Value::Integer(number) => Some(*number),
            Value::Text(text) => text.parse().ok(),
            _ => None,
        };
        let fits = number.and_then(|n| T::try_from(n).ok()).filter(|n| (least..=most).contains(n));
        if fits.is_none() {
            let expected = format!("a whole number from {least} to {most}");
            match number {
                Some(number) => {
                    self.error(format!("{number} is out of range"), format!("write {expected}"));
                }
                None => self.unfit(&expected),
            }
        }
        fits
    }

    /// Returns the value of one of several words.
    pub(crate) fn choice<T: Copy>(&self, words: &[(&str, T)]) -> Option<T> {
        let text = self.text()?;
        let found = words.iter().find(|(word, _)| *word == text);
        if found.is_none() {
            let known: Vec<_> = words.iter().map(|(word, _)| *word).collect();
            self.error(
                format!("{} is not a valid value", quoted(&text)),
                instead(&text, &known, "write"),
            );
        }
        found.map(|(_, value)| *value)
    }

    /// Notes a Compose key that does not concern the network.
    pub(crate) fn ignore(&self, key: &str) {
        self.report.ignore(key);
    }
}

impl Field<'_> {
    /// Reports a fault of the key itself.
    pub(crate) fn fault(&self, fault: Fault) {
        self.report().add(self.key_place, &self.value.path, fault);
    }

    /// Reports an unknown key. Keys that start with `x-` belong to other programs, as Compose
    /// specifies, unless they are a typo of `x-portolan`.
    pub(crate) fn unknown(&self, known: &[&str]) {
        if self.name == "x-portolan" {
            self.error(
                "x-portolan is not allowed here",
                "move it into a service, or to the top level for `tasks`",
            );
        } else if !self.name.starts_with("x-")
            || nearest(self.name, known).is_some_and(|near| near.starts_with("x-"))
        {
            self.error("unknown key", instead(self.name, known, "use"));
        }
    }

    /// Notes a Compose key below `parent` that does not concern the network. A key that resembles
    /// one of `known` is an error instead: ignoring the typo `port` would lose the ports of a
    /// service.
    pub(crate) fn ignore(&self, parent: &str, known: &[&str]) {
        if self.name.starts_with("x-") || nearest(self.name, known).is_some() {
            self.unknown(known);
        } else {
            self.report().ignore(&format!("{parent}{}", self.name));
        }
    }

    pub(crate) fn error(&self, message: impl Into<String>, remedy: impl Into<String>) {
        self.fault(Fault::new(message, remedy));
    }

    pub(crate) fn report(&self) -> &Report {
        self.value.report
    }
}

/// Returns true if Compose would substitute a variable: `$NAME` or `${NAME...}`. `$$` is an escaped
/// `$`.
pub(crate) fn has_variable(text: &str) -> bool {
    let parts = text.split("$$").flat_map(|part| part.split('$').skip(1));
    let mut after = parts.filter_map(|part| part.chars().next());
    after.any(|first| first == '{' || first == '_' || first.is_ascii_alphabetic())
}

/// Returns the remedy for an unknown word: the known word that it resembles, or the list of all
/// known words.
pub(crate) fn instead(word: &str, known: &[&str], verb: &str) -> String {
    match nearest(word, known) {
        Some(near) => format!("did you mean {near}?"),
        None if known.is_empty() => "remove it".to_owned(),
        None => format!("{verb} {}", one_of(known)),
    }
}

fn one_of(words: &[&str]) -> String {
    match words {
        [] => String::new(),
        [only] => (*only).to_owned(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
    }
}

/// Returns the word of `known` that differs by one or two typos.
pub(crate) fn nearest<'w>(word: &str, known: &[&'w str]) -> Option<&'w str> {
    // A comparison takes time in proportion to both lengths.
    if word.len() > LONGEST_KEY {
        return None;
    }
    known
        .iter()
        .filter(|candidate| word.len().abs_diff(candidate.len()) <= 2)
        .map(|candidate| (strsim::osa_distance(word, candidate), *candidate))
        .filter(|(distance, candidate)| {
            *distance > 0 && *distance <= 2 && *distance * 3 <= candidate.len()
        })
        .min()
        .map(|(_, candidate)| candidate)
}
