//! Finds the node's resolvers.

use std::{
    fmt,
    net::{SocketAddr, SocketAddrV6},
};

use nix::net::if_::if_nametoindex;

use crate::Upstreams;

/// The port of resolvers in resolv.conf(5), which cannot specify another one.
const PORT: u16 = 53;

/// The source of the list of resolvers.
#[derive(Debug)]
pub(super) struct Source(Upstreams);

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Upstreams::Explicit(_) => f.write_str("dns.upstreams"),
            Upstreams::ResolvConf(path) => path.display().fmt(f),
        }
    }
}

impl Source {
    pub(super) const fn new(upstreams: Upstreams) -> Self {
        Self(upstreams)
    }

    /// Returns the current list. It always reads the file, because for such a small file this is as
    /// fast as checking for changes.
    ///
    /// # Errors
    /// The reason why there is no list, as a message for the user.
    pub(super) async fn read(&self) -> Result<Vec<SocketAddr>, String> {
        match &self.0 {
            Upstreams::Explicit(servers) => Ok(servers.clone()),
            Upstreams::ResolvConf(path) => {
                let text = tokio::fs::read(path).await;
                let text = text.map_err(|error| format!("cannot read {self}: {error}"))?;
                Ok(nameservers(&String::from_utf8_lossy(&text)))
            }
        }
    }
}

/// Returns the addresses in the lines `nameserver`, as resolv.conf(5) describes them. Ignores everything else.
pub(crate) fn nameservers(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        address(words.next().filter(|word| *word == "nameserver").and(words.next())?)
    };
    text.lines().filter_map(server).collect()
}

/// Parses an address. An IPv6 address may have a zone, which is the name or the index of a link
/// (RFC 4007, section 11). Returns `None` while no link has that name.
fn address(text: &str) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, PORT));
    };
    let index = if_nametoindex(zone).ok().or_else(|| zone.parse().ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, PORT, 0, index).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameserver_lines_count_and_what_is_wrong_is_passed_over() {
        let text = "# comment\nsearch .corp, x\nnameserver 10.0.0.1 # first\n\tnameserver ::1\n\
                    nameserver x\nnameserver\noptions ndots:1 nosuch:2\nnosuch line\n";
        let found: Vec<String> = nameservers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.0.0.1:53", "[::1]:53"]);
    }

    #[test]
    fn a_zone_is_the_name_or_the_index_of_a_link() {
        let text = "nameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver fe80::3%nosuch\n";
        let found: Vec<String> = nameservers(text).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["[fe80::1%1]:53", "[fe80::2%7]:53"]);
    }
}
