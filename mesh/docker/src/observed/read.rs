//! Parses the engine's JSON.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    Container, DockerNetwork, Engine, Kind, SwarmNode, SwarmService, SwarmTask, Unreadable, wire,
};

/// An object of the engine that can be parsed from JSON.
pub trait Readable: Sized {
    /// The kind of the object, for messages.
    const KIND: Kind;
    /// Parses the object. The JSON must not contain nulls.
    ///
    /// # Errors
    /// The position of the problem, and its cause.
    fn of_json(json: Value) -> Result<Self, String>;
}

/// Parses one object.
///
/// # Errors
/// The object cannot be parsed, or has no id.
pub fn read<T: Readable>(json: Value) -> Result<T, Unreadable> {
    let text = |names: &[&str]| {
        let mut found = names.iter().filter_map(|name| json.get(name)?.as_str());
        found.next().unwrap_or_default().to_owned()
    };
    let id = text(&["ID", "Id"]);
    let of_spec = || Some(json.get("Spec")?.get("Name")?.as_str()?.to_owned());
    let name = of_spec().unwrap_or_else(|| text(&["Name"]));
    let unreadable = |reason: String| Unreadable {
        kind: T::KIND,
        id: id.clone(),
        name: name.trim_start_matches('/').to_owned(),
        reason,
    };
    if !json.is_object() {
        return Err(unreadable("it is not a JSON object".into()));
    }
    if id.is_empty() && T::KIND != Kind::Engine {
        return Err(unreadable("it has no ID".into()));
    }
    T::of_json(without_nulls(json)).map_err(unreadable)
}

/// Parses a list of objects one by one. `null` is an empty list.
///
/// # Errors
/// The JSON is not a list.
pub fn read_list<T: Readable>(json: Value) -> Result<(Vec<T>, Vec<Unreadable>), Unreadable> {
    let items = match json {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        _ => {
            return Err(Unreadable {
                kind: T::KIND,
                id: String::new(),
                name: String::new(),
                reason: "the answer is not a list".into(),
            });
        }
    };
    let (mut good, mut bad) = (Vec::new(), Vec::new());
    for item in items {
        match read(item) {
            Ok(object) => good.push(object),
            Err(error) => bad.push(error),
        }
    }
    Ok((good, bad))
}

/// Removes all nulls. The engine uses null and missing fields interchangeably.
fn without_nulls(json: Value) -> Value {
    match json {
        Value::Object(map) => {
            let kept = map.into_iter().filter(|(_, value)| !value.is_null());
            Value::Object(kept.map(|(key, v)| (key, without_nulls(v))).collect())
        }
        Value::Array(items) => {
            let kept = items.into_iter().filter(|value| !value.is_null());
            Value::Array(kept.map(without_nulls).collect())
        }
        other => other,
    }
}

fn from_wire<W: DeserializeOwned>(json: Value) -> Result<W, String> {
    serde_path_to_error::deserialize(json).map_err(|error| error.to_string())
}

macro_rules! read_by {
    ($($object:ty, $kind:ident, $wire:ty;)*) => {$(
        impl Readable for $object {
            const KIND: Kind = Kind::$kind;
            fn of_json(json: Value) -> Result<Self, String> {
                from_wire::<$wire>(json).map(Into::into)
            }
        }
    )*};
}

read_by! {
    Engine, Engine, wire::Info;
    SwarmTask, Task, wire::Task;
    SwarmNode, Node, wire::Node;
    DockerNetwork, Network, wire::Network;
    Container, Container, wire::Inspected;
    Listed, Container, wire::Summary;
}

impl Readable for SwarmService {
    const KIND: Kind = Kind::Service;
    fn of_json(json: Value) -> Result<Self, String> {
        let mut hasher = DefaultHasher::new();
        (json.pointer("/Spec/TaskTemplate"), json.pointer("/Spec/Mode")).hash(&mut hasher);
        Ok(Self { tasks_hash: hasher.finish(), ..from_wire::<wire::Service>(json)?.into() })
    }
}

/// An entry of the list of containers. It is enough to decide if the container must be inspected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) id: String,
    /// True if the container has a label of the Swarm or of Portolan.
    pub(crate) labelled: bool,
    /// The ids of the container's networks.
    pub(crate) networks: Vec<String>,
}

impl From<wire::Summary> for Listed {
    fn from(summary: wire::Summary) -> Self {
        let mut labels = summary.labels.keys();
        Self {
            id: summary.id,
            labelled: labels.any(|name| crate::concerns_us(name)),
            networks: summary
                .network_settings
                .networks
                .into_values()
                .map(|endpoint| endpoint.network_id)
                .collect(),
        }
    }
}
