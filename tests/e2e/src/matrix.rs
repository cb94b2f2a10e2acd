//! Compares what the kernel lets through with the verdicts of `portolan explain`, for all callers, ports and addresses.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Engine, Namespace, wait_until};
use serde_json::Value;

use crate::{Cluster, PATIENCE, rows};

/// The ports at which each member answers.
const PORTS: [(u16, &str); 3] = [(81, "tcp"), (82, "tcp"), (81, "udp")];
/// The time after which a call counts as refused. An error shows as a difference, which is tried again.
const SILENCE: Duration = Duration::from_millis(900);

/// A container or task.
pub struct Member<'a> {
    name: String,
    netns: &'a Namespace,
    addresses: Vec<IpAddr>,
}

/// The verdicts, by caller, destination and port.
pub type Verdicts = BTreeMap<(usize, usize, (u16, &'static str)), bool>;

impl<'a> Member<'a> {
    /// Starts its servers, which run until the test ends. `addresses` are all that lead to it.
    pub fn new(name: &str, netns: &'a Namespace, addresses: Vec<IpAddr>) -> Result<Self> {
        netns.enter(|| {
            for port in [81, 82] {
                let listener = TcpListener::bind(("::", port))?;
                thread::spawn(move || {
                    listener.incoming().flatten().for_each(|mut it| drop(it.write(b"!")));
                });
            }
            let socket = UdpSocket::bind(("::", 81))?;
            thread::spawn(move || {
                while let Ok((_, client)) = socket.recv_from(&mut [0; 8]) {
                    socket.send_to(b"!", client).ok();
                }
            });
            Ok(())
        })?;
        Ok(Self { name: name.to_owned(), netns, addresses })
    }
}

/// Draws a list for `from` or `to` from some peers. `draw` returns a number below its argument.
pub fn draw_list(peers: &[&str], mut draw: impl FnMut(usize) -> usize) -> String {
    let ports = ["", ":81", ":82", ":81/udp", ":81-82/tcp"];
    let rules: Vec<String> = (0..draw(4))
        .map(|_| format!("{}{}", peers[draw(peers.len())], ports[draw(ports.len())]))
        .collect();
    if rules.is_empty() { "none".to_owned() } else { rules.join(", ") }
}

/// Asks a node for all verdicts.
pub fn verdicts(cluster: &Cluster, node: usize, members: &[Member]) -> Result<Verdicts> {
    let mut all = Verdicts::new();
    for (from, caller) in members.iter().enumerate() {
        for (port, protocol) in PORTS {
            let args =
                ["explain", &caller.name, &format!("*:{port}/{protocol}"), "--format", "json"];
            let printed = cluster.try_cli(node, &args)?;
            let answer: Value = serde_json::from_str(&printed.stdout).context(printed.stderr)?;
            for (to, member) in members.iter().enumerate().filter(|(to, _)| *to != from) {
                let verdict = rows(&answer).find(|it| it["to"] == member.name.as_str());
                let verdict =
                    verdict.with_context(|| format!("{} is missing in {answer}", member.name))?;
                ensure!(verdict["unknown"] != true, "{verdict}");
                all.insert((from, to, (port, protocol)), verdict["allowed"] == true);
            }
        }
    }
    Ok(all)
}

/// Makes all calls at once. Fails with those that differ from their verdicts.
pub fn compare(members: &[Member], verdicts: &Verdicts) -> Result<()> {
    let mut calls = Vec::new();
    for (&(from, to, (port, protocol)), &allowed) in verdicts {
        let (caller, member) = (&members[from], &members[to]);
        caller.netns.enter(|| {
            for at in member.addresses.iter().map(|ip| SocketAddr::new(*ip, port)) {
                let call = format!("{} to {} at {at}/{protocol}", caller.name, member.name);
                calls.push((call, allowed, thread::spawn(move || answers(at, protocol).is_ok())));
            }
            Ok(())
        })?;
    }
    let mut differences = String::new();
    for (call, allowed, answered) in calls {
        if answered.join().ok() != Some(allowed) {
            writeln!(
                differences,
                "{call} should be {}",
                if allowed { "allowed" } else { "refused" }
            )?;
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    Ok(())
}

/// Waits until all nodes give the same verdicts, and the kernels follow them. Returns them.
pub fn wait_enforced(cluster: &Cluster, members: &[Member]) -> Result<Verdicts> {
    wait_until(PATIENCE, "the kernels follow the verdicts", || {
        let first = verdicts(cluster, 0, members)?;
        for node in 1..cluster.len() {
            ensure!(verdicts(cluster, node, members)? == first, "the nodes disagree");
        }
        compare(members, &first).map(|()| Some(first))
    })
}

/// Returns true if a namespace can open a connection.
pub fn connects(from: &Namespace, to: SocketAddr) -> Result<bool> {
    from.enter(|| Ok(TcpStream::connect_timeout(&to, SILENCE).is_ok()))
}

/// A running container of Docker on one network.
pub struct Running {
    /// The container's network namespace.
    pub netns: Namespace,
    /// The container's address.
    pub ip: IpAddr,
}

impl Running {
    /// Waits until an engine runs exactly one container with these words in its name.
    pub fn find(engine: &Engine, name: &str) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        wait_until(PATIENCE, format!("{name} runs"), || {
            let id = engine.docker(&["ps", "-qf", &format!("name={name}")])?;
            let facts = engine.docker(&[
                "inspect",
                "-f",
                "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}",
                &id,
            ])?;
            let (pid, ip) = facts.split_once(' ').context("no address")?;
            let label =
                format!("{}-{}", engine.node().name(), COUNT.fetch_add(1, Ordering::Relaxed));
            Ok(Some(Self { netns: Namespace::borrowed(&label, pid.parse()?)?, ip: ip.parse()? }))
        })
    }

    /// Returns true if it can connect to port 80 of another container.
    pub fn reaches(&self, other: &Self) -> Result<bool> {
        connects(&self.netns, (other.ip, 80).into())
    }

    /// Returns true if it has a table of Portolan.
    pub fn has_table(&self) -> Result<bool> {
        Ok(self.netns.run(["nft", "list tables"])?.stdout.contains("portolan"))
    }

    /// Waits until it has such a table, or none.
    pub fn wait_table(&self, exists: bool) -> Result<()> {
        wait_until(PATIENCE, format!("{} has a table: {exists}", self.ip), || {
            Ok((self.has_table()? == exists).then_some(()))
        })
    }
}

/// Calls a server by `tcp` or `udp`, and waits for the first byte of its answer. On port 80 it asks for a page.
pub fn answers(at: SocketAddr, protocol: &str) -> std::io::Result<()> {
    if protocol == "tcp" {
        let mut stream = TcpStream::connect_timeout(&at, SILENCE)?;
        stream.set_read_timeout(Some(SILENCE))?;
        if at.port() == 80 {
            stream.write_all(b"GET /page HTTP/1.0\r\n\r\n")?;
        }
        return stream.read_exact(&mut [0]);
    }
    let socket = UdpSocket::bind((if at.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
    socket.set_read_timeout(Some(SILENCE))?;
    socket.send_to(b"?", at)?;
    socket.recv_from(&mut [0; 8]).map(drop)
}

/// Returns the rows of the cluster's map by their callers, destinations and ports, such as `api db 5432/tcp`.
pub fn map(cluster: &Cluster, node: usize) -> Result<BTreeMap<String, Value>> {
    let map = cluster.json(node, &["map"])?;
    ensure!(map["missing"] == Value::Array(Vec::new()), "{}", map["missing"]);
    let key =
        |row: &Value| format!("{} {} {}/{}", row["from"], row["to"], row["port"], row["protocol"]);
    Ok(rows(&map["rows"]).map(|row| (key(row).replace('"', ""), row.clone())).collect())
}
