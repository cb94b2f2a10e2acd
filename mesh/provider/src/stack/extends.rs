//! Checks `extends` and `include`, which bring in settings from elsewhere.
//!
//! The parser follows neither. It sees one file, and not the tags `!reset` and `!override` that
//! steer Compose's merge. Ignoring them could lose a port or an `allow` list. A certain loss is an
//! error. Another file may have nothing for the network, so it gets a warning.

use std::collections::BTreeMap;

use super::context::Context;
use crate::{
    cursor::{At, Field},
    diagnostic::quoted,
};

const KEYS: &[&str] = &["file", "service"];
const USE_MERGED: &str = "use the output of `docker compose config`";

/// The keys of services, each with the first of its settings that concerns the network.
pub(super) type NetworkSettings<'a> = BTreeMap<&'a str, &'a str>;

/// Finds the services that have settings for the network.
pub(super) fn network_settings<'a>(services: &[Field<'a>]) -> NetworkSettings<'a> {
    let entries = |at: &At<'a>| if at.is_map() { at.fields() } else { Vec::new() };
    let setting = |option: &Field<'a>| match option.name {
        "networks" | "ports" | "x-portolan" if !option.value.is_empty() => Some(option.name),
        "deploy" if entries(&option.value).iter().any(|it| it.name == "endpoint_mode") => {
            Some("deploy.endpoint_mode")
        }
        _ => None,
    };
    let first = |service: &Field<'a>| entries(&service.value).iter().find_map(setting);
    services.iter().filter_map(|service| Some((service.name, first(service)?))).collect()
}

/// Checks the `extends` of a service. If the base extends a third service, the check of the base
/// reports what that one has.
pub(super) fn check(extends: &Field<'_>, settings: &NetworkSettings<'_>, context: &Context) {
    let at = &extends.value;
    if at.is_null() {
        return;
    }
    let Some(base) = read_base(extends) else { return };
    if !context.services.contains_key(&base) {
        at.fault(context.undeclared("service", &base, context.services.keys(), "`services`"));
    } else if let Some(setting) = settings.get(base.as_str()) {
        extends.error(
            format!(
                "`extends` is not followed, so `{setting}` of service {} would be lost",
                quoted(&base)
            ),
            format!("share the settings with an anchor and `<<`, or {USE_MERGED}"),
        );
    } else {
        at.ignore("extends");
    }
}

/// Returns the key of the extended service, if it is in this file.
fn read_base(extends: &Field<'_>) -> Option<String> {
    let at = &extends.value;
    if !at.is_map() {
        return at.text();
    }
    let mut service = None;
    for option in at.fields() {
        match option.name {
            "service" => service = Some(option.value),
            "file" if option.value.is_null() => {}
            "file" => {
                option.report().warn(&format!(
                    "`extends` names another file, which is not read, so its ports, networks and `allow` lists do not apply; {USE_MERGED}"
                ));
                return None;
            }
            _ => option.unknown(KEYS),
        }
    }
    if service.is_none() {
        at.error("`extends` names no service", "add `service`");
    }
    service?.text()
}

/// Warns of an `include` that names files.
pub(super) fn check_include(include: &Field<'_>) {
    if !include.value.is_empty() {
        include.report().warn(&format!(
            "`include` names other files, which are not read, so their services and networks are missing; {USE_MERGED}"
        ));
    }
}
