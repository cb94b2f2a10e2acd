//! The services and containers of a scenario, and the Docker commands that create them.

use std::{fmt, str::FromStr};

use anyhow::{Context, Result, bail};
use portolan_testbed::Protocol;

/// The image with busybox and `images/probe.rs`.
pub(crate) const IMAGE: &str = "parity:1";
/// The port that the probe's containers publish.
pub(crate) const PUBLIC_PORT: u16 = 80;
/// The port at which the probe also listens, and which nobody publishes.
pub(crate) const PRIVATE_PORT: u16 = 9000;

/// A Swarm service or a plain container.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) network: Option<&'static str>,
    /// Each published port with its target.
    pub(crate) ports: Vec<(u16, Port)>,
    /// Options that `docker service create` and `docker run` both take.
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
            options: String::new(),
            labels: Vec::new(),
            command: probe_command(name, "exit"),
        }
    }

    pub(crate) fn on(mut self, network: &'static str) -> Self {
        self.network = Some(network);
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
        options.clone_into(&mut self.options);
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
        format!("{verb}{ports} {}", self.arguments())
    }

    /// Returns the command that replaces the workload's containers once Portolan is installed.
    pub(crate) fn replace(&self) -> String {
        let name = &self.name;
        if self.is_service() {
            return format!("docker service update -dq --no-resolve-image --force {name}");
        }

        let mut labels = self.label_options();
        if !self.ports.is_empty() {
            labels += " --label portolan.publish=";
            labels += &self.mappings().collect::<Vec<_>>().join(",");
        }
        format!("docker rm -f {name} && docker run -d{labels} {}", self.arguments())
    }

    fn mappings(&self) -> impl Iterator<Item = String> {
        self.ports.iter().map(|(published, target)| format!("{published}:{target}"))
    }

    fn label_options(&self) -> String {
        self.labels.iter().map(|label| format!(" --label {label}")).collect()
    }

    fn arguments(&self) -> String {
        let Self { name, options, command, .. } = self;
        let network = self.network.map(|name| format!("--network {name}")).unwrap_or_default();
        format!("--name {name} {network} {options} {IMAGE} {command}")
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
