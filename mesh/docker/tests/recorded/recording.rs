//! Loads and changes recordings, and formats the results as text.

use std::fmt::Write;

use portolan_docker::{
    DesiredState, DesiredTask, LabelPolicy, NetnsLocation, Observed,
    observed::{Readable, Unreadable, read, read_list},
    translate,
};
use serde_json::{Value, json};

/// Returns the recording of the Swarm's manager, n1.
pub(crate) fn manager() -> Value {
    serde_json::from_str(include_str!("../data/manager.json")).unwrap()
}

/// Returns the recording of a worker, n3, with some containers that the Swarm did not start.
pub(crate) fn worker() -> Value {
    serde_json::from_str(include_str!("../data/worker.json")).unwrap()
}

/// Parses the recorded answers of an engine.
pub(crate) fn observe(engine: &Value) -> Observed {
    let mut observed = Observed::default();
    match read(engine["info"].clone()) {
        Ok(read) => observed.engine = read,
        Err(error) => observed.unreadable.push(error),
    }
    let is_manager = observed.engine.swarm.as_ref().is_some_and(|s| s.manager);
    let bad = &mut observed.unreadable;
    if is_manager {
        observed.services = list(&engine["services"], bad);
        observed.tasks = list(&engine["tasks"], bad);
        observed.nodes = list(&engine["nodes"], bad);
    }
    observed.networks = list(&engine["networks"], bad);
    let inspected = engine["inspect"].as_object().into_iter().flatten();
    for (_, container) in inspected {
        match read(with_facts(container.clone())) {
            Ok(read) => observed.containers.push(read),
            Err(error) => bad.push(error),
        }
    }
    observed
}

/// Adds the two keys that the client adds to a container. Unless a test sets them, the labels of a
/// Swarm task are genuine and the image has no labels.
fn with_facts(mut container: Value) -> Value {
    let labels = container.pointer("/Config/Labels");
    let of_swarm = labels.is_some_and(|labels| labels.get("com.docker.swarm.task.id").is_some());
    if let Some(keys) = container.as_object_mut() {
        keys.entry("OfSwarm").or_insert(of_swarm.into());
        keys.entry("ImageLabels").or_insert(json!({}));
    }
    container
}

fn list<T: Readable>(json: &Value, bad: &mut Vec<Unreadable>) -> Vec<T> {
    match read_list(json.clone()) {
        Ok((good, wrong)) => {
            bad.extend(wrong);
            good
        }
        Err(error) => {
            bad.push(error);
            Vec::new()
        }
    }
}

pub(crate) fn wanted(engine: &Value) -> DesiredState {
    translate(&observe(engine), &LabelPolicy::default())
}

/// Returns the container with this name, so that a test can change it.
pub(crate) fn container<'a>(engine: &'a mut Value, name: &str) -> &'a mut Value {
    let mut containers = engine["inspect"].as_object_mut().unwrap().values_mut();
    containers
        .find(|c| c["Name"].as_str().unwrap().trim_start_matches('/').starts_with(name))
        .unwrap()
}

/// Returns the service with this name, so that a test can change it.
pub(crate) fn service<'a>(engine: &'a mut Value, name: &str) -> &'a mut Value {
    let mut services = engine["services"].as_array_mut().unwrap().iter_mut();
    services.find(|s| s["Spec"]["Name"] == name).unwrap()
}

pub(crate) fn task<'a>(wanted: &'a DesiredState, name: &str) -> &'a DesiredTask {
    let mut tasks = wanted.tasks.iter();
    tasks.find(|t| t.name.starts_with(name)).unwrap()
}

/// Returns a line for each service: its name, the ports that Portolan and Docker publish, its
/// networks, stack and endpoint mode.
pub(crate) fn services(wanted: &DesiredState) -> String {
    let mut lines: Vec<String> = wanted
        .services
        .iter()
        .map(|wanted| {
            let service = &wanted.service;
            let mut line = service.name.clone();
            for port in &service.ports {
                write!(line, " {port}").unwrap();
            }
            for port in &wanted.left_to_docker {
                write!(line, " {port}(docker)").unwrap();
            }
            for place in &service.networks {
                write!(line, " on {}", place.name).unwrap();
                for alias in &place.aliases {
                    write!(line, "={alias}").unwrap();
                }
                if let Some(vip) = place.vip {
                    write!(line, "@{vip}").unwrap();
                }
            }
            if let Some(stack) = &service.stack {
                write!(line, " of {stack}").unwrap();
            }
            writeln!(line, " {:?}", service.endpoint_mode).unwrap();
            line
        })
        .collect();
    lines.sort();
    lines.concat()
}

/// Returns a line for each task: its name without ids, its service, slot, weight, place and state.
pub(crate) fn tasks(wanted: &DesiredState) -> String {
    let mut lines: Vec<String> = wanted
        .tasks
        .iter()
        .map(|task| {
            let name: Vec<&str> = task.name.split('.').filter(|part| part.len() < 25).collect();
            let place = match &task.place {
                NetnsLocation::Netns(path) => path.parent().unwrap().display().to_string(),
                NetnsLocation::Pid(_) => "pid".to_owned(),
                NetnsLocation::Node => "node".to_owned(),
            };
            let service = task.service.as_ref().map_or("-", |id| id.as_str());
            let service = if service.len() == 25 { "swarm's" } else { service };
            format!(
                "{} of {service} slot {:?} weight {:?} {place} {:?}{} {}\n",
                name.join("."),
                task.slot,
                task.weight,
                task.state,
                if task.checked { " checked" } else { "" },
                task.reason.as_deref().unwrap_or_default(),
            )
        })
        .collect();
    lines.sort();
    lines.concat().replace(" \n", "\n")
}

/// Returns the problems, one per line.
pub(crate) fn diagnostics(wanted: &DesiredState) -> Vec<String> {
    let found = wanted.diagnostics.iter();
    found.map(|finding| finding.diagnostic.to_string()).collect()
}
