//! Reads `services`.

mod ports;

use std::collections::BTreeSet;

use portolan_model::{
    EndpointMode, HealthProbe, NameError, NetworkName, PlaneChoice, Protocol, ProxyProtocol,
    Service, ServiceId, ServiceNetwork,
};

use super::{
    context::{Context, DEFAULT_NETWORK},
    extends::{self, NetworkSettings},
    options,
    record_size::too_long,
    task,
};
use crate::{
    cursor::{At, Field},
    diagnostic::{Fault, quoted},
};

const KEYS: &[&str] = &["deploy", "extends", "networks", "ports", "x-portolan"];
const DEPLOY_KEYS: &[&str] = &["endpoint_mode", "mode", "replicas"];
const PLACE_KEYS: &[&str] = &["aliases"];

pub(super) fn read_all(at: &At<'_>, context: &mut Context) -> Vec<Service> {
    let fields = at.fields();
    // Collect all names first, so that tasks can refer to any service.
    for field in &fields {
        let id = context
            .full_name(field.name)
            .parse()
            .map_err(|error| field.fault(Fault::of::<NameError>(&error)))
            .ok();
        context.services.insert(field.name.to_owned(), id);
    }
    let settings = extends::network_settings(&fields);
    fields.iter().filter_map(|field| read(field, &settings, context)).collect()
}

fn read(
    field: &Field<'_>,
    settings: &NetworkSettings<'_>,
    context: &mut Context,
) -> Option<Service> {
    let id: Option<ServiceId> = context.services.get(field.name).cloned().flatten();
    // An invalid name was already reported. Use a placeholder, so that the rest of the service is
    // checked too.
    let mut service = Service::new(match id {
        Some(id) => id,
        None => "unnamed".parse().ok()?,
    });
    service.stack.clone_from(&context.stack);
    let (mut networks, mut extra) = (None, None);
    for option in field.value.fields() {
        match option.name {
            "ports" => service.ports = ports::read_all(&option.value, field.name, context),
            "networks" => networks = Some(option.value),
            "deploy" => service.endpoint_mode = read_deploy(&option.value),
            "extends" => extends::check(&option, settings, context),
            "x-portolan" => extra = Some(option.value),
            _ => option.ignore("", KEYS),
        }
    }
    service.networks = read_networks(networks.as_ref(), field, context);
    if let Some(extra) = &extra {
        options::read(extra, &mut service, &mut |tasks| {
            task::read_all(tasks, Some(field.name), context);
        });
        for (fault, _) in contradictions(&service) {
            extra.fault(fault);
        }
    }
    if let Some(fault) = too_long(&service) {
        field.fault(fault);
    }
    Some(service)
}

fn read_deploy(at: &At<'_>) -> EndpointMode {
    let mut mode = EndpointMode::default();
    for option in at.fields() {
        let at = &option.value;
        match option.name {
            // The number of tasks depends on the program that starts them, so these values are only
            // checked.
            "mode" => {
                at.choice(&[
                    ("replicated", ()),
                    ("global", ()),
                    ("replicated-job", ()),
                    ("global-job", ()),
                ]);
            }
            "replicas" => {
                at.number(0, u32::MAX);
            }
            "endpoint_mode" => {
                mode = at
                    .choice(&[("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)])
                    .unwrap_or_default();
            }
            _ => option.ignore("deploy.", DEPLOY_KEYS),
        }
    }
    mode
}

fn read_networks(
    at: Option<&At<'_>>,
    service: &Field<'_>,
    context: &mut Context,
) -> Vec<ServiceNetwork> {
    let mut places = Vec::new();
    match at {
        Some(at) if at.is_map() => {
            for field in at.fields() {
                let aliases = read_place(&field.value);
                let fault = |fault| field.fault(fault);
                join(&mut places, field.name, aliases, &fault, service, context);
            }
        }
        Some(at) => {
            for item in at.items() {
                let Some(key) = item.text() else { continue };
                let fault = |fault| item.fault(fault);
                join(&mut places, &key, Vec::new(), &fault, service, context);
            }
        }
        None => {}
    }
    if at.is_none_or(At::is_empty) {
        let fault = |fault| service.fault(fault);
        join(&mut places, DEFAULT_NETWORK, Vec::new(), &fault, service, context);
    }
    places
}

/// Adds a service to the network with this key.
fn join(
    places: &mut Vec<ServiceNetwork>,
    key: &str,
    mut aliases: Vec<String>,
    fault: &dyn Fn(Fault),
    service: &Field<'_>,
    context: &mut Context,
) {
    let name = match context.network(key) {
        Ok(Some(name)) => name,
        Ok(None) => return,
        Err(undeclared) => return fault(undeclared),
    };
    let lower = service.name.to_ascii_lowercase();
    let other = context.names.insert((name.clone(), lower), service.name.to_owned());
    if other.as_deref() == Some(service.name) {
        fault(Fault::new(
            format!("the service is on network {} twice", quoted(key)),
            "remove one of the two",
        ));
        return;
    }
    if let Some(other) = other {
        fault(Fault::new(
            format!(
                "service {other} has the same name on network {name}, because DNS ignores case"
            ),
            "rename one of the two",
        ));
        return;
    }
    if context.stack.is_some() && !aliases.iter().any(|alias| alias == service.name) {
        aliases.insert(0, service.name.to_owned());
    }
    places.push(ServiceNetwork { name, aliases, vip: None });
}

/// Reads the aliases of a service on one network.
fn read_place(at: &At<'_>) -> Vec<String> {
    let (mut aliases, mut seen) = (Vec::new(), BTreeSet::new());
    for option in at.fields() {
        match option.name {
            "aliases" => {
                for item in option.value.items() {
                    if let Some(alias) = item.parse(check_alias)
                        && seen.insert(alias.clone())
                    {
                        aliases.push(alias);
                    }
                }
            }
            "ipv4_address" | "ipv6_address" | "link_local_ips" | "mac_address" => {
                option.fault(Fault::new(
                    "task addresses cannot be set, because each node assigns them from its slices",
                    "remove it, and reach the service by its name or an alias",
                ));
            }
            "driver_opts" | "gw_priority" | "interface_name" | "priority" => {
                option.value.ignore(&format!("networks.{}", option.name));
            }
            _ => option.unknown(PLACE_KEYS),
        }
    }
    aliases
}

/// Checks an alias. It is one DNS label or several separated by dots, at most 253 characters (RFC
/// 1035).
pub(crate) fn check_alias(text: &str) -> Result<String, NameError> {
    for label in text.split('.') {
        label.parse::<NetworkName>()?;
    }
    if text.len() > 253 {
        return Err(NameError::TooLong(text.to_owned()));
    }
    Ok(text.to_owned())
}

/// A function that removes a contradictory option from a service.
pub(crate) type Mend = fn(&mut Service);

/// Returns the options that contradict other parts of the service, each with a function that
/// removes the contradiction, so that the service can still be served. Call it when the whole
/// service has been read, because the other parts may follow the options.
pub(crate) fn contradictions(service: &Service) -> Vec<(Fault, Mend)> {
    let has = |protocol| service.ports.iter().any(|port| port.protocol == protocol);
    let probe_port = service.health.as_ref().map(|check| match &check.probe {
        HealthProbe::Tcp { port } | HealthProbe::Http { port, .. } => *port,
    });
    let mut found: Vec<(Fault, Mend)> = Vec::new();
    if probe_port == Some(0) && !has(Protocol::Tcp) {
        let fault = Fault::new(
            "the health check has no port, and the service publishes no tcp port that the check could use",
            "give `health` a port",
        );
        found.push((fault, |service| service.health = None));
    }
    if service.proxy_protocol == Some(ProxyProtocol::V1) && has(Protocol::Udp) {
        let fault = Fault::new(
            "proxy_protocol v1 does not support udp, which the service publishes",
            "use v2-every-datagram or v2",
        );
        found.push((fault, |service| service.proxy_protocol = None));
    }
    if service.proxy_protocol.is_some() && service.plane == PlaneChoice::Ebpf {
        let fault = Fault::new(
            "the ebpf plane forwards packets unchanged and cannot add the PROXY protocol",
            "remove `plane` or `proxy_protocol`: with ebpf, a task sees the client's address anyway",
        );
        found.push((fault, |service| service.plane = PlaneChoice::default()));
    }
    found
}
