//! Reads the tasks in `x-portolan` of a service or of the whole file.

use std::{net::IpAddr, path::PathBuf};

use portolan_model::ServiceId;

use super::{StaticTask, TaskLocator, context::Context};
use crate::{cursor::At, diagnostic::quoted};

const KEYS_IN_SERVICE: &[&str] = &["address", "netns", "node", "pid", "slot", "weight"];
const KEYS: &[&str] = &["address", "netns", "node", "pid", "service", "slot", "weight"];

/// Reads a list of tasks. `service` is the key of the service that contains the list, if any.
pub(super) fn read_all(at: &At<'_>, service: Option<&str>, context: &mut Context) {
    for item in at.items() {
        if let Some(task) = read(&item, service, context) {
            check_unique(&item, &task, context);
            context.tasks.push(task);
        }
    }
}

fn read(at: &At<'_>, within: Option<&str>, context: &Context) -> Option<StaticTask> {
    let mut service = within.map(|key| context.services.get(key).cloned().flatten());
    let (mut node, mut slot, mut weight) = (None, None, None);
    let (mut places, mut place_keys) = (Vec::new(), 0);
    for option in at.fields() {
        let at = &option.value;
        match option.name {
            "service" if within.is_none() => service = Some(read_service(at, context)),
            "node" => node = Some(read_node(at)),
            "slot" => slot = at.number(1, u32::MAX),
            "weight" => weight = at.number(0, u16::MAX),
            "netns" | "pid" | "address" => {
                place_keys += 1;
                places.extend(match option.name {
                    "netns" => read_netns(at),
                    "pid" => at.number(1, i32::MAX.unsigned_abs()).map(TaskLocator::Pid),
                    _ => read_address(at),
                });
            }
            _ => option.unknown(if within.is_some() { KEYS_IN_SERVICE } else { KEYS }),
        }
    }
    if service.is_none() {
        at.error("the task has no service", "add `service`");
    }
    if node.is_none() {
        at.error("the task has no node", "add `node`, the name of the node that it runs on");
    }
    match place_keys {
        0 => at.error("the task has no location", "add one of `netns`, `pid` and `address`"),
        1 => {}
        _ => at.error(
            "the task has more than one location",
            "keep only one of `netns`, `pid` and `address`",
        ),
    }
    Some(StaticTask {
        service: service.flatten()?,
        node: node.flatten()?,
        slot,
        place: places.pop().filter(|_| place_keys == 1)?,
        weight,
    })
}

/// Finds a service of the file by its key or its full name.
fn read_service(at: &At<'_>, context: &Context) -> Option<ServiceId> {
    let key = at.text()?;
    let short = key.strip_prefix(&context.full_name(""));
    if let Some(found) = context.services.get(&key).or_else(|| context.services.get(short?)) {
        return found.clone();
    }
    at.fault(context.undeclared("service", &key, context.services.keys(), "`services`"));
    None
}

/// Reads the name of a node. Names are mostly free, but they must fit into tables and the labels of
/// metrics.
fn read_node(at: &At<'_>) -> Option<String> {
    let name = at.text()?;
    if name.is_empty()
        || name.len() > 255
        || name.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        at.error(
            format!("{} is not a node name", quoted(&name)),
            "write the name that `portolan nodes` shows",
        );
        return None;
    }
    Some(name)
}

fn read_netns(at: &At<'_>) -> Option<TaskLocator> {
    let path = at.text()?;
    if path.contains(char::is_control) {
        at.error(
            format!("the path {} contains a control character", quoted(&path)),
            "remove the character, or rename the namespace",
        );
        return None;
    }
    if !path.starts_with('/') {
        at.error(
            format!("{} is not an absolute path", quoted(&path)),
            format!("write the path of a network namespace, such as /run/netns/{}", name_of(&path)),
        );
        return None;
    }
    Some(TaskLocator::Netns(PathBuf::from(path)))
}

/// Returns the name of the namespace that the user probably meant. `ip netns` keeps namespaces by
/// name in /run/netns.
fn name_of(path: &str) -> &str {
    match path.rsplit('/').next() {
        Some(name) if !name.is_empty() && name.bytes().all(|b| b.is_ascii_graphic()) => name,
        _ => "web1",
    }
}

fn read_address(at: &At<'_>) -> Option<TaskLocator> {
    let text = at.text()?;
    let Ok(address) = text.parse::<IpAddr>() else {
        at.error(
            format!("{} is not an IP address", quoted(&text)),
            "write an IP address without a port, because the service defines the ports",
        );
        return None;
    };
    let unusable = match address.to_canonical() {
        a if a.is_loopback() => "is a loopback address, which other nodes cannot reach",
        a if a.is_unspecified() => "is the unspecified address",
        a if a.is_multicast() => "is a multicast address",
        IpAddr::V4(a) if a.is_broadcast() => "is the broadcast address",
        IpAddr::V6(a) if a.is_unicast_link_local() => {
            "is a link-local address, which is valid on one link only"
        }
        _ => return Some(TaskLocator::Address(address)),
    };
    at.error(
        format!("{address} {unusable}"),
        "write an address of the node that other nodes can reach",
    );
    None
}

fn check_unique(at: &At<'_>, task: &StaticTask, context: &mut Context) {
    if let Some(slot) = task.slot
        && !context.slots.insert((task.service.clone(), slot))
    {
        at.error(
            format!("service {} already has a task with slot {slot}", task.service),
            "give each task its own slot, or remove all slots",
        );
    }
    let place = (task.service.clone(), task.node.clone(), task.place.clone());
    if !context.places.insert(place) {
        at.error(
            format!("service {} already has a task at this location", task.service),
            "remove one of the two",
        );
    }
}
