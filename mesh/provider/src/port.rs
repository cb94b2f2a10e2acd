//! Published ports in the short syntax of Compose and `docker service create --publish`.

use std::net::IpAddr;

use portolan_model::{Explain, Mistake, Protocol, PublishMode, PublishedPort};

use crate::diagnostic::quoted;

/// The reason why a text is not a valid published port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum PortError {
    /// The text is empty, or a part is missing.
    Form(String),
    /// A part is not a number.
    NotANumber(String),
    /// The number is not a valid port.
    OutOfRange(String),
    /// The range ends before it starts.
    Reversed(String),
    /// The ranges of published and target ports have different lengths.
    Lengths {
        /// The published ports as written.
        published: String,
        /// The target ports as written.
        target: String,
    },
    /// The protocol is SCTP, which Docker publishes and Portolan does not.
    Sctp,
    /// The protocol is unknown.
    Protocol(String),
    /// The host part is not an IP address.
    Address(String),
}

impl Explain for PortError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Form(text) => Mistake::new(
                format!("{text} is not a port"),
                "write [IP:][published:]target[/protocol], such as 8080:80/tcp",
            ),
            Self::NotANumber(text) => Mistake::new(
                format!("{text} is not a port number"),
                "write a number from 1 to 65535",
            ),
            Self::OutOfRange(text) => Mistake::new(
                format!("port {text} is out of range"),
                "write a number from 1 to 65535",
            ),
            Self::Reversed(text) => Mistake::new(
                format!("the range {text} ends before it starts"),
                "write the smaller port first",
            ),
            Self::Lengths { published, target } => Mistake::new(
                format!(
                    "the published ports {published} and the target ports {target} are ranges of different lengths"
                ),
                "give both ranges the same length",
            ),
            Self::Sctp => Mistake::new("sctp is not supported", "publish tcp or udp"),
            Self::Protocol(text) => {
                Mistake::new(format!("{text} is not a protocol"), "write tcp or udp")
            }
            Self::Address(text) => Mistake::new(
                format!("{text} is not an IP address"),
                "write the IP address of a node, with brackets around IPv6",
            ),
        }
    }
}

/// Parses a published port in the short syntax: `[IP:][published:]target[/protocol]`.
///
/// `80` and `0:80` leave the published port open, which is 0 in the result. Both ports may be
/// ranges of the same length (`8000-8010:80-90`). The default protocol is TCP. An unspecified
/// address (`0.0.0.0`, `[::]`) is the same as none. The mode is ingress.
///
/// # Errors
/// The first invalid part, with its text.
pub fn parse_port(text: &str) -> Result<PublishedPort, PortError> {
    let text = text.trim();
    let (ports, protocol) = match text.rsplit_once('/') {
        Some((ports, protocol)) => (ports, parse_protocol(protocol)?),
        None => (text, Protocol::Tcp),
    };
    let form = || PortError::Form(quoted(text));
    let (address, ports) = split_address(ports).ok_or_else(form)?;
    let (published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => (published, target),
        None => ("", ports),
    };
    if target.is_empty() || (published.is_empty() && address.is_none() && ports.contains(':')) {
        return Err(form());
    }
    Ok(PublishedPort {
        protocol,
        address: address.map(parse_address).transpose()?.flatten(),
        ..join(parse_published(published)?, parse_target(target)?, published, target)?
    })
}

/// Splits off the address before the ports, if there is one. It is either in brackets, or ends at
/// the second colon from the end. Returns `None` if the text has another form.
fn split_address(text: &str) -> Option<(Option<&str>, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (address, rest) = rest.split_once(']')?;
        return Some((Some(address), rest.strip_prefix(':')?));
    }
    match text.matches(':').count() {
        0 | 1 => Some((None, text)),
        _ => {
            let (rest, _) = text.rsplit_once(':')?;
            let (address, _) = rest.rsplit_once(':')?;
            Some((Some(address), text.get(address.len() + 1..)?))
        }
    }
}

/// Parses the address of a node. `None` means every address.
pub(crate) fn parse_address(text: &str) -> Result<Option<IpAddr>, PortError> {
    let wrong = |_| PortError::Address(quoted(text));
    let address: IpAddr = text.parse().map_err(wrong)?;
    Ok(Some(address).filter(|a| !a.is_unspecified()))
}

/// Parses a protocol that can be published.
pub(crate) fn parse_protocol(text: &str) -> Result<Protocol, PortError> {
    match text.to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Err(PortError::Sctp),
        _ => Err(PortError::Protocol(quoted(text))),
    }
}

/// A range of ports: the first one, and their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ports {
    first: u16,
    count: u16,
}

/// Parses a published port or a range. Returns `None` if the port is still to be chosen. The
/// display of an open range starts at 0, so such a range is accepted.
pub(crate) fn parse_published(text: &str) -> Result<Option<Ports>, PortError> {
    if text.is_empty() {
        return Ok(None);
    }
    let ports = parse_range(text)?;
    Ok((ports.first > 0 || ports.count > 1).then_some(ports))
}

/// Parses a target port or a range.
pub(crate) fn parse_target(text: &str) -> Result<Ports, PortError> {
    let ports = parse_range(text)?;
    if ports.first == 0 {
        return Err(PortError::OutOfRange("0".into()));
    }
    Ok(ports)
}

/// Combines published and target ports. The texts are only used in the error message.
pub(crate) fn join(
    published: Option<Ports>,
    target: Ports,
    published_text: &str,
    target_text: &str,
) -> Result<PublishedPort, PortError> {
    if published.is_some_and(|published| published.count != target.count) {
        return Err(PortError::Lengths {
            published: published_text.to_owned(),
            target: target_text.to_owned(),
        });
    }
    Ok(PublishedPort {
        published: published.map_or(0, |published| published.first),
        target: target.first,
        count: target.count,
        protocol: Protocol::Tcp,
        mode: PublishMode::Ingress,
        address: None,
    })
}

fn parse_range(text: &str) -> Result<Ports, PortError> {
    let Some((first, last)) = text.split_once('-') else {
        return Ok(Ports { first: parse_number(text)?, count: 1 });
    };
    if first.is_empty() || last.is_empty() {
        return Err(PortError::NotANumber(quoted(text)));
    }
    let (first, last) = (parse_number(first)?, parse_number(last)?);
    let Some(more) = last.checked_sub(first) else {
        return Err(PortError::Reversed(text.to_owned()));
    };
    // This only overflows for 0-65535.
    let count = more.checked_add(1).ok_or_else(|| PortError::OutOfRange(first.to_string()))?;
    Ok(Ports { first, count })
}

fn parse_number(text: &str) -> Result<u16, PortError> {
    if text.is_empty() || !text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(PortError::NotANumber(quoted(text)));
    }
    text.parse().map_err(|_| PortError::OutOfRange(text.chars().take(20).collect()))
}

#[cfg(test)]
mod tests;
