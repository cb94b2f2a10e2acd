//! Docker Swarm's own routing mesh. It replaces the destination of all IPv4 packets to the ports that
//! the Swarm publishes, and IPVS forwards them. So these packets never reach the relay, even if the
//! relay has opened the port. The fast path gets packets before Docker does, and Docker still serves
//! those that the fast path lets pass.

use std::path::Path;

use portolan_model::Protocol;

/// Returns true if the kernel has IPVS. Docker loads it if it can. With IPVS, Docker's own mesh and
/// virtual addresses work.
pub(crate) fn has_ipvs() -> bool {
    Path::new("/proc/thread-self/net/ip_vs").exists()
}

/// Returns the ports that Docker's mesh serves, from the output of `iptables-save`.
pub(crate) fn ports(rules: &str) -> impl Iterator<Item = (Protocol, u16)> {
    rules.lines().filter_map(|rule| {
        let rule = rule.strip_prefix("-A DOCKER-INGRESS ")?;
        let words: Vec<&str> = rule.split(' ').collect();
        let value = |option: &str| {
            let pair = words.windows(2).find(|pair| pair.first() == Some(&option))?;
            pair.get(1).copied()
        };
        let protocol = match value("-p")? {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            _ => return None,
        };
        let port = value("--dport")?.parse().ok()?;
        (value("-j") == Some("DNAT")).then_some((protocol, port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_dockers_mesh_are_those_that_it_translates() {
        // From Docker 26.1 on Debian 13, with another protocol added.
        let rules = "*nat\n:DOCKER-INGRESS - [0:0]\n\
                     -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS\n\
                     -A DOCKER-INGRESS -p tcp -m tcp --dport 8080 -j DNAT --to-destination 172.18.0.2:8080\n\
                     -A DOCKER-INGRESS -p udp -m udp --dport 53 -j DNAT --to-destination 172.18.0.2:53\n\
                     -A DOCKER-INGRESS -p sctp -m sctp --dport 9 -j DNAT --to-destination 172.18.0.2:9\n\
                     -A DOCKER-INGRESS -j RETURN\n\
                     -A DOCKER -p tcp -m tcp --dport 81 -j DNAT --to-destination 172.17.0.2:80\nCOMMIT\n\
                     *filter\n-A DOCKER-INGRESS -p tcp -m tcp --dport 8082 -j ACCEPT\nCOMMIT\n";
        let ports: Vec<_> = ports(rules).collect();
        assert_eq!(ports, [(Protocol::Tcp, 8080), (Protocol::Udp, 53)]);
    }
}
