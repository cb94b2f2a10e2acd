//! Reads the configuration file.

use std::{collections::BTreeMap, sync::Arc};

use ::toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    key::{ConfigKey, Shape},
    layer::{Entry, Fault, Layer, Origin, Value, nearest, quoted},
};

/// The highest number of lines with syntax errors to report one by one.
const SYNTAX_ERRORS: usize = 5;

/// Parses the text of a configuration file. `source` is its name in messages. The layer holds both
/// the values and the errors, so that one run reports everything.
pub fn parse_toml(text: &str, source: &str) -> Layer {
    let lines = Lines { text, source: source.into() };
    let mut layer = Layer::default();
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut first = BTreeMap::new();
    for error in &errors {
        let line = error.span().map_or(1, |span| lines.number(span.start));
        // Further errors on a line are consequences of the first one.
        first.entry(line).or_insert(error);
    }
    let more = first.len().saturating_sub(SYNTAX_ERRORS);
    for (line, error) in first.into_iter().take(SYNTAX_ERRORS) {
        layer.problems.push(
            Fault::new(
                error.message().trim_end_matches('\n').replace('\n', ", "),
                "write it as TOML: key = value, text in quotes, lists in brackets",
            )
            .at(format!("{source}:{line}")),
        );
    }
    if more > 0 {
        let what = format!("{more} more lines are not valid TOML");
        let remedy = "give a configuration file; `portolan check --config FILE` reads it";
        layer.problems.push(Fault::new(what, remedy).at(source));
    }
    // After a syntax error the parser guesses, so an unknown key may not really be a key.
    let broken = !layer.problems.is_empty();
    for (name, value) in table.get_ref() {
        let line = lines.number(name.span().start);
        let Some(key) =
            ConfigKey::ALL.into_iter().find(|key| key.name() == name.get_ref().as_ref())
        else {
            if !broken {
                layer.problems.push(unknown(name.get_ref(), source, line));
            }
            continue;
        };
        let origin = Origin::File { source: lines.source.clone(), line };
        match read(key, value, &lines) {
            Ok(values) => {
                layer.entries.insert(key, Entry { values, origin });
            }
            Err(fault) if !broken => layer.problems.push(fault.at(origin.place(key))),
            Err(_) => {}
        }
    }
    // Report errors in the order of the file. The table is sorted by key.
    layer.problems.sort_by_key(|problem| {
        let line = problem.place.strip_prefix(source).and_then(|rest| {
            let digits = rest.strip_prefix(':')?.split(':').next()?;
            digits.parse::<usize>().ok()
        });
        line.unwrap_or_default()
    });
    layer
}

struct Lines<'a> {
    text: &'a str,
    source: Arc<str>,
}

impl Lines<'_> {
    /// Returns the line of a position in the text. The first line is 1.
    fn number(&self, at: usize) -> usize {
        let before = self.text.as_bytes().iter().take(at);
        1 + before.filter(|&&byte| byte == b'\n').count()
    }
}

fn unknown(name: &str, source: &str, line: usize) -> super::ConfigProblem {
    let remedy = nearest(name, ConfigKey::ALL.iter().map(|key| key.name())).map_or_else(
        || {
            let keys: Vec<_> = ConfigKey::ALL.iter().map(|key| key.name()).collect();
            format!("the keys are {}", keys.join(", "))
        },
        |near| format!("did you mean {near}?"),
    );
    Fault::new(format!("unknown key {}", quoted(name)), remedy).at(format!("{source}:{line}"))
}

/// Reads the values of a key as text.
fn read(
    key: ConfigKey,
    value: &Spanned<DeValue<'_>>,
    lines: &Lines<'_>,
) -> Result<Vec<Value>, Fault> {
    let at = |span: std::ops::Range<usize>| Origin::File {
        source: lines.source.clone(),
        line: lines.number(span.start),
    };
    let text = |spanned: &Spanned<DeValue<'_>>| {
        scalar(spanned.get_ref(), key.spec().shape)
            .map(|text| Value { text, origin: at(spanned.span()) })
    };
    let values = match (key.spec().shape, value.get_ref()) {
        (Shape::List, DeValue::Array(items)) => items.iter().map(text).collect(),
        _ => text(value).map(|value| vec![value]),
    };
    values.ok_or_else(|| {
        let wanted = match key.spec().shape {
            Shape::Text => format!("write text in quotes: {} = \"...\"", key.name()),
            Shape::Number => format!("write a whole number without quotes: {} = 1", key.name()),
            Shape::Switch => format!("write true or false: {} = true", key.name()),
            Shape::TextOrSwitch => {
                format!("write text in quotes, true or false: {} = \"...\"", key.name())
            }
            Shape::List => format!("write a list of strings: {} = [\"...\"]", key.name()),
        };
        Fault::new(format!("the value has the wrong type, {}", value.get_ref().type_str()), wanted)
    })
}

fn scalar(value: &DeValue<'_>, shape: Shape) -> Option<String> {
    match (shape, value) {
        (Shape::Text | Shape::TextOrSwitch | Shape::List, DeValue::String(text)) => {
            Some(text.to_string())
        }
        (Shape::Number, DeValue::Integer(number)) => {
            // The parser stores digits without their radix. Do not read `0x10` as ten.
            i64::from_str_radix(number.as_str(), number.radix())
                .ok()
                .map(|number| number.to_string())
        }
        (Shape::Switch | Shape::TextOrSwitch, DeValue::Boolean(switch)) => Some(switch.to_string()),
        _ => None,
    }
}
