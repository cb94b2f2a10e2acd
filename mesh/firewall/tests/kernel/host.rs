//! A node with two network cards, a container behind Docker's bridge, and a gate.

use std::{
    collections::BTreeSet,
    fs,
    io::Read,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_firewall::{Clients, Family, Link, Node, Rules, Traffic};
use portolan_model::Protocol;
use portolan_testbed::{Namespace, require};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use socket2::{Domain, Socket, Type};

/// The clients, with the card on which their packets arrive.
pub(crate) const CLIENTS: [(&str, &str); 7] = [
    ("198.51.100.7", "eth0"),
    ("198.51.100.200", "eth0"),
    ("10.1.0.7", "eth0"),
    ("203.0.113.7", "eth1"),
    ("2001:db8:a::7", "eth0"),
    ("2001:db8:a::200", "eth0"),
    ("2001:db8:b::7", "eth1"),
];
/// The UDP port of the packet that follows all probes. Rules must let it pass.
pub(crate) const LAST_PORT: u16 = 9;
const OWN: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
/// The source port decides the way of a probe, because no rule of a test looks at it.
const TRANSLATION: &str = "table inet portolan_test {
    chain ways {
        type nat hook prerouting priority -101
        th sport & 1 == 0 dnat ip to 172.18.0.2
        th sport & 1 == 0 dnat ip6 to fd18::2
        dnat ip to 10.208.0.130
        dnat ip6 to fd77::2
    }
}
";

/// The first packet of a client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Probe {
    pub(crate) client: IpAddr,
    pub(crate) card: &'static str,
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
}

/// The ways on which the kernel has let a probe pass.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Passed {
    pub(crate) to_docker: bool,
    pub(crate) to_gate: bool,
}

pub(crate) struct Host {
    node: Namespace,
    clients: Namespace,
    /// The container and the far end of the gate.
    targets: [Namespace; 2],
    /// The last source port. Each probe has its own, so that connection tracking takes it for a new connection.
    source_port: u16,
}

impl Host {
    pub(crate) fn new(label: &str) -> Result<Self> {
        require(&["nft", "iptables-nft", "iptables-legacy"])?;
        let create =
            |part| Namespace::create(&format!("pt-fw{}-{label}-{part}", std::process::id()));
        let (node, clients, targets) = (create("n")?, create("c")?, [create("d")?, create("g")?]);
        let [container, gate] = &targets;
        let (mut near, mut far) = (Vec::new(), Vec::new());
        // Both ends of a link have one Ethernet address, so no rule can disturb the discovery of neighbours.
        let mac = "address 02:00:00:00:00:01";
        for (link, peer) in
            [("eth0", &clients), ("eth1", &clients), ("docker_gwbridge", container), ("ptg0", gate)]
        {
            near.push(format!(
                "link add {link} {mac} type veth peer name {link} {mac} netns {}",
                peer.name()
            ));
            near.push(format!("link set {link} arp off up"));
            far.push((peer, format!("link set {link} arp off up")));
        }
        let targets_at = [
            ("172.18.0.2", "docker_gwbridge", container),
            ("fd18::2", "docker_gwbridge", container),
            ("10.208.0.130", "ptg0", gate),
            ("fd77::2", "ptg0", gate),
        ];
        for (ip, link, peer) in
            CLIENTS.map(|(ip, card)| (ip, card, &clients)).into_iter().chain(targets_at)
        {
            let (all, flags) = if ip.contains(':') { ("::/0", "nodad") } else { ("0.0.0.0/0", "") };
            near.push(format!("route add {ip} dev {link}"));
            far.push((peer, format!("address add {ip} dev {link} {flags}")));
            far.push((
                peer,
                format!("route replace {all} dev {link} metric {}", 1 + u8::from(link == "eth1")),
            ));
        }
        near.extend([
            format!("address add {} dev eth0", OWN[0]),
            format!("address add {} dev eth0 nodad", OWN[1]),
        ]);
        load(&node, "ip -batch", &near.join("\n"))?;
        for peer in [&clients, container, gate] {
            let lines = far
                .iter()
                .filter(|(of, _)| of.name() == peer.name())
                .map(|(_, line)| format!("{line}\n"));
            load(peer, "ip -batch", &lines.collect::<String>())?;
        }
        node.set_sysctl("net.ipv4.ip_forward", "1")?;
        node.set_sysctl("net.ipv6.conf.all.forwarding", "1")?;
        Ok(Self { node, clients, targets, source_port: 1024 })
    }

    /// Replaces all rules of nftables.
    pub(crate) fn load_nft(&self, script: &str) -> Result<()> {
        load(&self.node, "nft -f", &format!("flush ruleset\n{TRANSLATION}{script}"))
    }

    /// Replaces tables of iptables, with a program such as `ip6tables-legacy`.
    pub(crate) fn load_iptables(&self, program: &str, script: &str) -> Result<()> {
        load(&self.node, &format!("{program}-restore"), script)
    }

    /// Reads the rules of `nft`, and those of one back end of iptables.
    pub(crate) fn rules(&self, back_end: Option<&str>) -> Result<Rules> {
        let mut rules = Rules::default();
        for (family, ip) in [(Family::V4, "ip"), (Family::V6, "ip6")] {
            let Some(back_end) = back_end else { break };
            let add =
                if back_end == "legacy" { Rules::add_legacy } else { Rules::add_iptables_nft };
            add(
                &mut rules,
                family,
                &self.node.run([format!("{ip}tables-{back_end}-save")])?.stdout,
            );
        }
        rules.add_nft(&self.node.run(["nft", "-j", "list", "ruleset"])?.stdout)?;
        Ok(rules)
    }

    /// Adds Portolan's exceptions, and returns the rules with them.
    pub(crate) fn with_exceptions(&self, back_end: Option<&str>, node: &Node) -> Result<Rules> {
        let traffic = Traffic {
            resolver: None,
            networks: Some(vec![set("10.208.0.0/16")]),
            has_gate: true,
            containers: node.containers.clone(),
        };
        let edits = self.rules(back_end)?.exceptions(&traffic);
        for program in edits.iter().map(|edit| &edit.program).collect::<BTreeSet<_>>() {
            let commands = edits
                .iter()
                .filter(|edit| edit.program == *program)
                .flat_map(|edit| &edit.commands);
            if program == "nft" {
                load(
                    &self.node,
                    "nft -f",
                    &commands.map(|line| format!("{line}\n")).collect::<String>(),
                )?;
            } else {
                let parts = commands.filter_map(|line| line.strip_prefix("-t ")?.split_once(' '));
                let script: String =
                    parts.map(|(table, rest)| format!("*{table}\n{rest}\nCOMMIT\n")).collect();
                load(&self.node, &format!("{program}-restore --noflush"), &script)?;
            }
        }
        let rules = self.rules(back_end)?;
        let again = rules.exceptions(&traffic);
        ensure!(again.is_empty(), "the exceptions change again: {again:?}");
        Ok(rules)
    }

    /// Sends each probe on both ways. Fails if the gate's answer to a TCP packet does not reach the client.
    pub(crate) fn send(&mut self, probes: &[Probe]) -> Result<Vec<Passed>> {
        if self.source_port > 60_000 {
            self.source_port = 1024;
        }
        let first = self.source_port;
        self.source_port += 2 * (probes.len() + CLIENTS.len()) as u16;
        let [container, gate] = &self.targets;
        let (captures, answers) =
            ([Capture::new(container)?, Capture::new(gate)?], Capture::new(&self.clients)?);
        let last: Vec<_> = self::probes(&[LAST_PORT])
            .into_iter()
            .filter(|probe| probe.protocol == Protocol::Udp)
            .collect();
        let all = || probes.iter().chain(&last).zip((first..).step_by(2));
        self.clients.enter(|| {
            // The packets of one CPU keep their order, so none is on its way when the last ones have arrived.
            let mut cpu = CpuSet::new();
            cpu.set(sched_getcpu());
            sched_setaffinity(None, &cpu)?;
            all().try_for_each(|(probe, port)| probe.send(port).and(probe.send(port + 1)))
        })?;
        let awaited = |way| {
            all().skip(probes.len()).map(|(probe, port)| (*probe, port + way)).collect::<Vec<_>>()
        };
        let (to_docker, to_gate) =
            (captures[0].ports(0, &awaited(0))?, captures[1].ports(0, &awaited(1))?);
        let answered = all().map(|(probe, port)| (*probe, port + 1));
        let answered: Vec<_> = answered
            .filter(|(probe, port)| probe.protocol == Protocol::Tcp && to_gate.contains(port))
            .collect();
        answers.ports(2, &answered).context("the gate's answer")?;
        let passed = |(_, port)| Passed {
            to_docker: to_docker.contains(&port),
            to_gate: to_gate.contains(&(port + 1)),
        };
        Ok(all().take(probes.len()).map(passed).collect())
    }
}

impl Probe {
    fn send(&self, source_port: u16) -> Result<()> {
        let to = SocketAddr::new(OWN[usize::from(self.client.is_ipv6())].parse()?, self.port);
        let kind = if self.protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
        let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None)?;
        socket.bind_device(Some(self.card.as_bytes()))?;
        socket.bind(&SocketAddr::new(self.client, source_port).into())?;
        match socket.connect(&to.into()) {
            Ok(()) => Ok(socket.send(b"probe").map(drop)?),
            Err(error)
                if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Raw sockets that receive all packets of TCP and UDP in a namespace, each with true if it is for IPv4.
struct Capture(Vec<(bool, Protocol, Socket)>);

impl Capture {
    fn new(namespace: &Namespace) -> Result<Self> {
        let kinds =
            [true, false].map(|is_v4| [(is_v4, Protocol::Tcp, 6), (is_v4, Protocol::Udp, 17)]);
        let open = |(is_v4, protocol, number): (bool, Protocol, i32)| {
            let socket = Socket::new(
                if is_v4 { Domain::IPV4 } else { Domain::IPV6 },
                Type::RAW,
                Some(number.into()),
            )?;
            socket.set_read_timeout(Some(Duration::from_secs(10)))?;
            Ok((is_v4, protocol, socket))
        };
        namespace.enter(|| kinds.concat().into_iter().map(open).collect()).map(Self)
    }

    /// Waits for some packets, and returns the ports at an offset in the headers of all that have arrived.
    fn ports(&self, offset: usize, awaited: &[(Probe, u16)]) -> Result<BTreeSet<u16>> {
        let mut ports = BTreeSet::new();
        let read = |is_v4, mut socket: &Socket| {
            let (mut packet, at) = ([0; 64], offset + if is_v4 { 20 } else { 0 });
            socket.read(&mut packet).map(|_| u16::from_be_bytes([packet[at], packet[at + 1]]))
        };
        for (is_v4, protocol, socket) in &self.0 {
            let here = awaited.iter().filter(|(probe, _)| {
                (probe.client.is_ipv4(), probe.protocol) == (*is_v4, *protocol)
            });
            for (probe, port) in here {
                while !ports.contains(port) {
                    ports.insert(
                        read(*is_v4, socket)
                            .with_context(|| format!("{probe:?} does not arrive"))?,
                    );
                }
            }
        }
        for (is_v4, _, socket) in &self.0 {
            socket.set_nonblocking(true)?;
            ports.extend(std::iter::from_fn(|| read(*is_v4, socket).ok()));
        }
        Ok(ports)
    }
}

/// Returns the packets of all clients to these ports.
pub(crate) fn probes(ports: &[u16]) -> Vec<Probe> {
    let ports = || ports.iter().flat_map(|port| [(Protocol::Tcp, *port), (Protocol::Udp, *port)]);
    let of_client = |(client, card): (&str, &'static str)| {
        let client = client.parse().unwrap();
        ports().map(move |(protocol, port)| Probe { client, card, protocol, port })
    };
    CLIENTS.into_iter().flat_map(of_client).collect()
}

/// Describes the node with these of its cards.
pub(crate) fn node(cards: &[&str], has_docker: bool) -> Node {
    let link = |name: &str, clients| Link { name: name.to_owned(), clients };
    let bridge = link("docker_gwbridge", set("172.18.0.0/16 fd18::/64"));
    Node {
        links: cards.iter().map(|card| link(card, Clients::all())).collect(),
        own: set(&OWN.join(" ")),
        containers: has_docker.then_some(bridge).into_iter().collect(),
        gate: Some(link("ptg0", set("10.208.0.128/26 fd77::/64"))),
        forwarding: cards.iter().map(|card| ((*card).to_owned(), Clients::all())).collect(),
    }
}

pub(crate) fn set(prefixes: &str) -> Clients {
    prefixes.split_whitespace().map(|prefix| prefix.parse::<Clients>().unwrap()).collect()
}

/// Runs a command with the name of a file that contains a script.
fn load(namespace: &Namespace, command: &str, script: &str) -> Result<()> {
    let path = namespace.dir().join("script");
    fs::write(&path, script)?;
    namespace.run(command.split(' ').chain(path.to_str())).map(drop)
}
