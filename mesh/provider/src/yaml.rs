//! Parses YAML into a tree of values with their positions. Deserializing into structs would stop at
//! the first value that does not fit. A tree allows reporting all problems at once.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, SeqAccess, Visitor},
};
use serde_saphyr::{
    Error, Location, MessageFormatter, Spanned, UserMessageFormatter, budget::BudgetBreach,
    options::NonFiniteFloatPolicy,
};

use crate::diagnostic::{Fault, Position};

/// The maximum size of a file. Larger files are rejected before they are parsed. The largest real
/// files have a few hundred KiB.
const MAX_BYTES: usize = 4 << 20;
/// The maximum depth of a file. Real files have about ten levels, and each level takes up to 50 KiB
/// of stack.
const MAX_DEPTH: usize = 20;
/// The maximum number of nodes after the expansion of aliases, so that a few lines cannot expand to
/// millions of values.
const MAX_NODES: usize = 500_000;

/// A value and its position. For an alias or a merged key, this is the position of the definition.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) place: Option<Position>,
    pub(crate) value: Value,
}

/// A value. Merge keys and aliases are already resolved.
#[derive(Debug)]
pub(crate) enum Value {
    Null,
    Flag(bool),
    Integer(i128),
    Fraction(f64),
    Text(String),
    List(Vec<Node>),
    Map(Vec<(Key, Node)>),
}

/// A key of a map and its position.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) place: Option<Position>,
    pub(crate) name: String,
}

impl Node {
    /// Parses a text with a single document.
    pub(crate) fn parse(text: &str) -> Result<Self, (Option<Position>, Fault)> {
        if text.len() > MAX_BYTES {
            let fault = Fault::new(
                format!("the file is {} bytes, more than the maximum of {MAX_BYTES}", text.len()),
                "split it into several stacks",
            );
            return Err((None, fault));
        }
        let options = serde_saphyr::options! {
            budget: serde_saphyr::budget! {
                max_depth: MAX_DEPTH,
                max_nodes: MAX_NODES,
                // The number of values already bounds what aliases can cost.
                max_aliases: MAX_NODES,
                max_anchors: MAX_NODES,
                max_merge_keys: MAX_NODES,
                enforce_alias_anchor_ratio: false,
            },
            alias_limits: serde_saphyr::alias_limits! {
                max_total_replayed_events: 2 * MAX_NODES,
            },
            strict_booleans: true,
            non_finite_float_policy: NonFiniteFloatPolicy::AsString,
            with_snippet: false,
        };
        serde_saphyr::from_str_with_options(text, options).map_err(|error| {
            let at = error.location().and_then(place);
            let mut fault = fault_of(&error);
            fault.remedy = fault.remedy.or_else(|| pasting_remedy(text, at?).map(str::to_owned));
            (at, fault)
        })
    }
}

/// Returns the remedy for a syntax error that comes from copying text out of a web page. The parser
/// may notice a no-break space only in the next line.
fn pasting_remedy(text: &str, at: Position) -> Option<&'static str> {
    text.lines().take(at.line).skip(at.line.saturating_sub(2)).find_map(|line| {
        if line.starts_with("```") {
            return Some("remove the lines with ```, which are Markdown");
        }
        line.contains('\u{a0}').then_some(
            "replace the non-breaking spaces (U+00A0) on this line or the previous one with regular spaces",
        )
    })
}

fn fault_of(error: &Error) -> Fault {
    match error {
        // The error is below an alias. The reported position is that of the alias.
        Error::AliasError { error, .. } => fault_of(error),
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => Fault::new(
            format!("the file is nested more than {MAX_DEPTH} levels deep"),
            "flatten it here",
        ),
        Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => Fault::new(
            format!("the file has more than {MAX_NODES} values after its aliases are expanded"),
            "split it into several stacks, or use fewer aliases",
        ),
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => Fault::new(
            "the file is too large after its aliases are expanded",
            "split it into several stacks, or use fewer aliases",
        ),
        other => Fault {
            message: format!("not valid YAML: {}", UserMessageFormatter.format_message(other)),
            remedy: None,
        },
    }
}

fn place(location: Location) -> Option<Position> {
    Some(Position {
        line: usize::try_from(location.line()).ok().filter(|n| *n > 0)?,
        column: usize::try_from(location.column()).ok()?,
    })
}

impl Value {
    /// Returns the type of the value, for messages.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Null => "nothing",
            Self::Flag(_) => "true or false",
            Self::Integer(_) | Self::Fraction(_) => "a number",
            Self::Text(_) => "a string",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<Value>::deserialize(deserializer)?;
        Ok(Self { place: place(spanned.defined), value: spanned.value })
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<String>::deserialize(deserializer)?;
        Ok(Self { place: place(spanned.defined), name: spanned.value })
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(Value::Flag(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Integer(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Integer(number.into()))
    }

    fn visit_i128<E>(self, number: i128) -> Result<Value, E> {
        Ok(Value::Integer(number))
    }

    fn visit_u128<E>(self, number: u128) -> Result<Value, E> {
        Ok(i128::try_from(number).map_or(Value::Text(number.to_string()), Value::Integer))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Fraction(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_string<E>(self, text: String) -> Result<Value, E> {
        Ok(Value::Text(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            map.push(entry);
        }
        Ok(Value::Map(map))
    }
}
