//! Reads `x-portolan` of a service: options that the Compose format does not have.

use portolan_model::{
    Balancing, Delivery, HealthCheck, HealthProbe, PlaneChoice, ProxyProtocol, Service, Side,
};

use super::{canary, floating, restrictions, rules};
use crate::{
    cursor::{At, Field},
    duration::parse_duration,
};

/// The keys of a service's `x-portolan`.
pub(crate) const KEYS: &[&str] = &[
    "address",
    "address_exclusive",
    "address_link",
    "address_mode",
    "address_nodes",
    "allow",
    "balancing",
    "canary_of",
    "client_address",
    "client_connections",
    "client_rate",
    "delivery",
    "drain",
    "from",
    "health",
    "hold",
    "idle_timeout",
    "ipv6",
    "local_first",
    "node_timeout",
    "plane",
    "policy",
    "proxy_protocol",
    "share",
    "tasks",
    "to",
    "udp_idle_timeout",
    "zone_first",
];
pub(crate) const HEALTH_KEYS: &[&str] =
    &["fall", "host", "http", "interval", "port", "rise", "status", "tcp", "timeout"];

pub(super) fn read(at: &At<'_>, service: &mut Service, read_tasks: &mut dyn FnMut(&At<'_>)) {
    for option in at.fields() {
        read_option(&option, service, read_tasks);
    }
    floating::finish(at, service);
    canary::read(at, service);
}

/// Reads one option of a service. It passes the option `tasks` to `read_tasks`.
pub(crate) fn read_option(
    option: &Field<'_>,
    service: &mut Service,
    read_tasks: &mut dyn FnMut(&At<'_>),
) {
    let at = &option.value;
    match option.name {
        "balancing" => {
            set(
                &mut service.balancing,
                at.choice(&[
                    ("round-robin", Balancing::RoundRobin),
                    ("least-connections", Balancing::LeastConnections),
                    ("source-hash", Balancing::SourceHash),
                ]),
            );
        }
        "local_first" => set(&mut service.local_first, at.flag()),
        "zone_first" => set(&mut service.zone_first, at.flag()),
        "address" | "address_exclusive" | "address_link" | "address_mode" | "address_nodes" => {
            floating::read(option, service);
        }
        key if restrictions::KEYS.contains(&key) => restrictions::read(key, at, service),
        "ipv6" => {
            if let Some(wanted) = at.flag() {
                (service.ipv6, service.refuses_ipv6) = (wanted, !wanted);
            }
        }
        "drain" => set(&mut service.drain_ms, at.parse(parse_duration)),
        "idle_timeout" => service.tcp_idle_ms = at.parse(parse_duration).filter(|ms| *ms > 0),
        "udp_idle_timeout" => {
            if let Some(ms) = positive(at) {
                service.set_udp_timeout(ms);
            }
        }
        "delivery" => {
            service.delivery =
                at.choice(&[("engine", Delivery::Engine), ("overlay", Delivery::Overlay)]);
        }
        "node_timeout" => service.node_timeout_ms = node_timeout(at),
        "hold" => service.hold_ms = at.parse(crate::duration::parse_hold),
        // They belong together, so `canary::read` reads them.
        "canary_of" | "share" => {}
        "health" => service.health = read_health(at),
        "proxy_protocol" => {
            let chosen = at.choice(&[
                ("v1", (ProxyProtocol::V1, false)),
                ("v2", (ProxyProtocol::V2, false)),
                ("v2-every-datagram", (ProxyProtocol::V2, true)),
            ]);
            service.proxy_protocol = chosen.map(|(version, _)| version);
            service.proxy_every_datagram = chosen.is_some_and(|(_, every)| every);
        }
        "plane" => {
            set(
                &mut service.plane,
                at.choice(&[
                    ("auto", PlaneChoice::Auto),
                    ("ebpf", PlaneChoice::Ebpf),
                    ("relay", PlaneChoice::Relay),
                ]),
            );
        }
        "from" => rules::read(at, Side::From, service),
        "to" => rules::read(at, Side::To, service),
        "policy" => rules::read_policy(at, service),
        "tasks" => read_tasks(at),
        _ => option.unknown(KEYS),
    }
}

fn set<T>(field: &mut T, read: Option<T>) {
    if let Some(read) = read {
        *field = read;
    }
}

/// Reads a duration that must not be 0.
fn positive(at: &At<'_>) -> Option<u32> {
    let ms = at.parse(parse_duration)?;
    if ms == 0 {
        at.error("the duration is 0", "write a longer one, such as 30s");
        return None;
    }
    Some(ms)
}

fn node_timeout(at: &At<'_>) -> Option<u32> {
    let ms = at.parse(parse_duration)?;
    if ms > Service::MAX_NODE_TIMEOUT_MS {
        at.error("the other nodes forget a dead node after 10m", "write 10m or less");
        return None;
    }
    Some(ms)
}

fn read_health(at: &At<'_>) -> Option<HealthCheck> {
    let (mut tcp, mut path, mut port, mut status) = (None, None, None, None);
    let mut check = HealthCheck {
        probe: HealthProbe::Tcp { port: 0 },
        interval_ms: 2000,
        timeout_ms: 1000,
        rise: 2,
        fall: 3,
    };
    let (mut asks_tcp, mut asks_http, mut host) = (false, false, None);
    for option in at.fields() {
        let at = &option.value;
        match option.name {
            "tcp" => {
                asks_tcp = true;
                tcp = read_tcp(at);
            }
            "http" => {
                asks_http = true;
                path = read_path(at);
            }
            "port" => port = at.number(1, u16::MAX).map(|port| (port, option)),
            "status" => status = at.number(100, 599_u16).map(|status| (status, option)),
            "host" => host = read_host(at),
            "interval" => set(&mut check.interval_ms, positive(at)),
            "timeout" => set(&mut check.timeout_ms, positive(at)),
            "rise" => set(&mut check.rise, at.number(1, u8::MAX)),
            "fall" => set(&mut check.fall, at.number(1, u8::MAX)),
            _ => option.unknown(HEALTH_KEYS),
        }
    }
    check.probe = match (asks_tcp, asks_http) {
        (true, false) => {
            for (number, option) in port.iter().chain(&status) {
                option.value.error(
                    format!("`{}: {number}` is only valid for an `http` check", option.name),
                    "write the port as `tcp: PORT`, without `port` and `status`",
                );
            }
            if host.is_some() {
                at.error("`host` is only valid for an `http` check", "remove it");
            }
            HealthProbe::Tcp { port: tcp? }
        }
        (false, true) => HealthProbe::Http {
            port: port.map_or(0, |(port, _)| port),
            path: path?,
            host,
            status: status.map_or(0, |(status, _)| status),
        },
        (true, true) => {
            at.error("the health check has both `tcp` and `http`", "remove one of the two");
            return None;
        }
        (false, false) => {
            if at.is_map() || at.is_null() {
                at.error(
                    "the health check has neither `tcp` nor `http`",
                    "add `tcp: PORT`, `tcp: true` or `http: /path`",
                );
            }
            return None;
        }
    };
    Some(check)
}

/// Reads a port. `true` gives 0, which means the target port of the first published TCP port.
fn read_tcp(at: &At<'_>) -> Option<u16> {
    if !at.is_flag() {
        return at.number(1, u16::MAX);
    }
    if at.flag() == Some(false) {
        at.error(
            "`tcp: false` does not turn the health check off",
            "remove `health`, or write `tcp: true`",
        );
        return None;
    }
    Some(0)
}

/// Reads a path. It is copied unchanged into the request line (RFC 9112, section 3.2.1), so it must
/// be valid there.
fn read_path(at: &At<'_>) -> Option<String> {
    let path = at.text()?;
    if !path.starts_with('/') || !path.bytes().all(|b| b.is_ascii_graphic()) {
        at.error(
            format!("{} is not a path", crate::diagnostic::quoted(&path)),
            "write a path that starts with / and has only printable ASCII characters, such as /health",
        );
        return None;
    }
    Some(path)
}

/// Reads the value of the header `Host` (RFC 9110, section 7.2).
fn read_host(at: &At<'_>) -> Option<String> {
    let host = at.text()?;
    if host.is_empty() || !host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:[]".contains(&b))
    {
        at.error(
            format!("{} is not a host", crate::diagnostic::quoted(&host)),
            "write a name without a scheme or a path, such as shop.example.com",
        );
        return None;
    }
    Some(host)
}
