//! The services and containers of a scenario, and the Docker commands that create them.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use anyhow::{Context, Result, bail};
use portolan_testbed::Protocol;

/// The image with busybox and `images/probe.rs`.
pub(crate) const IMAGE: &str = "parity:1";
/// The port that the probe's containers publish.
pub(crate) const PUBLIC_PORT: u16 = 80;
/// The port at which the probe also listens, and which nobody publishes.
pub(crate) const PRIVATE_PORT: u16 = 9000;
/// The address of Portolan's DNS server.
const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 53);

/// A Swarm service or a plain container.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) network: Option<Network>,
    /// Each published port with its target.
    pub(crate) ports: Vec<(u16, Port)>,
    pub(crate) exposure: Exposure,
    /// The DNS server in `--dns`. The replacement names Portolan's server instead.
    pub(crate) resolver: Option<Ipv4Addr>,
    /// Options for `docker service create` or `docker run`.
    pub(crate) options: String,
    /// Labels that Docker ignores.
    pub(crate) labels: Vec<String>,
    pub(crate) command: String,
}

/// How a workload runs. Nodes are counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A service with one task on this node.
    Task(usize),
    /// A service with one task on each node.
    Replicated,
    /// A plain container on this node. It publishes with `-p`, and its replacement with `portolan.publish`.
    Container(usize),
}

/// Where a workload's ports are published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exposure {
    AllAddresses,
    /// At one address of a plain container's node.
    At(IpAddr),
    /// On a task's own node, where Docker keeps serving them.
    HostMode,
}

/// A Docker network, with its options for `docker network create`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Network {
    pub(crate) name: &'static str,
    pub(crate) is_overlay: bool,
    pub(crate) options: &'static str,
}

/// A port with its protocol, such as `53/udp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) number: u16,
    pub(crate) protocol: Protocol,
}

impl Workload {
    /// Returns a workload that runs the probe, and exits at SIGTERM.
    pub(crate) fn probe(name: &str, kind: Kind) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            network: None,
            ports: Vec::new(),
            exposure: Exposure::AllAddresses,
            resolver: None,
            options: String::new(),
            labels: Vec::new(),
            command: probe_command(name, "exit"),
        }
    }

    /// Attaches the workload to an overlay network without options.
    pub(crate) fn on(self, name: &'static str) -> Self {
        self.attached(Network::overlay(name, ""))
    }

    pub(crate) fn attached(mut self, network: Network) -> Self {
        self.network = Some(network);
        self
    }

    pub(crate) fn exposed(mut self, exposure: Exposure) -> Self {
        self.exposure = exposure;
        self
    }

    pub(crate) fn resolver(mut self, address: Ipv4Addr) -> Self {
        self.resolver = Some(address);
        self
    }

    /// Publishes a port of the container on TCP and UDP.
    pub(crate) fn publish(mut self, published: u16, number: u16) -> Self {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            self.ports.push((published, Port { number, protocol }));
        }
        self
    }

    pub(crate) fn options(mut self, options: &str) -> Self {
        self.options = format!("{} {options}", self.options);
        self
    }

    pub(crate) fn label(mut self, label: &str) -> Self {
        self.labels.push(label.to_owned());
        self
    }

    /// Lets the probe go on serving for some seconds after SIGTERM.
    pub(crate) fn outliving_sigterm(mut self) -> Self {
        self.command = probe_command(&self.name, "sleep 3; exit");
        self
    }

    pub(crate) fn is_service(&self) -> bool {
        !matches!(self.kind, Kind::Container(_))
    }

    /// Returns true if the container may give itself routes.
    pub(crate) fn sets_routes(&self) -> bool {
        self.options.contains("NET_ADMIN")
    }

    /// Returns the command that creates the workload with Docker alone.
    pub(crate) fn create(&self) -> String {
        let ports: String = self.mappings().map(|mapping| format!(" -p {mapping}")).collect();
        let service =
            "docker service create -dq --no-resolve-image --restart-delay 1s --update-monitor 1s";
        let verb = match self.kind {
            Kind::Task(node) => format!(
                "{service} --stop-grace-period 1s --constraint node.hostname==n{}{}",
                node + 1,
                self.label_options()
            ),
            Kind::Replicated => format!("{service} --replicas 2 --replicas-max-per-node 1"),
            Kind::Container(_) => "docker run -d".to_owned(),
        };
        let dns = self.resolver.map(|address| format!(" --dns {address}")).unwrap_or_default();
        format!("{verb}{ports}{dns} {}", self.arguments())
    }

    /// Returns the command that replaces the workload's containers once Portolan is installed.
    pub(crate) fn replace(&self) -> String {
        let name = &self.name;
        if self.is_service() {
            let dns = self.resolver.map(|old| format!("--dns-rm {old} --dns-add {DNS_ADDRESS}"));
            let dns = dns.unwrap_or_default();
            return format!("docker service update -dq --no-resolve-image --force {dns} {name}");
        }

        let mut labels = self.label_options();
        if !self.ports.is_empty() {
            labels += " --label portolan.publish=";
            labels += &self.mappings().collect::<Vec<_>>().join(",");
        }
        let dns = self.resolver.map(|_| format!(" --dns {DNS_ADDRESS}")).unwrap_or_default();
        format!("docker rm -f {name} && docker run -d{labels}{dns} {}", self.arguments())
    }

    fn mappings(&self) -> impl Iterator<Item = String> {
        self.ports.iter().map(|(published, target)| match self.exposure {
            Exposure::AllAddresses => format!("{published}:{target}"),
            Exposure::At(address) => format!("{address}:{published}:{target}"),
            Exposure::HostMode => {
                let Port { number, protocol } = target;
                format!("mode=host,published={published},target={number},protocol={protocol}")
            }
        })
    }

    fn label_options(&self) -> String {
        self.labels.iter().map(|label| format!(" --label {label}")).collect()
    }

    fn arguments(&self) -> String {
        let Self { name, options, command, .. } = self;
        let network = self.network.map(|network| format!("--network {}", network.name));
        let network = network.unwrap_or_default();
        format!("--name {name} {network} {options} {IMAGE} {command}")
    }
}

impl Network {
    pub(crate) const fn overlay(name: &'static str, options: &'static str) -> Self {
        Self { name, is_overlay: true, options }
    }

    /// Returns a bridge that each node gets. The options have to name its subnets, so that the nodes agree on them.
    pub(crate) const fn bridge(name: &'static str, options: &'static str) -> Self {
        Self { name, is_overlay: false, options }
    }
}

/// The shell is process 1, so the probe dies with it.
fn probe_command(name: &str, at_sigterm: &str) -> String {
    format!("sh -c 'trap \"{at_sigterm}\" TERM; probe {name} {PUBLIC_PORT} {PRIVATE_PORT} & wait'")
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

impl FromStr for Port {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (number, protocol) = match text.split_once('/') {
            Some((number, "tcp")) => (number, Protocol::Tcp),
            Some((number, "udp")) => (number, Protocol::Udp),
            _ => bail!("port {text} does not end in /tcp or /udp"),
        };
        Ok(Self { number: number.parse().with_context(|| format!("port {text}"))?, protocol })
    }
}
