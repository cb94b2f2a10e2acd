//! Reads the top-level `networks`.

use ipnetwork::Ipv4Network;
use portolan_model::{INGRESS_NETWORK, NameError, NetworkName};

use super::{StackNetwork, context::Context};
use crate::{
    cursor::{At, Field},
    diagnostic::{Fault, quoted},
    subnet::parse_subnet,
};

const KEYS: &[&str] = &[
    "attachable",
    "driver",
    "driver_opts",
    "enable_ipv4",
    "enable_ipv6",
    "encrypted",
    "external",
    "internal",
    "ipam",
    "labels",
    "name",
];
const IPAM_KEYS: &[&str] = &["config", "driver", "options"];
const POOL_KEYS: &[&str] = &["aux_addresses", "gateway", "ip_range", "subnet"];
const EXTERNAL_KEYS: &[&str] = &["name"];
const ENCRYPTED: &str = "encrypted";
/// The networks that are local to each Docker engine. They do not connect to other nodes.
const OF_ENGINE: &[&str] = &["bridge", "host", "none"];

pub(super) fn read_all(at: &At<'_>, context: &mut Context) -> Vec<StackNetwork> {
    at.fields()
        .iter()
        .filter_map(|field| {
            let network = read(field, context);
            let name = network.as_ref().map(|n| n.name.clone());
            context.networks.insert(field.name.to_owned(), name);
            network
        })
        .collect()
}

fn read(field: &Field<'_>, context: &mut Context) -> Option<StackNetwork> {
    let (mut given_name, mut subnet, mut described) = (None, None, false);
    let (mut internal, mut encrypted, mut external) = (false, false, false);
    for option in field.value.fields() {
        let at = &option.value;
        match option.name {
            "name" => given_name = given_name.or_else(|| at.text()),
            "external" if at.is_map() => {
                // Compose files before version 3.5 use this form.
                external = true;
                for option in at.fields() {
                    match option.name {
                        "name" => given_name = option.value.text(),
                        _ => option.unknown(EXTERNAL_KEYS),
                    }
                }
            }
            "external" => external = at.flag().unwrap_or(false),
            "internal" => internal = at.flag().unwrap_or(false),
            "encrypted" => encrypted |= at.flag().unwrap_or(false),
            "attachable" => {
                at.flag();
            }
            "driver" => read_driver(at),
            "driver_opts" => encrypted |= read_driver_opts(at),
            "ipam" => subnet = read_ipam(at, context),
            "enable_ipv6" if at.flag() == Some(true) => {
                at.error("IPv6 networks are not supported yet", "remove it");
            }
            "enable_ipv4" if at.flag() == Some(false) => {
                at.error("a network without IPv4 is not supported", "remove it");
            }
            "enable_ipv4" | "enable_ipv6" => {}
            "labels" => at.ignore("networks.labels"),
            _ => option.unknown(KEYS),
        }
        // `docker compose config` writes an empty `ipam` for every network.
        described |= matches!(option.name, "ipam" | "driver_opts") && !at.is_empty();
    }
    described |= internal || encrypted;
    if external && described {
        field.value.error(
            "an external network cannot be configured here",
            "keep only `external` and `name`",
        );
    }
    if external && OF_ENGINE.contains(&given_name.as_deref().unwrap_or(field.name)) {
        return None;
    }
    let name = read_name(field, given_name, external, context)?;
    let only_subnet = subnet.is_some() && !(external || internal || encrypted);
    if name.as_str() == INGRESS_NETWORK && !only_subnet {
        field.error(
            "the ingress network is built in, and only its subnet can be set",
            "keep only `name` and `ipam` with a subnet, or remove it",
        );
        return None;
    }
    if let Some(subnet) = subnet {
        context.subnets.push((subnet, name.clone()));
    }
    Some(StackNetwork { name, subnet, internal, encrypted, external })
}

fn read_name(
    field: &Field<'_>,
    given: Option<String>,
    external: bool,
    context: &Context,
) -> Option<NetworkName> {
    let full = given.unwrap_or_else(|| {
        if external { field.name.to_owned() } else { context.full_name(field.name) }
    });
    let name: NetworkName =
        full.parse().map_err(|error| field.fault(Fault::of::<NameError>(&error))).ok()?;
    if context.networks.values().flatten().any(|n| *n == name) {
        field.error(
            format!("network {name} is already declared under another key"),
            "give one of the two another `name`",
        );
        return None;
    }
    Some(name)
}

fn read_driver(at: &At<'_>) {
    if at.is_null() {
        return;
    }
    let Some(driver) = at.text() else { return };
    // The name of a plugin may have a registry, a tag or a digest: `example.org/portolan:latest`.
    let plugin = driver.rsplit('/').next().and_then(|name| name.split([':', '@']).next());
    let is_ours = plugin == Some("portolan");
    if !is_ours && !matches!(driver.as_str(), "" | "overlay" | "bridge" | "default") {
        at.error(
            format!("the driver {} is not supported", quoted(&driver)),
            "write overlay, or remove it",
        );
    }
}

/// Returns true if the options request encryption. Like Docker, it treats an empty option
/// (`encrypted: ""`) as true.
fn read_driver_opts(at: &At<'_>) -> bool {
    let mut encrypted = false;
    for option in at.fields() {
        if option.name == ENCRYPTED {
            let bare = option.value.plain_text().is_none_or(|text| text.is_empty());
            encrypted = bare || option.value.flag().unwrap_or(false);
        } else {
            option.ignore("networks.driver_opts.", &[ENCRYPTED]);
        }
    }
    encrypted
}

fn read_ipam(at: &At<'_>, context: &Context) -> Option<Ipv4Network> {
    let mut subnet = None;
    for option in at.fields() {
        match option.name {
            "config" => subnet = read_pools(&option.value, context),
            "driver" => {
                if option.value.text().is_some_and(|driver| driver != "default") {
                    option.value.error(
                        "only the default driver is supported, because each node assigns addresses from its own slices",
                        "write default, or remove it",
                    );
                }
            }
            "options" => option.value.ignore("networks.ipam.options"),
            _ => option.unknown(IPAM_KEYS),
        }
    }
    subnet
}

fn read_pools(at: &At<'_>, context: &Context) -> Option<Ipv4Network> {
    let mut found: Option<(Ipv4Network, bool)> = None;
    for pool in at.items() {
        for option in pool.fields() {
            match option.name {
                "subnet" => {
                    let Some(subnet) = option.value.parse(parse_subnet) else {
                        continue;
                    };
                    match found {
                        Some((first, _)) => option.value.error(
                            format!("the network already has the subnet {first}"),
                            "keep one subnet, and make it larger if it is too small",
                        ),
                        None => found = Some((subnet, is_free(&option.value, subnet, context))),
                    }
                }
                "gateway" | "ip_range" | "aux_addresses" => {
                    option.value.ignore(&format!("networks.ipam.config.{}", option.name));
                }
                _ => option.unknown(POOL_KEYS),
            }
        }
    }
    found.and_then(|(subnet, is_free)| is_free.then_some(subnet))
}

/// Reports a subnet that overlaps that of an earlier network, and returns false then.
fn is_free(at: &At<'_>, subnet: Ipv4Network, context: &Context) -> bool {
    if let Some((other, name)) = context.subnets.iter().find(|(o, _)| o.overlaps(subnet)) {
        at.error(
            format!("{subnet} overlaps {other} of network {name}"),
            "give each network its own subnet",
        );
        return false;
    }
    true
}
