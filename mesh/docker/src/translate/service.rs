//! Converts the services of a Swarm.

use std::collections::BTreeMap;

use portolan_model::{
    EndpointMode, Explain, Mistake, PublishMode, PublishedPort, Service, ServiceId, ServiceNetwork,
};
use portolan_provider::{Labels, check_alias, parse_port};

use super::{DesiredService, Finding, Origin, network::Networks, selection::Selection, version};
use crate::observed::{SwarmPort, SwarmService};

pub(super) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The number of ranges of ports in host mode that a service's record lists. It has little room.
const LISTED_HOST_PORTS: usize = 4;
/// The most ports of Swarm's mesh that the record lists a second time, to tell them from those of labels.
const LISTED_MESH_PORTS: usize = 16;
/// The labels without which a service fails its clients. The others only improve on what Docker does.
const ESSENTIAL_LABELS: [&str; 3] =
    ["portolan.address", "portolan.networks", "portolan.proxy_protocol"];

/// Converts a service to a declaration. Returns `None` if it is invalid, or if it goes to `unserved`.
pub(super) fn of_swarm(
    swarm: &SwarmService,
    networks: &Networks,
    selection: &Selection<'_>,
    unserved: &mut Vec<Service>,
    findings: &mut Vec<Finding>,
) -> Option<DesiredService> {
    let source = format!("service {}", swarm.name);
    let id: ServiceId = match swarm.id.parse() {
        Ok(id) => id,
        Err(error) => {
            let message = format!("its ID is invalid: {error}");
            findings.push(Finding::new(None, &source, "", &message, "create it again"));
            return None;
        }
    };
    let mut found = Vec::new();
    let mut complain = |path: &str, message: &str, remedy: &str| {
        found.push(Finding::new(Some(&id), &source, path, message, remedy));
    };
    // Check the name, because it is used in terminals and DNS.
    let name = match swarm.name.parse::<ServiceId>() {
        Ok(name) => name,
        Err(error) => {
            complain("", &format!("its name is invalid: {error}"), "rename it");
            id.clone()
        }
    };
    let (ports, left_to_docker) = ports(swarm, &mut complain);
    let stack = swarm.labels.get(STACK_LABEL);
    let mut service = Service {
        name: name.as_str().to_owned(),
        ports,
        docker_ports: left_to_docker.iter().take(LISTED_HOST_PORTS).copied().collect(),
        networks: places(swarm, networks, &mut complain),
        // The labels get the room in the record that these leave.
        docker_vips: networks.on_overlays(swarm.vips.iter().map(|(network, vip)| (network, *vip))),
        endpoint_mode: if swarm.dnsrr { EndpointMode::Dnsrr } else { EndpointMode::Vip },
        stack: stack.filter(|stack| stack.parse::<ServiceId>().is_ok()).cloned(),
        created_ms: swarm.created_ms,
        is_scaled_to_zero: swarm.wanted == Some(0),
        spec_version: version::of_swarm(selection.version(swarm)),
        ..Service::new(id.clone())
    };
    // Labels of the service override those of its containers.
    let mut labels: BTreeMap<&str, &str> = BTreeMap::new();
    for (name, text) in swarm.container_labels.iter().chain(&swarm.labels) {
        labels.insert(name, text);
    }
    service.has_label_ports = labels.keys().any(|name| name.starts_with("portolan.publish"));
    if service.has_label_ports {
        let ports = service.ports.iter().take(LISTED_MESH_PORTS);
        service.unlabelled_targets = ports.map(portolan_model::Ports::targets_of).collect();
    }
    let is_chosen = selection.has(swarm, &labels);
    let missed: Vec<&str> = ESSENTIAL_LABELS
        .into_iter()
        .filter(|name| !is_chosen && labels.contains_key(name))
        .collect();
    let mut labels = Labels::apply(labels, &source, &mut service);
    labels.enabled &= is_chosen;
    service.is_updating = service.local_first && swarm.is_updating;
    let has_rules = service.has_rules();
    if !labels.enabled && labels.wrong.is_empty() && !has_rules {
        found.clear();
    }
    if let Some(name) = &labels.service {
        name.as_str().clone_into(&mut service.name);
    }
    if service.endpoint_mode == EndpointMode::Dnsrr {
        for place in &mut service.networks {
            place.vip = None;
        }
        service.docker_vips.clear();
    }
    let ours = labels.declares
        || !(service.ports.is_empty()
            && service.networks.is_empty()
            && service.docker_vips.is_empty()
            && left_to_docker.is_empty());
    findings.extend(found);
    for label in missed {
        findings.push(Finding::new(
            Some(&id),
            &source,
            label,
            "it is ignored, because `portolan swarm install --only` left the service to Docker",
            "add the label portolan.enable=true, run `portolan swarm install --all`, or remove this label",
        ));
    }
    findings.extend(
        labels
            .wrong
            .into_iter()
            .map(|diagnostic| Finding { service: Some(id.clone()), diagnostic }),
    );
    let is_served = ours && labels.fits && labels.enabled;
    if !is_served {
        service = service.left_to_docker();
        let unlisted = service.docker_ports.get(4 * LISTED_HOST_PORTS);
        if let Some(first) = unlisted.filter(|_| !service.restrictions().is_none()) {
            let message = format!(
                "its restrictions may not apply from {first} on, because Portolan does not serve the service and has no room to list so many ports"
            );
            findings.push(Finding::new(
                Some(&id),
                &source,
                "",
                &message,
                "publish fewer ports, or let Portolan serve it",
            ));
        }
        service.docker_ports.truncate(4 * LISTED_HOST_PORTS);
        if !has_rules {
            unserved.push(service);
            return None;
        }
    }
    Some(DesiredService { service, origin: Origin::Swarm, left_to_docker })
}

/// Returns the ports that Portolan serves, and those that Docker serves.
fn ports(
    swarm: &SwarmService,
    complain: &mut dyn FnMut(&str, &str, &str),
) -> (Vec<PublishedPort>, Vec<PublishedPort>) {
    let (mut ours, mut dockers) = (Vec::new(), Vec::new());
    // The Swarm also lists ports that the user chose. Exclude them, because they may have the same
    // target.
    let assigned = swarm.assigned.iter();
    let mut chosen: Vec<&SwarmPort> = assigned.filter(|port| !swarm.ports.contains(port)).collect();
    for port in &swarm.ports {
        // Skip the port until the Swarm has assigned one. The service then gets a new version.
        let Some(published) = published(port, &mut chosen) else {
            continue;
        };
        let text = format!("{published}:{}/{}", port.target, port.protocol);
        match parse_port(&text) {
            Ok(read) if port.host => {
                dockers.push(PublishedPort { mode: PublishMode::Host, ..read });
            }
            Ok(read) => ours.push(read),
            Err(error) => {
                let Mistake { message, remedy } = error.explain();
                let effect = "so bans and restrictions may not be enforced on this port";
                complain("ports", &format!("{text}: {message}, {effect}"), &remedy);
            }
        }
    }
    (ranges(ours), ranges(dockers))
}

/// Returns the published port. If the Swarm chose it, it is removed from `chosen`.
fn published(port: &SwarmPort, chosen: &mut Vec<&SwarmPort>) -> Option<u16> {
    if port.published > 0 {
        return Some(port.published);
    }
    let same = |other: &&SwarmPort| {
        (other.target, &other.protocol, other.host) == (port.target, &port.protocol, port.host)
    };
    let at = chosen.iter().position(same)?;
    let assigned = chosen.remove(at).published;
    (assigned > 0).then_some(assigned)
}

/// Merges adjacent ports into ranges. The Swarm lists each port of a range, and a record has no
/// room for many ports.
fn ranges(mut ports: Vec<PublishedPort>) -> Vec<PublishedPort> {
    ports.sort_by_key(|port| (port.protocol, port.published, port.target));
    ports.dedup();
    let mut ranges: Vec<PublishedPort> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some(range)
                if range.protocol == port.protocol
                    && range.published.checked_add(range.count) == Some(port.published)
                    && range.target.checked_add(range.count) == Some(port.target) =>
            {
                range.count += 1;
            }
            _ => ranges.push(port),
        }
    }
    ranges
}

/// Returns the service's networks that belong to Portolan's driver. Docker serves the others.
fn places(
    swarm: &SwarmService,
    networks: &Networks,
    complain: &mut dyn FnMut(&str, &str, &str),
) -> Vec<ServiceNetwork> {
    let mut places: Vec<ServiceNetwork> = Vec::new();
    for (id, aliases) in &swarm.networks {
        let Some(name) = networks.name(id) else {
            continue;
        };
        if places.iter().any(|place| place.name == *name) {
            continue;
        }
        let mut good: Vec<String> = Vec::new();
        for alias in aliases {
            match check_alias(alias) {
                Ok(alias) if alias == swarm.name || good.contains(&alias) => {}
                Ok(alias) => good.push(alias),
                Err(error) => {
                    let Mistake { message, remedy } = error.explain();
                    complain(&format!("networks.{name}.aliases"), &message, &remedy);
                }
            }
        }
        places.push(ServiceNetwork {
            name: name.clone(),
            aliases: good,
            vip: swarm.vips.get(id).copied(),
        });
    }
    places
}
