//! A node that its administrator has configured with ufw, Docker's rules, a private service, a name server and routes.
//! An agent opens the published ports there, and changes no other answer.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane, on_both_planes, stream::echo_server};
use portolan_testbed::{Namespace, Node, Process, Protocol, udp_ask, wait_until};

const STACK: &str = "services: {web: {ports: ['8080:80']}}\n";
const PORTS: [u16; 3] = [22, 9000, 8080];
/// An address inside the ingress network's default range.
const OFFICE: &str = "10.210.5.9";

on_both_planes! {
    an_agent_changes_no_answer_but_those_of_published_ports,
}

/// The results for each client and port: true if the port answered.
type Answers = BTreeMap<String, bool>;

struct Prepared {
    cluster: Cluster,
    banned: Node,
    office: Namespace,
    /// The router between the office and the nodes.
    _router: Node,
    ufw: PathBuf,
    _servers: Vec<Process>,
}

impl Prepared {
    fn new(plane: Plane) -> Result<Self> {
        let cluster = Cluster::prepare("prep", Options::nodes(2).plane(plane))?;
        let node = cluster.node(0);
        let (router, banned) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
        let office = cluster.lab.task("office")?;
        let peer =
            format!("ip link add office0 type veth peer name router0 netns {}", office.name());
        for (at, line) in [
            (&*router, peer.as_str()),
            (&router, "ip address add 10.210.5.1/24 dev office0"),
            (&router, "ip link set office0 up"),
            (&office, "ip address add 10.210.5.9/24 dev router0"),
            (&office, "ip link set router0 up"),
            (&office, "ip route add default via 10.210.5.1"),
        ] {
            at.run(line.split(' '))?;
        }
        router.set_sysctl("net.ipv4.ip_forward", "1")?;
        let way = format!("ip route add 10.210.5.0/24 via {}", router.ipv4());
        node.run(way.split(' '))?;

        let name_server = format!("UDP4-RECVFROM:53,bind={},fork", node.ipv4());
        let mut socat = node.command("socat");
        socat.args([&name_server, "EXEC:cat"]);
        let servers = vec![
            echo_server(node, 22)?,
            echo_server(node, 9000)?,
            node.spawn(&mut socat)?.bound(Protocol::Udp, 53)?,
        ];
        let ufw = cluster.file(0, "ufw");
        node.run(["cp", "-r", "/etc/ufw", &ufw.display().to_string()])?;
        let prepared = Self { cluster, banned, office, _router: router, ufw, _servers: servers };
        let profile = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/ufw/portolan");
        fs::copy(profile, prepared.ufw.join("applications.d/portolan"))?;
        for rule in [
            "allow 22/tcp",
            "allow 53/udp",
            "allow from 10.77.0.12 to any app Portolan",
            "--force enable",
        ] {
            prepared.ufw(rule)?;
        }
        let banned = format!("-A DOCKER-USER -s {} -j DROP", prepared.banned.ipv4());
        for rule in ["-N DOCKER-USER", "-I FORWARD -j DOCKER-USER", &banned] {
            let node = prepared.cluster.node(0);
            node.run(["iptables"].into_iter().chain(rule.split(' ')))?;
        }
        Ok(prepared)
    }

    /// Runs ufw on the first node, with the node's own configuration.
    fn ufw(&self, line: &str) -> Result<()> {
        let script = "mount --bind \"$0\" /etc/ufw && exec ufw \"$@\"";
        let dir = self.ufw.display().to_string();
        let words = ["unshare", "--mount", "sh", "-c", script, &dir];
        let words = words.into_iter().chain(line.split(' '));
        self.cluster.node(0).run(words).map(drop)
    }

    fn answers(&self) -> Result<Answers> {
        let node = self.cluster.node(0);
        let from: [(&str, &Namespace); 4] = [
            ("a client", &self.cluster.client),
            ("a banned client", &self.banned),
            ("the office", &self.office),
            ("the node", node),
        ];
        let mut answers = Answers::new();
        for (who, at) in from {
            for port in PORTS {
                let answered = answers_at(at, node.at(port));
                answers.insert(format!("{who} at {port}/tcp"), answered);
            }
            let named = udp_ask(at, node.at(53), b"name", Duration::from_millis(500));
            answers.insert(format!("{who} at 53/udp"), named.is_ok());
        }
        let office: SocketAddr = format!("{OFFICE}:7000").parse()?;
        answers.insert("the node at the office".to_owned(), answers_at(node, office));
        Ok(answers)
    }
}

/// Returns true if a TCP server answers within a second. It may be an echo or a web server.
fn answers_at(from: &Namespace, to: SocketAddr) -> bool {
    let within = Some(Duration::from_millis(500));
    let answered = from.enter(|| {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_millis(500))?;
        stream.set_read_timeout(within)?;
        stream.write_all(b"HEAD / HTTP/1.0\r\n\r\n")?;
        Ok(stream.read(&mut [0])? == 1)
    });
    answered.unwrap_or(false)
}

fn an_agent_changes_no_answer_but_those_of_published_ports(plane: Plane) -> Result<()> {
    let mut prepared = Prepared::new(plane)?;
    let _printer = echo_server(&prepared.office, 7000)?;
    let before = prepared.answers()?;
    let expected = |who: &str, to: &str| before.get(&format!("{who} at {to}")) == Some(&true);
    ensure!(expected("the office", "22/tcp") && !expected("a client", "9000/tcp"), "{before:#?}");

    let cluster = &mut prepared.cluster;
    for node in 0..2 {
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let _task = cluster.whoami("web1", 1, "web")?;
    cluster.wait_served("web", 1)?;

    // The default policy closes the relay's port. `status` reports it, with the command that opens the port.
    let command = "ufw allow 8080/tcp";
    if plane == Plane::Relay {
        let closed = prepared.answers()?;
        let status = prepared.cluster.cli(0, &["status"])?;
        ensure!(status.contains(command), "{status}");
        ensure!(closed.get("a client at 8080/tcp") == Some(&false), "{closed:#?}");
        prepared.ufw(command.trim_start_matches("ufw "))?;
    }
    let mut opened = before;
    for who in ["a client", "the office", "the node"] {
        opened.insert(format!("{who} at 8080/tcp"), true);
    }
    wait_until(PATIENCE, "the published port is open", || {
        let after = prepared.answers().context("after")?;
        ensure!(after == opened, "{after:#?}\ninstead of\n{opened:#?}");
        Ok(Some(()))
    })
}
