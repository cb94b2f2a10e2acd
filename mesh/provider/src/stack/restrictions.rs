//! Reads the options that keep clients from published ports. An option that cannot be read restricts, and its problem says who
//! is shut out. A stack file with such a problem is refused, but Docker accepts any label.

use ipnetwork::IpNetwork;
use portolan_model::{
    ClientLimits, ClientRate, MAX_LIST_NAME, Restrictions, Service, is_list_name,
};

use super::{record_size::too_long, rules};
use crate::{
    cursor::{At, nearest},
    diagnostic::{Fault, quoted},
    subnet::parse_cidr,
};

/// The names of the options.
pub(crate) const KEYS: &[&str] = &["allow", "client_address", "client_connections", "client_rate"];
/// The list that allows nobody.
const NONE: &str = "none";
/// The number of entries that an allow list keeps however long its service's record is.
const MIN_ENTRIES: usize = 16;
/// The same for the names of lists.
const MIN_NAMES: usize = 2;
/// A number of entries that no record has room for.
const MAX_ENTRIES: usize = 256;
const ALL_SHUT_OUT: &str = "so every client of the published ports is blocked";

/// Reads the option with one of the [`KEYS`].
pub(crate) fn read(key: &str, at: &At<'_>, service: &mut Service) {
    let is_unreadable_limit = match key {
        "client_connections" => {
            service.limits.connections = at.number(1, ClientLimits::MAX);
            service.limits.connections.is_none()
        }
        "client_rate" => {
            service.limits.rate = client_rate(at);
            service.limits.rate.is_none()
        }
        "client_address" => return read_client_address(at, service),
        _ => return read_allow(at, service),
    };
    if is_unreadable_limit {
        service.allow = Restrictions::nobody();
        service.allow_lists.clear();
        at.add_effect(ALL_SHUT_OUT);
    }
}

/// Returns the option that an unknown label probably means.
pub(crate) fn key_like(name: &str, at: &At<'_>) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    if rules::side_like(&name).is_some() {
        // `allow_from` may name callers or clients.
        let text = at.plain_text().unwrap_or_default();
        let has_ranges =
            entries(&text).any(|entry| entry.starts_with('@') || parse_cidr(entry).is_ok());
        return (name.starts_with("allow") && has_ranges).then_some("allow");
    }
    nearest(&name, KEYS).or_else(|| KEYS.iter().copied().find(|key| name.starts_with(key)))
}

/// Drops entries from the end of the allow list while the service's record is too long.
pub(crate) fn shorten_allow(root: &At<'_>, service: &mut Service) {
    let listed = service.allow.clone();
    let names = service.allow_lists.clone();
    service.allow.truncate(MAX_ENTRIES);
    service.allow_lists.truncate(MAX_ENTRIES);
    while service.allow.len() > MIN_ENTRIES && too_long(service).is_some() {
        service.allow.pop();
    }
    while service.allow_lists.len() > MIN_NAMES && too_long(service).is_some() {
        service.allow_lists.pop();
    }

    if let Some(first_dropped) = listed.get(service.allow.len()) {
        root.error(
            format!(
                "only {} of the {} `allow` entries fit in the service's record",
                service.allow.len(),
                listed.len()
            ),
            "store them with `portolan allow --list NAME -f FILE`, and write `@NAME` instead",
        );
        root.add_effect(&format!(
            "so the clients in {first_dropped} and all later entries are blocked"
        ));
    }
    if let Some(dropped) = names.get(service.allow_lists.len()..).filter(|rest| !rest.is_empty()) {
        root.error(
            format!(
                "only {} of the {} lists in `allow` fit in the service's record",
                service.allow_lists.len(),
                names.len()
            ),
            "merge some lists, or give them shorter names",
        );
        root.add_effect(&format!("so the clients in @{} are blocked", dropped.join(", @")));
    }
}

fn read_allow(at: &At<'_>, service: &mut Service) {
    let items = at.is_list().then(|| at.items());
    let mut listed = Vec::new();
    let mut names = Vec::new();
    let mut wrong: Vec<(&At<'_>, Option<Fault>)> = Vec::new();
    let mut says_none = false;
    for item in items.as_deref().unwrap_or(std::slice::from_ref(at)) {
        let Some(text) = item.plain_text().filter(|text| !crate::cursor::has_variable(text)) else {
            wrong.extend((!item.is_null()).then_some((item, None)));
            continue;
        };
        for entry in entries(&text) {
            match (entry.strip_prefix('@'), parse_cidr(entry)) {
                (Some(name), _) if is_list_name(name) => names.push(name.to_owned()),
                (Some(_), _) => wrong.push((item, Some(invalid_name(entry)))),
                (None, Ok(range)) => listed.push(unmapped(range)),
                (None, Err(_)) if entry == NONE => says_none = true,
                (None, Err(_)) if is_bare_name(entry) => wrong.push((item, Some(bare_name(entry)))),
                (None, Err(error)) => wrong.push((item, Some(Fault::of(&error)))),
            }
        }
    }

    let allows_nobody = listed.is_empty() && names.is_empty();
    if allows_nobody && wrong.is_empty() && !says_none {
        let remedy = format!("write `{NONE}` if you mean that, or remove `allow`");
        wrong.push((at, Some(Fault::new("the list is empty", remedy))));
    }
    let effect = if allows_nobody {
        ALL_SHUT_OUT
    } else {
        "so the clients it was meant to allow are blocked"
    };
    for (item, fault) in wrong {
        match fault {
            Some(fault) => item.fault(fault),
            // This reports why the item is no text.
            None => drop(item.text()),
        }
        item.add_effect(effect);
    }

    if service.allow == Restrictions::nobody() {
        // An unreadable limit may have closed the ports already.
        if service.allow_lists.is_empty() {
            return;
        }
        service.allow.clear();
    }
    service.allow.extend(listed);
    service.allow_lists.extend(names);
    service.allow_lists.sort();
    service.allow_lists.dedup();
    if service.allow.is_empty() {
        service.allow = Restrictions::nobody();
    }
}

/// Turns a range such as `::ffff:192.0.2.0/120`, as servers log their IPv4 clients, into the IPv4 range.
fn unmapped(range: IpNetwork) -> IpNetwork {
    let ip = range.ip().to_canonical();
    let prefix = range.prefix().checked_sub(96).filter(|_| range.is_ipv6() && ip.is_ipv4());
    prefix.and_then(|prefix| IpNetwork::new(ip, prefix).ok()).unwrap_or(range)
}

/// Returns true for what looks like a list's name without its `@`, rather than a host name or a mistyped address.
fn is_bare_name(entry: &str) -> bool {
    is_list_name(entry)
        && entry.starts_with(|first: char| first.is_ascii_alphabetic())
        && !entry.contains('.')
}

fn bare_name(entry: &str) -> Fault {
    Fault::new(
        format!("{} is not a network", quoted(entry)),
        format!("write @{entry} for a named allow list, or a network such as 10.1.0.0/20"),
    )
}

fn invalid_name(entry: &str) -> Fault {
    Fault::new(
        format!("{} is not the name of an allow list", quoted(entry)),
        format!(
            "write @ and up to {MAX_LIST_NAME} letters, digits, '.', '_' and '-', such as @office"
        ),
    )
}

fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| it == ',' || it.is_whitespace()).filter(|entry| !entry.is_empty())
}

fn read_client_address(at: &At<'_>, service: &mut Service) {
    let is_required = at.choice(&[("preferred", false), ("required", true)]);
    service.requires_client_address = is_required.unwrap_or(true);
    if is_required.is_none() {
        at.add_effect("so clients whose addresses would be hidden are blocked");
    }
}

fn client_rate(at: &At<'_>) -> Option<ClientRate> {
    let text = at.text()?;
    let rate = text.split_once('/').and_then(|(count, unit)| {
        let count = count.parse().ok().filter(|count| (1..=ClientLimits::MAX).contains(count))?;
        let (_, period_s) = ClientRate::UNITS.into_iter().find(|(name, _)| *name == unit)?;
        Some(ClientRate { count, period_s })
    });
    if rate.is_none() {
        at.error(
            format!("{} is not a rate", quoted(&text)),
            "write a number from 1 to 1000000 followed by /s, /m or /h, such as 20/s",
        );
    }
    rate
}
