//! Parses the values of configuration keys.

use std::{
    fmt::{self, Display, Formatter},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    str::FromStr,
};

use ipnetwork::Ipv4Network;
use portolan_docker::LabelSource;
use portolan_identity::Token;
use portolan_model::{IngressCalls, PlaneChoice, TaskId};
use portolan_provider::LABEL_PREFIX;

use super::{
    DockerChoice, LogFormat, VipChoice,
    key::DEFAULT_DOCKER,
    layer::{Fault, nearest, quoted},
};

type Parsed<T> = Result<T, Fault>;

/// Parses the name of a node or cluster, which must be a DNS label.
pub(crate) fn name(text: &str) -> Parsed<String> {
    // All names of the model follow the same rule, so any of its name types can check this one.
    TaskId::from_str(text).map(|name| name.as_str().to_owned()).map_err(|error| Fault::of(&error))
}

/// Parses a join token. An error does not quote it.
pub(crate) fn token(text: &str) -> Parsed<Token> {
    text.parse().map_err(|error| Fault::of(&error))
}

/// Parses a port other than 0.
pub(crate) fn port(text: &str) -> Parsed<u16> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(Fault::new(
            format!("{} is not a port", quoted(text)),
            "give a number from 1 to 65535",
        )),
    }
}

/// Parses an address at which other machines can reach a node.
pub(crate) fn unicast(text: &str) -> Parsed<IpAddr> {
    let address: IpAddr = text.parse().map_err(|_| {
        Fault::new(
            format!("{} is not an IP address", quoted(text)),
            "give an address of this machine, such as 10.0.0.5, without a port",
        )
    })?;
    let why = if address.is_unspecified() {
        "is the wildcard address, so other nodes cannot connect to it"
    } else if address.is_multicast() {
        "is a multicast address"
    } else if matches!(address, IpAddr::V4(v4) if v4.is_broadcast()) {
        "is the broadcast address"
    } else if matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()) {
        "is link-local, so it is only valid with an interface"
    } else {
        return Ok(address);
    };
    Err(Fault::new(
        format!("{address} {why}"),
        "give an address of this machine that other nodes can reach",
    ))
}

/// Parses an IPv4 address that the agent can add to the machine, or `none`.
pub(crate) fn node_address(text: &str) -> Parsed<Option<Ipv4Addr>> {
    if text == "none" {
        return Ok(None);
    }
    let remedy = "give an address that no machine uses, such as 169.254.77.53, or none";
    let address: Ipv4Addr = text
        .parse()
        .map_err(|_| Fault::new(format!("{} is not an IPv4 address", quoted(text)), remedy))?;
    let unfit = address.is_unspecified()
        || address.is_multicast()
        || address.is_broadcast()
        || address.is_loopback();
    if unfit {
        let message = format!("containers cannot reach their node at {address}");
        return Err(Fault::new(message, remedy));
    }
    Ok(Some(address))
}

/// Parses the subnet of a network.
pub(crate) fn subnet(text: &str) -> Parsed<Ipv4Network> {
    portolan_provider::parse_subnet(text).map_err(|error| Fault::of(&error))
}

/// Parses an address with a port.
pub(crate) fn listen(text: &str) -> Parsed<SocketAddr> {
    text.parse().map_err(|_| {
        let remedy = match text.parse::<IpAddr>() {
            Ok(IpAddr::V6(address)) => format!("add the port: [{address}]:7947"),
            Ok(address) => format!("add the port: {address}:7947"),
            Err(_) => "give an address and port, such as 127.0.0.1:7947 or [::1]:7947".to_owned(),
        };
        Fault::new(format!("{} is not an address with a port", quoted(text)), remedy)
    })
}

/// Parses an address with an optional port. The default is 53.
pub(crate) fn resolver(text: &str) -> Parsed<SocketAddr> {
    let address =
        text.parse().or_else(|_| bare_ip(text).map(|ip| SocketAddr::new(ip, 53)).ok_or(()));
    address.map_err(|()| {
        Fault::new(
            format!("{} is not the address of a DNS server", quoted(text)),
            "give an IP address, with a port if it is not 53: 9.9.9.9 or 127.0.0.1:5353",
        )
    })
}

/// A member to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seed {
    /// The address.
    Address(SocketAddr),
    /// The name and port. The running agent looks the name up, and retries until it resolves.
    Name(String, u16),
}

impl Display for Seed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

/// Parses a member to join: `10.0.0.5`, `10.0.0.5:7946`, `[fd00::5]:7946`, `fd00::5`, `node2` or
/// `node2:7946`.
pub(crate) fn seed(text: &str, default_port: u16) -> Parsed<Seed> {
    let wrong = || {
        Fault::new(
            format!("{} is not the address or name of a member", quoted(text)),
            "give an address or a name, with the port if it is not the default: 10.0.0.5, node2:7946",
        )
    };
    if let Some(ip) = bare_ip(text) {
        return Ok(Seed::Address(SocketAddr::new(ip, default_port)));
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return match address.port() {
            0 => Err(wrong()),
            _ => Ok(Seed::Address(address)),
        };
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, self::port(port).map_err(|_| wrong())?),
        None => (text, default_port),
    };
    let valid = !host.is_empty()
        && host.len() <= 253
        // A name of only digits and dots is a mistyped address. The resolver would guess what it
        // means.
        && host.chars().any(|c| c.is_ascii_alphabetic())
        && host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    valid.then(|| Seed::Name(host.to_owned(), port)).ok_or_else(wrong)
}

/// Parses an address without a port. IPv6 addresses may be in brackets.
fn bare_ip(text: &str) -> Option<IpAddr> {
    let inner = text.strip_prefix('[').and_then(|t| t.strip_suffix(']'));
    match inner {
        Some(inner) => inner.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
        None => text.parse().ok(),
    }
}

/// Parses a path.
pub(crate) fn path(text: &str) -> Parsed<PathBuf> {
    if text.is_empty() || text.contains('\0') {
        return Err(Fault::new("the path is empty or contains a NUL byte", "give a path"));
    }
    Ok(text.into())
}

/// Parses an absolute path other than `/`.
pub(crate) fn absolute(text: &str) -> Parsed<PathBuf> {
    let path = path(text)?;
    if !path.is_absolute() || path.parent().is_none() {
        return Err(Fault::new(
            format!("{} is not an absolute path below /", quoted(text)),
            "give the full path, such as /sys/fs/bpf/portolan",
        ));
    }
    Ok(path)
}

/// Parses a path that is short enough for a unix socket.
pub(crate) fn socket(text: &str) -> Parsed<PathBuf> {
    /// The size of `sun_path` in unix(7), without the terminating zero byte.
    const LONGEST: usize = 107;
    let path = path(text)?;
    if text.len() > LONGEST {
        return Err(Fault::new(
            format!(
                "the path is {} bytes long, but a unix socket path is limited to {LONGEST}",
                text.len()
            ),
            "give a shorter path",
        ));
    }
    Ok(path)
}

/// Parses a boolean.
pub(crate) fn switch(text: &str) -> Parsed<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(Fault::new(
            format!("{} is neither true nor false", quoted(text)),
            "give true or false",
        )),
    }
}

/// Parses the choice of a Docker engine: the path of its socket, a boolean, or `auto`.
pub(crate) fn docker(text: &str) -> Parsed<DockerChoice> {
    if text == "auto" {
        return Ok(DockerChoice::Auto);
    }
    match switch(text) {
        Ok(true) => Ok(DockerChoice::At(DEFAULT_DOCKER.into())),
        Ok(false) => Ok(DockerChoice::Off),
        Err(_) => {
            let path = text.strip_prefix("unix://").unwrap_or(text);
            if !path.starts_with('/') {
                return Err(Fault::new(
                    format!("{} is not the path of a unix socket", quoted(text)),
                    "give the full path of the engine's socket, or true, false or auto",
                ));
            }
            Ok(DockerChoice::At(socket(path)?))
        }
    }
}

/// Parses the choice of whose labels count.
pub(crate) fn labels(text: &str) -> Parsed<LabelSource> {
    match text {
        "containers" => Ok(LabelSource::Containers),
        "images" => Ok(LabelSource::Images),
        "off" => Ok(LabelSource::Off),
        _ => Err(choice(text, "source of labels", &["containers", "images", "off"])),
    }
}

/// Parses the name of a label, with or without its prefix.
pub(crate) fn label(text: &str) -> Parsed<String> {
    let name = text.strip_prefix(LABEL_PREFIX).unwrap_or(text).replace('-', "_");
    let known: Vec<&str> = portolan_provider::label_names().collect();
    if known.contains(&name.as_str()) { Ok(name) } else { Err(choice(text, "label", &known)) }
}

/// Parses the choice of a plane.
pub(crate) fn plane(text: &str) -> Parsed<PlaneChoice> {
    match text {
        "auto" => Ok(PlaneChoice::Auto),
        "relay" => Ok(PlaneChoice::Relay),
        "ebpf" => Ok(PlaneChoice::Ebpf),
        _ => Err(choice(text, "plane", &["auto", "ebpf", "relay"])),
    }
}

/// Parses when Docker's virtual addresses are served.
pub(crate) fn docker_vips(text: &str) -> Parsed<VipChoice> {
    match text {
        "auto" => Ok(VipChoice::Auto),
        "always" => Ok(VipChoice::Always),
        _ => Err(choice(text, "value", &["auto", "always"])),
    }
}

/// Parses the default of the option `hold`, into milliseconds.
pub(crate) fn hold(text: &str) -> Parsed<u32> {
    portolan_provider::parse_hold(text).map_err(|error| Fault::of(&error))
}

/// Parses which tasks see IPv6 clients. Returns true for `auto`.
pub(crate) fn ipv6_clients(text: &str) -> Parsed<bool> {
    match text {
        "auto" => Ok(true),
        "declared" => Ok(false),
        _ => Err(choice(text, "value", &["declared", "auto"])),
    }
}

/// Parses whether tasks may call each other over `ingress`.
pub(crate) fn ingress_calls(text: &str) -> Parsed<IngressCalls> {
    match text {
        "allow" => Ok(IngressCalls::Allow),
        "deny" => Ok(IngressCalls::Deny),
        _ => Err(choice(text, "value", &["allow", "deny"])),
    }
}

/// Parses a log format.
pub(crate) fn log_format(text: &str) -> Parsed<LogFormat> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(choice(text, "log format", &["text", "json"])),
    }
}

/// Parses log directives. Rejects a single word that is not a level, because it would be read as
/// the name of a module, and nothing would be logged.
pub(crate) fn log(text: &str) -> Parsed<String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    const EXAMPLE: &str = "give a level (off, error, warn, info, debug, trace) or directives such as \
                           info,portolan_gossip=debug";
    let bare = text.split(',').map(str::trim).find(|directive| {
        !directive.contains(['=', '['])
            && !LEVELS.contains(&directive.to_ascii_lowercase().as_str())
    });
    if let Some(word) = bare {
        return Err(choice(word, "log level", &LEVELS));
    }
    // Version 0.3.23 of the library panics at some other characters.
    if !text.is_ascii() {
        return Err(Fault::new(format!("{} contains invalid characters", quoted(text)), EXAMPLE));
    }
    tracing_subscriber::EnvFilter::try_new(text)
        .map(|_| text.to_owned())
        .map_err(|error| Fault::new(format!("{}: {error}", quoted(text)), EXAMPLE))
}

/// Parses a limit, which must be at least 1.
pub(crate) fn limit(text: &str) -> Parsed<usize> {
    match text.parse() {
        Ok(limit) if limit > 0 => Ok(limit),
        _ => Err(Fault::new(
            format!("{} is not a valid limit", quoted(text)),
            "give a whole number, at least 1",
        )),
    }
}

/// Parses the number of established flows that the fast path can keep.
pub(crate) fn flows(text: &str) -> Parsed<u32> {
    const RANGE: std::ops::RangeInclusive<u32> = 1024..=16_777_216;
    match text.parse() {
        Ok(flows) if RANGE.contains(&flows) => Ok(flows),
        _ => Err(Fault::new(
            format!("{} is not a valid number of flows", quoted(text)),
            format!("give a number from {} to {}", RANGE.start(), RANGE.end()),
        )),
    }
}

fn choice(text: &str, what: &str, choices: &[&str]) -> Fault {
    let remedy = nearest(text, choices.iter().copied()).map_or_else(
        || format!("give {}", choices.join(", ")),
        |near| format!("did you mean {near}?"),
    );
    Fault::new(format!("{} is not a {what}", quoted(text)), remedy)
}
