//! One node with a service for each cell, and the clients and peers that the restrictions name.

use std::{
    fmt::Write as _,
    fs,
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsFd,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane, allow_lists, answers::whoami_server, rows,
};
use portolan_testbed::{Namespace, Node, Process, Protocol, wait_until};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::json;

use super::cells::{Cell, Declaration, Restriction, Way};

/// The wait for an answer that should come, and for one that should not.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The first port of the cells, and that of those behind the gate. A cell adds twice its number, so no two form a range.
const FIRST_PORT: u16 = 8100;
const FIRST_GATED_PORT: u16 = 8300;
/// The containers that rules name, each with its plane, and those that they do not.
pub(super) const NAMED: [(&str, &str); 2] = [("named-fast", "auto"), ("named-relayed", "relay")];
pub(super) const UNNAMED: [(&str, &str); 2] = [("other-fast", "auto"), ("other-relayed", "relay")];

pub(super) struct Scene {
    pub cluster: Cluster,
    /// Every restriction admits this client. Each of the others is what one restriction forbids.
    pub friend: Node,
    pub stranger: Node,
    pub banned: Node,
    pub listed: Node,
    pub services: Vec<Service>,
    tasks: Vec<(String, Process, Namespace)>,
}

pub(super) struct Service {
    pub cell: Cell,
    pub name: String,
    pub port: u16,
}

impl Scene {
    pub(super) fn start(cells: &[Cell]) -> Result<Self> {
        let options = Options::nodes(1).on(Machines::Swarm).plane(Plane::Ebpf);
        let cluster = Cluster::start("dt-matrix", options)?;
        let [friend, stranger, banned, listed] =
            ["c2", "c3", "c4", "c5"].map(|name| cluster.lab.client(name));
        let services = (0..).zip(cells).map(|(number, &cell)| {
            let first = if cell.way == Way::Gate { FIRST_GATED_PORT } else { FIRST_PORT };
            Service { cell, name: format!("s{number}"), port: first + 2 * number }
        });
        let mut scene = Self {
            cluster,
            friend: friend?,
            stranger: stranger?,
            banned: banned?,
            listed: listed?,
            services: services.collect(),
            tasks: Vec::new(),
        };
        scene.prepare_node()?;
        scene.declare_stack()?;
        scene.run_containers()?;
        Ok(scene)
    }

    fn prepare_node(&self) -> Result<()> {
        let (cluster, node) = (&self.cluster, self.cluster.node(0));
        let addresses = |client: &Node| [client.ipv4().to_string(), client.ipv6().to_string()];
        let [v4, v6] = addresses(&self.friend);
        cluster.allow(0, "office", &allow_lists::text(&[&v4, &v6], 2000))?;
        let [v4, v6] = addresses(&self.banned);
        cluster.cli(0, &["ban", &v4, &v6])?;
        let file = cluster.file(0, "blocked.txt");
        fs::write(&file, addresses(&self.listed).join("\n"))?;
        cluster.cli(0, &["ban", "--force", "--list", "drop", "-f", &file.to_string_lossy()])?;

        // Only the kernel can apply these rules, so their ports need the gate. That needs IP forwarding.
        node.run(["sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"])?;
        node.run([
            "nft",
            "add table inet own; add chain inet own on { type filter hook forward priority 0; }",
        ])?;
        for protocol in ["tcp", "udp"] {
            let ports = format!("{protocol} dport {FIRST_GATED_PORT}-{}", FIRST_GATED_PORT + 199);
            node.run([
                "nft",
                &format!("add rule inet own on {ports} limit rate over 9999/second drop"),
            ])?;
        }
        // In its default mode, Docker 28 itself blocks the route to a container.
        let mode = "com.docker.network.bridge.gateway_mode_ipv4=nat-unprotected";
        cluster.docker(0, &format!("network create -o {mode} --subnet 172.30.0.0/24 open"))?;
        for client in [&self.friend, &self.stranger, &self.banned, &self.listed] {
            client.run(["ip", "route", "add", "172.30.0.0/24", "via", &node.ipv4().to_string()])?;
        }
        Ok(())
    }

    /// Returns the option that a cell is about, if it has one.
    fn restriction(&self, cell: Cell) -> Option<(&'static str, String)> {
        Some(match cell.restriction {
            Restriction::Allow => {
                ("allow", format!("{},{}", self.friend.ipv4(), self.friend.ipv6()))
            }
            Restriction::NamedList => ("allow", "@office".to_owned()),
            Restriction::Ban | Restriction::BlockList => return None,
            Restriction::Limit => ("client_rate", "1/h".to_owned()),
            Restriction::From => ("from", "named-*".to_owned()),
            Restriction::To => ("to", "named-*".to_owned()),
        })
    }

    fn of(&self, declaration: Declaration) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(move |service| service.cell.declaration == declaration)
    }

    fn declare_stack(&mut self) -> Result<()> {
        let mut services = json!({});
        for Service { cell, name, port } in self.of(Declaration::StackFile) {
            let mut options = json!({"plane": plane(*cell), "ipv6": true});
            if let Some((key, value)) = self.restriction(*cell) {
                options[key] = value.into();
            }
            services[name] = if cell.is_of_calls() {
                json!({"networks": ["mesh"], "x-portolan": options})
            } else {
                json!({"ports": [format!("{port}:80"), format!("{port}:80/udp")], "x-portolan": options})
            };
        }
        // JSON is also YAML.
        self.cluster
            .apply(0, &json!({"services": services, "networks": {"mesh": {}}}).to_string())?;

        let names: Vec<String> =
            self.of(Declaration::StackFile).map(|it| it.name.clone()).collect();
        for name in names {
            // The agent has the engine's mounts, which lack the namespace's file.
            let netns = self.cluster.lab.task(&name)?;
            let server = whoami_server(&netns, &name, 80)?;
            self.cluster.cli(0, &["task", "add", &name, "--pid", &server.pid().to_string()])?;
            self.tasks.push((name, server, netns));
        }
        Ok(())
    }

    fn run_containers(&self) -> Result<()> {
        let config =
            |labels| json!({"Cmd": ["web"], "Env": ["DUAL_STACK=1"], "Labels": labels}).to_string();
        let mut images = vec![("plain:1".to_owned(), config(json!({})))];
        for Service { cell, name, .. } in self.of(Declaration::ImageLabel) {
            let labels = self
                .restriction(*cell)
                .map(|(key, value)| json!({format!("portolan.{key}"): value}));
            images.push((format!("{name}:1"), config(labels.unwrap_or_else(|| json!({})))));
        }
        let images: Vec<(&str, &str)> =
            images.iter().map(|(name, config)| (&**name, &**config)).collect();
        self.cluster.load_programs(&[Cluster::WEB_SERVER], &images)?;

        let peers = NAMED.into_iter().chain(UNNAMED).map(|(name, plane)| {
            format!("run -d --name {name} -l portolan.service={name} -l portolan.networks=mesh -l portolan.plane={plane} plain:1")
        });
        let own = self.services.iter().filter_map(|service| self.command(service));
        peers.chain(own).try_for_each(|line| self.cluster.docker(0, &line).map(drop))
    }

    /// Returns the arguments of `docker` that start a service, or `None` for one of the stack file.
    fn command(&self, Service { cell, name, port }: &Service) -> Option<String> {
        let is_swarms = cell.declaration == Declaration::SwarmLabel;
        let mut line = match cell.declaration {
            Declaration::StackFile => return None,
            Declaration::SwarmLabel => {
                format!("service create -d --no-resolve-image --name {name}")
            }
            Declaration::ContainerLabel => format!("run -d --name {name}"),
            Declaration::ImageLabel => {
                format!("run -d --name {name} -l portolan.image_labels=true")
            }
        };
        let is_served =
            cell.is_of_calls() || !matches!(cell.way, Way::DockerPort | Way::TaskAddress);
        if is_served {
            write!(line, " -l portolan.plane={} -l portolan.ipv6=true", plane(*cell)).ok()?;
            if !is_swarms {
                write!(line, " -l portolan.service={name}").ok()?;
            }
        }
        let host = format!("published={port},target=80,mode=host");
        let ports = match cell.way {
            _ if cell.is_of_calls() => " -l portolan.networks=mesh".to_owned(),
            _ if is_served => format!(" -l portolan.publish={port}:80,{port}:80/udp"),
            _ if is_swarms => format!(" -p {host} -p {host},protocol=udp"),
            Way::TaskAddress => format!(" --network open -p {port}:80 -p {port}:80/udp"),
            _ => format!(" -p {port}:80 -p {port}:80/udp"),
        };
        line += &ports;

        if cell.declaration == Declaration::ImageLabel {
            return Some(format!("{line} {name}:1"));
        }
        if let Some((key, value)) = self.restriction(*cell) {
            write!(line, " -l portolan.{key}={value}").ok()?;
        }
        Some(line + " plain:1")
    }

    /// Returns the file of the network namespace of a service's task.
    pub(super) fn netns(&self, name: &str) -> Result<PathBuf> {
        if let Some((.., netns)) = self.tasks.iter().find(|(own, ..)| own == name) {
            return Ok(netns.path());
        }
        let id = wait_until(PATIENCE, format!("{name} runs"), || {
            let id = self.cluster.docker(0, &format!("ps -q -f name=^{name}([.]|$)"))?;
            Ok(Some(id).filter(|id| !id.is_empty()))
        })?;
        let pid = self.cluster.docker(0, &format!("inspect -f {{{{.State.Pid}}}} {id}"))?;
        Ok(format!("/proc/{pid}/ns/net").into())
    }

    /// Returns a service's virtual address on the network `mesh`, or that of its task.
    pub(super) fn address(&self, name: &str, is_of_task: bool) -> Result<IpAddr> {
        let (command, key, addresses) = if is_of_task {
            ("tasks", "service", "endpoints")
        } else {
            ("services", "name", "vips")
        };
        wait_until(PATIENCE, format!("{name} has an address"), || {
            let listed = self.cluster.json(0, &[command])?;
            let row = rows(&listed).find(|row| row[key] == name).context("it is not listed")?;
            let own = rows(&row[addresses]).find(|address| address[0] == "mesh");
            Ok(own.and_then(|address| address[1].as_str()?.parse().ok()))
        })
    }
}

const fn plane(cell: Cell) -> &'static str {
    if matches!(cell.way, Way::Relay) { "relay" } else { "auto" }
}

/// Returns true if a request from a network namespace gets an answer.
pub(super) fn is_served(
    netns: &Path,
    to: SocketAddr,
    protocol: Protocol,
    is_expected: bool,
) -> Result<bool> {
    let timeout = if is_expected { ANSWER_TIMEOUT } else { REFUSAL_TIMEOUT };
    let exchange = || -> io::Result<usize> {
        if protocol == Protocol::Udp {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.set_read_timeout(Some(timeout))?;
            socket.send_to(b"who?", to)?;
            return socket.recv(&mut [0; 512]);
        }
        let mut stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;
        stream.read(&mut [0; 512])
    };
    let inside = || {
        move_into_link_name_space(
            fs::File::open(netns)?.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?;
        Ok(exchange().is_ok_and(|length| length > 0))
    };
    thread::scope(|scope| scope.spawn(inside).join())
        .map_err(|_| anyhow!("a client has panicked"))?
}

/// Repeats a check on several things, side by side, until each has passed or the time is up. Returns the last errors.
pub(super) fn faults<T: Sync>(
    all: &[T],
    patience: Duration,
    check: impl Fn(&T) -> Result<()> + Sync,
) -> Vec<String> {
    let deadline = Instant::now() + patience;
    let some = |some: &[T]| {
        let results = some.iter().map(|one| {
            let left = deadline.saturating_duration_since(Instant::now());
            wait_until(left, "it is right", || check(one).map(Some))
        });
        results
            .filter_map(|result| Some(result.err()?.root_cause().to_string()))
            .collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = all.chunks(4).map(|chunk| scope.spawn(|| some(chunk))).collect();
        let results = threads.into_iter().map(thread::ScopedJoinHandle::join);
        results
            .flat_map(|result| result.unwrap_or_else(|_| vec!["a check has panicked".to_owned()]))
            .collect()
    })
}
