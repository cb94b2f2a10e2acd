//! Labels such as `portolan.publish=8080:80/tcp`. They offer the options of stack files for
//! services that another engine declares. Each label is one key and its value.

use std::collections::BTreeMap;

use portolan_model::{
    EndpointMode, INGRESS_NETWORK, NameError, NetworkName, Service, ServiceId, ServiceNetwork,
};

use crate::{
    cursor::{At, Field, instead},
    diagnostic::{Diagnostic, Position, Report},
    port::parse_port,
    stack::{canary, floating, options, record_size, restrictions, rules, service},
    yaml::{Key, Node, Value},
};

/// The prefix of the names of all labels for Portolan.
pub const LABEL_PREFIX: &str = "portolan.";

/// The labels that are not options of `x-portolan`.
const KEYS: &[&str] = &[
    "enable",
    "endpoint_mode",
    "image_labels",
    "networks",
    "publish",
    "service",
    "slot",
    "stop_signal",
    "weight",
];
/// Returns the names of all labels, without their prefix.
pub fn label_names() -> impl Iterator<Item = &'static str> {
    KEYS.iter().chain(options::KEYS).copied()
}

/// Returns true for the labels of rules, also with a typo.
pub fn is_rule_label(name: &str) -> bool {
    let key = name.strip_prefix(LABEL_PREFIX).and_then(|key| key.split('.').next());
    key.is_some_and(|key| key == "policy" || rules::side_like(&key.replace('-', "_")).is_some())
}

/// The labels that only describe a single task.
const OF_THE_TASK: &[&str] =
    &["enable", "image_labels", "service", "slot", "stop_signal", "weight"];
/// The labels that contain several values, separated by commas.
const LISTS: &[&str] = &["address", "address_nodes", "allow", "networks", "publish"];

/// The maximum number of ports. It is limited because each port is compared with all others.
const MAX_PORTS: usize = 256;

/// The information in an object's labels that is not part of the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labels {
    /// False if Portolan must not serve the object because of `portolan.enable`.
    pub enabled: bool,
    /// The service of the object, or the one that it is a task of: `portolan.service`.
    pub service: Option<ServiceId>,
    /// The task's number within the service, from 1.
    pub slot: Option<u32>,
    /// The task's share of new flows, relative to the other tasks. With 0 it gets none.
    pub weight: Option<u16>,
    /// True if any label describes the service and not only this task.
    pub declares: bool,
    /// True if the resulting service fits into a record.
    pub fits: bool,
    /// All problems. The service contains everything except the faulty parts.
    pub wrong: Vec<Diagnostic>,
}

impl Labels {
    /// Adds the options in the labels to `service`. It ignores labels that do not start with
    /// [`LABEL_PREFIX`]. `source` names the object in messages.
    ///
    /// In the names of labels, `-` is the same as `_`. Published ports that the user left open are
    /// 0.
    pub fn apply<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        source: &str,
        service: &mut Service,
    ) -> Self {
        Self::apply_at(labels.into_iter().map(|(name, text)| (name, text, None)), source, service)
    }

    /// Does the same for labels with their positions in a file.
    pub(crate) fn apply_at<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str, Option<Position>)>,
        source: &str,
        service: &mut Service,
    ) -> Self {
        let report = Report::of_labels(source);
        let tree = tree(labels);
        let mut read = Self {
            enabled: true,
            service: None,
            slot: None,
            weight: None,
            declares: false,
            fits: true,
            wrong: Vec::new(),
        };
        let root = At::root(&tree, &report);
        for field in root.fields() {
            read.take(&field, service);
            read_options(&field.value, service);
            for (fault, mend) in service::contradictions(service) {
                field.fault(fault);
                mend(service);
            }
        }
        restrictions::shorten_allow(&root, service);
        if let Some(fault) = record_size::too_long(service) {
            root.fault(fault);
            read.fits = false;
        }
        read.wrong = report.into_wrong();
        read
    }

    fn take(&mut self, root: &Field<'_>, service: &mut Service) {
        for field in root.value.fields() {
            self.declares |= !OF_THE_TASK.contains(&field.name);
            let at = &field.value;
            match field.name {
                // An invalid value may mean "no", so do not serve the object.
                "enable" => self.enabled = at.flag().unwrap_or(false),
                "service" => self.service = at.parse(str::parse::<ServiceId>),
                "slot" => self.slot = at.number(1, u32::MAX),
                "weight" => self.weight = at.number(0, u16::MAX),
                "publish" => publish(at, service),
                "networks" => join(at, service),
                "endpoint_mode" => {
                    let words = [("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)];
                    service.endpoint_mode = at.choice(&words).unwrap_or(service.endpoint_mode);
                }
                _ => {}
            }
        }
    }
}

/// Checks that a text can be an alias of a service: one DNS label or several separated by dots, at
/// most 253 characters (RFC 1035).
///
/// # Errors
/// The text is not a valid alias.
pub fn check_alias(text: &str) -> Result<String, NameError> {
    service::check_alias(text)
}

/// Reads the options of `x-portolan`, and reports unknown labels.
fn read_options(at: &At<'_>, service: &mut Service) {
    let given: Vec<&str> = at.fields().iter().map(|field| field.name).collect();
    for field in at.fields() {
        if field.name == "health" && !field.value.is_map() {
            field.error(
                "the health check has neither `tcp` nor `http`",
                "write portolan.health.http=/path or portolan.health.tcp=PORT",
            );
        } else if options::KEYS.contains(&field.name) {
            options::read_option(&field, service, &mut |tasks| {
                tasks.error("a container is already a task", "remove it");
            });
        } else if !KEYS.contains(&field.name) {
            let known: Vec<_> = label_names().collect();
            field.error("unknown label", instead(field.name, &known, "use"));
            // A typo in the name of a restriction must not open the service. Beside the real label, it must not widen that.
            let meant = restrictions::key_like(field.name, &field.value);
            let meant = meant.filter(|key| !given.contains(key));
            if let Some(key) = meant {
                field.value.add_effect(&format!("so it is treated as {LABEL_PREFIX}{key}"));
                restrictions::read(key, &field.value, service);
            }
            if let Some(side) = rules::side_like(field.name) {
                let lead = if meant.is_some() { "and" } else { "so it is treated" };
                field.value.add_effect(&format!("{lead} as {LABEL_PREFIX}{}", side.key()));
                rules::read(&field.value, side, service);
            }
        }
    }
    floating::finish(at, service);
    canary::read(at, service);
}

fn publish(at: &At<'_>, service: &mut Service) {
    if at.is_empty() {
        at.error("no port is given", "write a port, such as 8080:80/tcp");
    }
    for item in at.items() {
        let Some(port) = item.parse(parse_port) else {
            continue;
        };
        if service.ports.len() >= MAX_PORTS {
            item.error(
                format!("the service publishes more than {MAX_PORTS} ports"),
                "publish ranges, such as 8000-8010:80-90",
            );
            return;
        }
        if service.ports.contains(&port) {
            continue;
        }
        // Ports that are still to be chosen cannot collide.
        let taken = |other: &&portolan_model::PublishedPort| {
            port.published > 0 && other.published > 0 && port.conflicts(other)
        };
        match service.ports.iter().find(taken) {
            Some(other) => item.error(
                format!("{port} is already published by this service, as {other}"),
                "remove one of the two",
            ),
            None => service.ports.push(port),
        }
    }
}

fn join(at: &At<'_>, service: &mut Service) {
    for item in at.items() {
        let Some(name) = item.parse(str::parse::<NetworkName>) else {
            continue;
        };
        if name.as_str() == INGRESS_NETWORK {
            item.error(
                "the ingress network is built in",
                "remove it: every service with published ports is on it",
            );
        } else if service.networks.iter().all(|place| place.name != name) {
            service.networks.push(ServiceNetwork { name, aliases: Vec::new(), vip: None });
        }
    }
}

/// Converts the labels to the tree of a file with the top-level key `portolan`: `health.http`
/// becomes the key `http` of the map `health`.
fn tree<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str, Option<Position>)>) -> Node {
    let mut keys: BTreeMap<String, Node> = BTreeMap::new();
    let mut maps: BTreeMap<String, BTreeMap<String, Node>> = BTreeMap::new();
    for (name, text, place) in labels {
        let Some(key) = name.strip_prefix(LABEL_PREFIX) else {
            continue;
        };
        let key = key.replace('-', "_");
        if let Some((map, key)) = key.split_once('.') {
            let map = maps.entry(map.to_owned()).or_default();
            map.insert(key.to_owned(), Node { place, value: scalar(text) });
        } else {
            let value = value(&key, text, place);
            keys.insert(key, Node { place, value });
        }
    }
    keys.extend(maps.into_iter().map(|(key, map)| (key, to_map(map))));
    if keys.is_empty() {
        return Node { place: None, value: Value::Null };
    }
    let root = BTreeMap::from([("portolan".to_owned(), to_map(keys))]);
    to_map(root)
}

fn to_map(map: BTreeMap<String, Node>) -> Node {
    let place = map.values().find_map(|node| node.place);
    let entries = map.into_iter().map(|(name, node)| (Key { place: node.place, name }, node));
    Node { place, value: Value::Map(entries.collect()) }
}

fn value(key: &str, text: &str, place: Option<Position>) -> Value {
    if !LISTS.contains(&key) {
        return scalar(text);
    }
    let items = text.split(',').map(str::trim).filter(|t| !t.is_empty());
    Value::List(items.map(|t| Node { place, value: Value::Text(t.to_owned()) }).collect())
}

fn scalar(text: &str) -> Value {
    match text.trim() {
        "true" => Value::Flag(true),
        "false" => Value::Flag(false),
        text => Value::Text(text.to_owned()),
    }
}

#[cfg(test)]
mod tests;
