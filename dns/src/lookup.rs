//! Looks up names for the node itself.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_server::{
    proto::{
        op::Query,
        rr::{Name, RecordType},
    },
    resolver::{
        Hosts, Resolver,
        config::{LookupIpStrategy, NameServerConfig, ResolverConfig, ResolverOpts},
        system_conf::parse_resolv_conf,
    },
};
use tokio::time::timeout;

use crate::forward::{Client, nameservers};

/// The time that each resolver has to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the addresses of a host, by `/etc/hosts` and `/etc/resolv.conf`.
///
/// A static program must not use the function of the C library (getaddrinfo(3)). That function loads the modules in
/// nsswitch.conf(5), and crashes if they belong to another version of the library.
///
/// # Errors
/// The name does not exist, or no resolver answers. The message is for the user.
pub async fn look_up(name: &str) -> Result<Vec<IpAddr>, String> {
    // Names of hosts may contain an underscore.
    let name = Name::from_str_relaxed(name).map_err(|error| error.to_string())?;
    if let Some(found) = in_hosts(&Hosts::from_system().unwrap_or_default(), &name) {
        return Ok(found);
    }
    let text = fs::read("/etc/resolv.conf")
        .map_err(|error| format!("cannot read /etc/resolv.conf: {error}"))?;
    let (servers, config, mut options) = configuration(&text);
    options.ip_strategy = LookupIpStrategy::Ipv4thenIpv6;
    let (domain, search, _) = config.into_parts();
    // Often only the first resolver knows internal names. One resolver with all servers would ask two at once.
    let mut failed = "/etc/resolv.conf lists no resolver".to_owned();
    for server in servers {
        let (ip, client) = (server.ip(), Client::new(server, TIMEOUT));
        let server = NameServerConfig::udp_and_tcp(ip);
        let config = ResolverConfig::from_parts(domain.clone(), search.clone(), vec![server]);
        let resolver = Resolver::builder_with_config(config, client)
            .with_options(options.clone())
            .build()
            .map_err(|error| error.to_string())?;
        match timeout(TIMEOUT, resolver.lookup_ip(name.clone())).await {
            Ok(Ok(found)) => return Ok(found.iter().collect()),
            Ok(Err(error)) if error.is_no_records_found() => {
                return Err(format!("{ip} returned no address for it"));
            }
            Ok(Err(error)) => failed = format!("{ip}: {error}"),
            Err(_) => failed = format!("{ip} does not answer"),
        }
    }
    Err(failed)
}

/// Looks a name up in `/etc/hosts`. Hickory would first ask the resolvers for the name in each search domain.
fn in_hosts(hosts: &Hosts, name: &Name) -> Option<Vec<IpAddr>> {
    let found = [RecordType::A, RecordType::AAAA]
        .into_iter()
        .find_map(|kind| hosts.lookup_static_host(&Query::query(name.clone(), kind)))?;
    Some(found.answers().iter().filter_map(|record| record.data.ip_addr()).collect())
}

/// Parses resolv.conf(5) into the resolvers, the search domains and the options.
fn configuration(text: &[u8]) -> (Vec<SocketAddr>, ResolverConfig, ResolverOpts) {
    // Hickory refuses the whole file for one wrong search domain, and drops the zones of addresses.
    let (config, options) = parse_resolv_conf(text).unwrap_or_else(|_| {
        (ResolverConfig::from_name_servers(Vec::new()), ResolverOpts::default())
    });
    (nameservers(&String::from_utf8_lossy(text)), config, options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_and_underscores_are_found_in_the_hosts_file() {
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(&b"10.0.0.2 node2 node_2.corp\nfd00::3 node3\n"[..]).unwrap();
        for (name, expected) in
            [("node2", "10.0.0.2"), ("node_2.corp", "10.0.0.2"), ("node3", "fd00::3")]
        {
            let found = in_hosts(&hosts, &Name::from_str_relaxed(name).unwrap());
            assert_eq!(found, Some(vec![expected.parse().unwrap()]), "{name}");
        }
        assert_eq!(in_hosts(&hosts, &Name::from_str_relaxed("node4").unwrap()), None);
    }

    #[test]
    fn a_wrong_search_domain_does_not_hide_the_resolvers() {
        for search in ["corp", ".corp"] {
            let text = format!("search {search}\nnameserver 10.0.0.1\nnameserver 10.0.0.2\n");
            let (servers, ..) = configuration(text.as_bytes());
            let servers: Vec<String> = servers.iter().map(|it| it.ip().to_string()).collect();
            assert_eq!(servers, ["10.0.0.1", "10.0.0.2"], "{search}");
        }
    }
}
