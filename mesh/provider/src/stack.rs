//! Reads a whole stack file, and defines the result.

pub(crate) mod canary;
mod context;
mod extends;
pub(crate) mod floating;
mod network;
pub(crate) mod options;
pub(crate) mod record_size;
pub(crate) mod restrictions;
pub(crate) mod rules;
pub(crate) mod service;
mod task;

use std::{net::IpAddr, path::PathBuf};

use ipnetwork::Ipv4Network;
use portolan_model::{NetworkName, Service, ServiceId};
use serde::{Deserialize, Serialize};

use crate::{
    cursor::At,
    diagnostic::{Diagnostic, Fault, Report},
    yaml::Node,
};
use context::Context;

/// The services, networks and tasks of one file, with full names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stack {
    /// The stack's name: the requested one, or else the file's `name`.
    pub name: Option<String>,
    /// The networks, in the order of the file. If a service uses the default network and the file
    /// does not declare it, it comes last.
    pub networks: Vec<StackNetwork>,
    /// The services, in the order of the file. Published ports that were left open are 0, VIPs are
    /// missing, and versions and times are 0. The agent that declares the service sets all of them.
    pub services: Vec<Service>,
    /// The tasks that the file lists.
    pub tasks: Vec<StaticTask>,
    /// The ignored Compose keys, which do not concern the network. Each is listed once, in
    /// alphabetical order.
    pub ignored: Vec<String>,
    /// The settings that may be missing because they are in other files, with the remedy.
    pub warnings: Vec<String>,
}

/// A network in a stack file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StackNetwork {
    /// The network's full name.
    pub name: NetworkName,
    /// The range of the network's addresses. With `None` the agent chooses one.
    pub subnet: Option<Ipv4Network>,
    /// True if nothing is forwarded out of the network.
    pub internal: bool,
    /// True if packets between nodes must be encrypted.
    pub encrypted: bool,
    /// True if the network is declared elsewhere. It must exist already.
    pub external: bool,
}

/// A task that a stack file lists. The agent of its node registers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticTask {
    /// The task's service.
    pub service: ServiceId,
    /// The name of the node that runs the task.
    pub node: String,
    /// The task's number within the service, from 1. With `None` the agent chooses one.
    pub slot: Option<u32>,
    /// The location of the task on the node.
    pub place: TaskLocator,
    /// The task's share of new flows, relative to the other tasks. `None` means the default share.
    pub weight: Option<u16>,
}

/// The namespace or address at which a node finds a task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskLocator {
    /// The network namespace at this path, such as `/run/netns/web1`.
    Netns(PathBuf),
    /// The network namespace of this process.
    Pid(u32),
    /// An address that the nodes can reach, without a network namespace of its own.
    Address(IpAddr),
}

const ROOT_KEYS: &[&str] = &["include", "name", "networks", "services", "version", "x-portolan"];
const ROOT_OPTIONS: &[&str] = &["tasks"];

/// Parses a stack file.
///
/// `source` is the file's name, for messages. `stack_name` takes precedence over the `name` in the
/// file. A stack name becomes the prefix of the names of all services and networks (`shop_web`).
/// Without a stack name, these names stay unchanged.
///
/// # Errors
/// The problems of the file in the order of their position, at most 200 and then their number.
/// The list is never empty.
pub fn parse(text: &str, source: &str, stack_name: Option<&str>) -> Result<Stack, Vec<Diagnostic>> {
    let report = Report::new(source);
    let stack = match Node::parse(text) {
        Ok(root) => read(&At::root(&root, &report), stack_name, &report),
        Err((place, fault)) => {
            report.add(place, "", fault);
            None
        }
    };
    report.finish(stack)
}

fn read(root: &At<'_>, stack_name: Option<&str>, report: &Report) -> Option<Stack> {
    if !root.is_map() {
        declares_nothing(root);
        return None;
    }
    let (mut name, mut networks, mut services, mut options) = (None, None, None, None);
    for field in root.fields() {
        match field.name {
            "include" => extends::check_include(&field),
            "name" => name = Some(field.value),
            "networks" => networks = Some(field.value),
            "services" => services = Some(field.value),
            "version" => {}
            "x-portolan" => options = Some(field.value),
            _ => field.ignore("", ROOT_KEYS),
        }
    }
    if services.is_none() && networks.is_none() {
        declares_nothing(root);
    }
    let entries = |at: &Option<At<'_>>| at.as_ref().map_or(0, At::len);
    check_size(root, entries(&networks) + entries(&services))?;
    if entries(&networks) > MAX_NETWORKS {
        let count = entries(&networks);
        root.error(
            format!("the file declares {count} networks, more than the maximum of {MAX_NETWORKS}"),
            "split it into several stacks",
        );
        return None;
    }
    let name = read_name(name.as_ref(), stack_name, report);
    let mut context = Context::new(name.clone());
    let mut declared = networks.map(|at| network::read_all(&at, &mut context)).unwrap_or_default();
    let services = services.map(|at| service::read_all(&at, &mut context)).unwrap_or_default();
    for field in options.iter().flat_map(At::fields) {
        match field.name {
            "tasks" => task::read_all(&field.value, None, &mut context),
            _ => field.unknown(ROOT_OPTIONS),
        }
    }
    declared.extend(context.default_network(root));
    let tasks = std::mem::take(&mut context.tasks);
    check_size(root, declared.len() + services.len() + tasks.len())?;
    Some(Stack {
        name,
        networks: declared,
        services,
        tasks,
        ignored: report.ignored(),
        warnings: report.warnings(),
    })
}

fn declares_nothing(root: &At<'_>) {
    root.error("the file declares nothing", "write at least `services:` or `networks:`");
}

/// Returns the name of the stack: the requested one, or that of the file. It reports an invalid
/// name once, so that names with this prefix need not report it again.
fn read_name(in_file: Option<&At<'_>>, asked: Option<&str>, report: &Report) -> Option<String> {
    let name = match asked {
        Some(name) => name
            .parse::<ServiceId>()
            .map_err(|error| {
                let mut fault = Fault::of(&error);
                fault.message = format!("the stack name: {}", fault.message);
                report.add(None, "", fault);
            })
            .ok(),
        None => in_file?.parse(str::parse::<ServiceId>),
    };
    name.map(|name| name.as_str().to_owned())
}

/// The maximum number of records of one file. It is half of the records that a node can
/// publish. The rest is for running tasks and for recently removed objects.
const MAX_RECORDS: usize = 32_768;
/// The maximum number of networks of one file. Each is compared with all others.
const MAX_NETWORKS: usize = 2048;

/// Rejects a file that declares too many objects, before its entries are compared with each other.
fn check_size(root: &At<'_>, records: usize) -> Option<()> {
    if records <= MAX_RECORDS {
        return Some(());
    }
    root.error(
        format!(
            "the file declares {records} services, networks and tasks, more than the maximum of {MAX_RECORDS}"
        ),
        "split it into several stacks, and apply them on different nodes",
    );
    None
}
