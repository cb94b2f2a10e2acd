//! The differences that are intended, and do not fail a run.
//!
//! A pattern matches the line `SUBJECT: QUESTION: CHANGE` of a report, and `*` stands for any text.

/// A difference that users want. `tests/parity/README.md` prints the table.
#[derive(Debug)]
pub(crate) struct Intended {
    difference: &'static str,
    reason: &'static str,
    patterns: &'static [&'static str],
}

const INTENDED: &[Intended] = &[
    Intended {
        difference: "A task sees the client's address instead of the address of Swarm's load balancer",
        reason: "Logs, rate limits and address rules in your servers need it. A client with one of the task's own addresses gets [a stand-in](../../docs/networks.md#where-clients-arrive)",
        patterns: &["inside: inside-task: the address of a client: the client's own"],
    },
    Intended {
        difference: "A server that accepts only local clients, such as dnsmasq with `local-service`, refuses remote ones",
        reason: "It now sees their real addresses, as it does behind `docker run -p`. Swarm's mesh made every client look local. In Pi-hole, choose the listening mode `ALL`",
        patterns: &["servers: dnsmasq-local-task: fails"],
    },
    Intended {
        difference: "A Swarm's published ports also answer IPv6 clients",
        reason: "You published the port on all of the node's addresses, and `docker run -p` serves IPv6 too",
        patterns: &["matrix: * at port of n* on the LAN (IPv6): opens 80/*"],
    },
    Intended {
        difference: "A port published with the `portolan.publish` label answers on every node",
        reason: "That is what the label is for. To keep a port on one node, name that node's address in the label",
        patterns: &[
            "matrix: * -> plain-web at port of n1 on *: opens 80/*",
            "ports: * -> no-icc-web at port of n1 on *: opens 80/*",
            "ports: * -> dual-stack-web at port of n1 on *: opens 80/*",
            "ports: process on n1 -> loopback-web at port of n1 on loopback: opens 80/*",
        ],
    },
    Intended {
        difference: "If a port is published with `portolan.publish`, another machine cannot reach it at the container's own address, even with a route to Docker's bridge",
        reason: "Clients use the published port. Docker 28 closed the same path for `-p`",
        patterns: &[
            "matrix: neighbour of n2 -> plain-web at bridge: closes *",
            "ports: neighbour of n2 -> *-web at bridge: closes *",
            "ports: neighbour of n2 -> no-icc-web at no-icc: closes *",
            "ports: neighbour of n2 -> dual-stack-web at dual-stack: closes *",
        ],
    },
    Intended {
        difference: "A container whose networks are all `internal` cannot connect to a port that `portolan.publish` publishes, even if it adds its own route",
        reason: "You asked for that isolation. Docker enforces it for `-p` too, except with the `nftables` back end of 29.10",
        patterns: &["ports: internal-job -> *-web at port of n2 on *: closes 80/*"],
    },
    Intended {
        difference: "`portolan.allow` and `portolan.from` refuse the clients and callers that they do not name, including a node's own processes",
        reason: "You asked for it, and Docker ignores these labels",
        patterns: &[
            "matrix: process on n* -> shop-db at port of *: closes *",
            "matrix: process on n2 -> api at docker_gwbridge: closes 9000/*",
        ],
    },
    Intended {
        difference: "A caller listed in `portolan.from` can connect over Portolan's `ingress` network, even if it shares no other network with the service",
        reason: "You allowed that caller by name",
        patterns: &["matrix: blog-web -> api at a foreign address*: opens *"],
    },
    Intended {
        difference: "If a task publishes a port, host processes on other nodes can reach all its ports through its address on Portolan's `ingress` network",
        reason: "The relay and the health checks connect from the host. With Docker, these processes already reach all ports of their own node's containers",
        patterns: &[
            "matrix: process on n* -> *-web at a foreign address*: opens *",
            "matrix: process on n* -> api at a foreign address*: opens *",
            "matrix: process on n* -> blog-admin at a foreign address*: opens *",
            "matrix: process on n* -> shop-db at a foreign address*: opens *",
            "ports: process on n1 -> *-web at a foreign address*: opens *",
        ],
    },
    Intended {
        difference: "When a host process connects to a Swarm service's port on its own node, the connection might go through Swarm's mesh instead of Portolan",
        reason: "This is the same behaviour as with Docker alone. Host processes have no external address for a task to see",
        patterns: &[
            "matrix: process on n1 -> * at port of n1 on the LAN: comes from the fallback",
            "matrix: process on n2 -> * at port of n2 on the LAN: comes from the fallback",
        ],
    },
    Intended {
        difference: "`docker stats` does not count the traffic at Portolan's ports",
        reason: "Docker reads only its own interfaces. Use `portolan top`, or add up `portolan_plane_traffic_bytes_total` over all nodes",
        patterns: &[],
    },
    Intended {
        difference: "With `portolan.publish`, a host process comes from the `ingress` subnet instead of Docker's gateway, and a local container from the node's address",
        reason: "The task may be on another node. Update your [trusted proxies](../../docs/docker.md)",
        patterns: &[],
    },
    Intended {
        difference: "`SO_ORIGINAL_DST` returns the task's address on Portolan's `ingress` network",
        reason: "Portolan sends clients to that address, and a NAT rule in the container forwards them to Docker's. `getsockname` returns Docker's address",
        patterns: &["sockets: *: Tcp(View) *: SO_ORIGINAL_DST: 0"],
    },
    Intended {
        difference: "With `portolan.publish`, datagrams over 1,422 bytes that forbid fragmentation do not cross to another node. IPv6 and the encrypted relay have [their own limits](../../docs/edge-cases.md#packet-sizes)",
        reason: "The overlay needs room for its headers, as Swarm's does. Most senders lose one datagram, and then fragment the rest",
        patterns: &[
            "sockets: *label-other*: Udp(Echo) * (large with DF): *",
            "sockets: *label-own*: Udp(Echo) * down=* discovery=Do (large with DF): answers: 0",
            "sockets: *: Udp(Echo) origin=Itself up=1472* (large with DF): *: 3",
            "sockets: *: Udp(Echo) origin=Container up=1472* (large with DF): *: 3",
            "sockets: *-other*: Udp(Echo) * bind=Dual up=* (large IPv6): *: 3",
            "sockets: *-other*: Udp(Echo) origin=Silent * bind=Dual up=* (large IPv6): *",
            "sockets: encrypted label-*-relay: Udp(Echo) * down=1363 discovery=Do: answers: 0",
            "sockets: encrypted label-*-relay: Udp(Echo) * down=1363 discovery=Probe: answers: 0",
            "sockets: encrypted label-*-relay: Udp(Echo) * down=1422 discovery=Do: answers: 0",
            "sockets: encrypted label-*-relay: Udp(Echo) * down=1422 discovery=Probe: answers: 0",
            "sockets: encrypted label-*-relay: Udp(Echo) * down=1422 option=Segments(Server): answers: 0",
            "sockets: encrypted *-overlay: Udp(Echo) * down=1363 discovery=Do: answers: 0",
            "sockets: encrypted *-overlay: Udp(Echo) * down=1363 discovery=Probe: answers: 0",
            "sockets: encrypted *-overlay: Udp(Echo) * down=1422 discovery=Do: answers: 0",
            "sockets: encrypted *-overlay: Udp(Echo) * down=1422 discovery=Probe: answers: 0",
        ],
    },
    Intended {
        difference: "The relay passes on data, but not Fast Open, Multipath TCP, the DSCP, ECN and DF bits, or a UDP client's ICMP errors. At a closed port, it accepts a connection and resets it",
        reason: "It is a proxy, like docker-proxy. The fast path passes all of these on",
        patterns: &[
            "sockets: *-relay: Tcp(FastOpen) *: data in the SYN: *",
            "sockets: *: Tcp(FastOpen) origin=Host: data in the SYN: *",
            "sockets: *-relay: Tcp(Multipath) *: multipath: 0",
            "sockets: *: Tcp(Multipath) origin=Host: multipath: 0",
            "sockets: *-relay: Udp(Echo) *: * with their TOS: 0",
            "sockets: *-relay: Tcp(Transfer) origin=NarrowSilent discovery=Dont: downloads: 0",
            "sockets: *-relay: Udp(Gone(Client)) *: told: 0",
            "sockets: *: Udp(Gone(Client)) origin=Host: told: 0",
            "sockets: *-relay: Tcp(NeverOpened*: refusals: 0",
        ],
    },
    Intended {
        difference: "In a range of published ports, a closed TCP port refuses a client only after about 3 s",
        reason: "The task might have just crashed, so Portolan lets the client retry. It knows which single ports are always closed, but ports in a range may open at any time. `portolan.hold=0` refuses immediately",
        patterns: &["sockets: *: Tcp(NeverOpenedInRange) *"],
    },
    Intended {
        difference: "The fast path drops replies that have IP options or IPv6 extension headers",
        reason: "Many networks drop them too. It counts them as `drop_not_carried`, and `portolan.plane=relay` delivers them",
        patterns: &[
            "sockets: *: Udp(Echo) * option=IpOptions(Server): answers: 0",
            "sockets: *: * bind=Dual option=ExtensionHeader(Server): *",
        ],
    },
    Intended {
        difference: "A UDP answer from another port than the published one, as in TFTP, does not reach host processes or relayed clients",
        reason: "Portolan admits only replies to a client's own flow, as Swarm's mesh does. Publish such a server in host mode or with `docker run -p`",
        patterns: &[
            "sockets: *: Udp(Handover) origin=Host *",
            "sockets: *label-*-relay: Udp(Handover) *",
        ],
    },
];

/// Returns the intended difference that covers a line of the report, with its reason.
pub(crate) fn intended(line: &str) -> Option<(&'static str, &'static str)> {
    let covers = |row: &&Intended| row.patterns.iter().any(|pattern| matches(pattern, line));
    INTENDED.iter().find(covers).map(|row| (row.difference, row.reason))
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(text) = text.strip_prefix(prefix) else { return false };
    (0..=text.len()).filter_map(|start| text.get(start..)).any(|tail| matches(rest, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_prints_the_intended_differences() {
        let rows = INTENDED.iter().map(|row| format!("| {} | {} |\n", row.difference, row.reason));
        let table = format!("| difference | reason |\n|---|---|\n{}\n", rows.collect::<String>());
        let manual = include_str!("../README.md");
        assert!(manual.contains(&table), "tests/parity/README.md needs this table:\n{table}");
    }

    #[test]
    fn a_pattern_matches_the_whole_line() {
        assert!(matches("a * c*", "a b c"));
        assert!(!matches("a * c", "a b c d"));
        assert!(!matches("b*", "a b"));
    }
}
