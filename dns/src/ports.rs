//! Parses the port and protocol in an SRV name.

use portolan_model::{Protocol, PublishedPort};

/// The IANA names of ports for which programs query SRV records.
const NAMED: [(&str, u16); 18] = [
    ("amqp", 5672),
    ("domain", 53),
    ("ftp", 21),
    ("http", 80),
    ("http-alt", 8080),
    ("https", 443),
    ("imap", 143),
    ("ldap", 389),
    ("memcache", 11211),
    ("mongodb", 27017),
    ("mqtt", 1883),
    ("mysql", 3306),
    ("postgresql", 5432),
    ("redis", 6379),
    ("sip", 5060),
    ("smtp", 25),
    ("ssh", 22),
    ("syslog", 514),
];

/// Returns the protocol of a label such as `_tcp`.
pub(crate) fn protocol(label: &[u8]) -> Option<Protocol> {
    match label.to_ascii_lowercase().as_slice() {
        b"_tcp" => Some(Protocol::Tcp),
        b"_udp" => Some(Protocol::Udp),
        _ => None,
    }
}

/// Returns the port number of a label such as `_80` or `_http`.
pub(crate) fn number(label: &[u8]) -> Option<u16> {
    let text = str::from_utf8(label).ok()?.strip_prefix('_')?;
    if text.bytes().all(|b| b.is_ascii_digit()) {
        return text.parse().ok().filter(|port| *port != 0);
    }
    NAMED.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)).map(|(_, port)| *port)
}

/// Returns the port in the task for the port in a query. A target port stands for itself, and so
/// does every port if the service declares none. Otherwise it must be a published port, and the
/// result is its target.
pub(crate) fn target(ports: &[PublishedPort], protocol: Protocol, asked: u16) -> Option<u16> {
    if ports.is_empty() {
        return Some(asked);
    }
    let pairs =
        || ports.iter().filter(|port| port.protocol == protocol).flat_map(PublishedPort::pairs);
    pairs()
        .find(|(_, target)| *target == asked)
        .or_else(|| pairs().find(|(published, _)| *published == asked))
        .map(|(_, target)| target)
}

/// Returns the port that replaces a service's target port in a task. `own` is the task's version of `ports`.
pub(crate) fn in_task(
    ports: &[PublishedPort],
    own: &[PublishedPort],
    protocol: Protocol,
    target: u16,
) -> Option<u16> {
    let both = ports.iter().zip(own).filter(|(port, _)| port.protocol == protocol);
    let mut pairs = both.flat_map(|(port, own)| port.pairs().zip(own.pairs()));
    pairs.find_map(|((_, of_service), (_, own))| (of_service == target).then_some(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_asked_by_number_and_by_registered_name() {
        assert_eq!(number(b"_80"), Some(80));
        assert_eq!(number(b"_HTTP"), Some(80));
        for wrong in ["80", "_", "_0", "_65536", "_+80", "_nosuch"] {
            assert_eq!(number(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn a_target_port_goes_before_a_published_one() {
        let ports = [
            PublishedPort::new(8080, 80, Protocol::Tcp),
            PublishedPort::new(80, 3000, Protocol::Tcp),
        ];
        assert_eq!(target(&ports, Protocol::Tcp, 80), Some(80));
        assert_eq!(target(&ports, Protocol::Tcp, 8080), Some(80));
        assert_eq!(target(&ports, Protocol::Tcp, 3000), Some(3000));
        assert_eq!(target(&ports, Protocol::Tcp, 9), None);
        assert_eq!(target(&ports, Protocol::Udp, 80), None);
        assert_eq!(target(&[], Protocol::Udp, 9), Some(9));
    }
}
