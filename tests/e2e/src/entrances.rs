//! The restrictions that must outlast the agent, on the first node of a Swarm. Each is tried at each kind of port, over
//! both IP versions and protocols, at rest and while the agent restarts.

mod balancer;

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_testbed::{Node, Protocol, wait_until};

use crate::{Cluster, PATIENCE};

pub use balancer::{balancer_address, try_balancer};

/// The wait for an answer. A client that gets none counts as shut out.
const TIMEOUT: Duration = Duration::from_millis(700);
/// The ports of the fast path, of the relay, in host mode, and of `docker run -p`. That in host mode has its target's number.
const INGRESS: u16 = 8080;
const RELAYED: u16 = 8081;
const HOST_MODE: u16 = 80;
const PLAIN: u16 = 8083;
/// The port of the service that gets the PROXY protocol.
const PROXIED: u16 = 8084;

/// A port of the node, with an IP version and a protocol.
type Cell = (SocketAddr, Protocol);

/// Creates the services, tries every restriction on them, and stops the first node's agent.
pub fn try_all(cluster: &mut Cluster) -> Result<()> {
    let create = "service create -d --constraint node.hostname==n1";
    let host = "published=80,target=80,mode=host";
    for service in [
        "--name ingress -p 8080:80 -p 8080:80/udp".to_owned(),
        "--name relayed -l portolan.publish=8081:80,8081:80/udp -l portolan.plane=relay".to_owned(),
        format!("--name host -p {host} -p {host},protocol=udp"),
    ] {
        cluster.docker(0, &format!("{create} {service} web:blue"))?;
    }
    let (friend, stranger) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
    set_label(cluster, "portolan.local_first=false")?;
    cluster.wait_served("ingress", 1)?;
    let control = |cluster: &Cluster, client| wait_for(cluster, client, |_, seen| seen.is_some());
    control(cluster, &stranger).context("without restrictions")?;

    allow_list(cluster, &friend, &stranger).context("allow list")?;
    set_label(cluster, "portolan.allow=0.0.0.0/0,::/0")?;
    control(cluster, &stranger)?;
    ban(cluster, &friend, &stranger).context("ban")?;
    client_address(cluster, &friend).context("client_address")?;
    proxy_protocol(cluster, &friend).context("client_address with proxy_protocol")
}

fn allow_list(cluster: &mut Cluster, friend: &Node, stranger: &Node) -> Result<()> {
    set_label(cluster, &format!("'portolan.allow={} {}'", friend.ipv4(), friend.ipv6()))?;
    wait_for(cluster, friend, |_, seen| seen.is_some())?;
    wait_for(cluster, stranger, |_, seen| seen.is_none())?;
    holds_during_restart(cluster, stranger, |seen| seen.is_none())?;
    set_label(cluster, "portolan.allow=office.example.com")?;
    wait_for(cluster, friend, |_, seen| seen.is_none())?;
    cluster.wait_problem(0, "so every client of the published ports is blocked").map(drop)
}

fn ban(cluster: &mut Cluster, friend: &Node, stranger: &Node) -> Result<()> {
    let (v4, v6) = (stranger.ipv4().to_string(), stranger.ipv6().to_string());
    cluster.cli(0, &["ban", &v4, &v6])?;
    wait_for(cluster, stranger, |_, seen| seen.is_none())?;
    wait_for(cluster, friend, |_, seen| seen.is_some())?;
    holds_during_restart(cluster, stranger, |seen| seen.is_none())?;
    cluster.cli(0, &["unban", &v4, &v6]).map(drop)
}

fn client_address(cluster: &mut Cluster, client: &Node) -> Result<()> {
    wait_until(PATIENCE, "status names the ports that hide IPv6 clients", || {
        let status = cluster.cli(0, &["status"])?;
        for port in [INGRESS, HOST_MODE, PLAIN] {
            ensure!(status.contains(&format!("*:{port}/tcp (IPv6)")), "{status}");
        }
        Ok(Some(()))
    })?;
    set_label(cluster, "portolan.client_address=required")?;
    // The tasks listen only on IPv4.
    let own = IpAddr::V4(client.ipv4());
    let is_right =
        |to: SocketAddr, seen| seen == (to.is_ipv4() && to.port() != RELAYED).then_some(own);
    wait_for(cluster, client, is_right)?;
    cluster.wait_problem(0, "service relayed: `client_address: required` shuts clients out")?;
    for port in [INGRESS, RELAYED, HOST_MODE, PLAIN] {
        let local = SocketAddr::from(([127, 0, 0, 1], port));
        ensure!(ask(cluster.node(0), (local, Protocol::Tcp))?.is_some(), "{local} is closed");
    }
    holds_during_restart(cluster, client, |seen| seen.is_none_or(|seen| seen == own))?;
    wait_for(cluster, client, is_right)
}

/// The PROXY protocol passes a client's address on, but only the relay sends it.
fn proxy_protocol(cluster: &mut Cluster, client: &Node) -> Result<()> {
    let labels = "-l portolan.proxy_protocol=v1 -l portolan.client_address=required";
    cluster.docker(
        0,
        &format!("service create -d --name proxied -p {PROXIED}:80 {labels} web:blue"),
    )?;
    let node = cluster.node(0);
    let to = node.at_v6(PROXIED);
    // The test's server takes the header for the request line, and answers all the same.
    wait_until(PATIENCE, "the relay serves IPv6 clients", || ask(client, (to, Protocol::Tcp)))?;

    let cells = [node.at(PROXIED), to].map(|to| (to, Protocol::Tcp));
    cluster.stop_agent(0, PATIENCE)?;
    for (cell, seen) in try_cells(client, &cells)? {
        ensure!(seen.is_none(), "{cell:?} without an agent: the task sees {seen:?}");
    }
    Ok(())
}

/// Gives the services a label, and replaces the container outside the Swarm by one with that label.
fn set_label(cluster: &Cluster, label: &str) -> Result<()> {
    for service in ["ingress", "relayed", "host"] {
        cluster.docker(0, &format!("service update -d --label-add {label} {service}"))?;
    }
    cluster.try_docker(0, "rm -f plain")?;
    let run = format!("run -d --name plain -p 8083:80 -p 8083:80/udp -l {label} web:blue");
    cluster.docker(0, &run).map(drop)
}

/// Waits until every cell has the right outcome, and `explain` says the same.
fn wait_for(
    cluster: &Cluster,
    client: &Node,
    is_right: impl Fn(SocketAddr, Option<IpAddr>) -> bool,
) -> Result<()> {
    let done = wait_until(PATIENCE, format!("{} gets what it should", client.label()), || {
        let own: [IpAddr; 2] = [client.ipv4().into(), client.ipv6().into()];
        let explained = own.map(|ip| cluster.json(0, &["explain", &ip.to_string()]));
        for ((to, protocol), seen) in try_cells(client, &cells(cluster))? {
            ensure!(is_right(to, seen), "{to} over {protocol:?}: the task sees {seen:?}");
            let explained = explained[usize::from(to.is_ipv6())].as_ref();
            let explained = &explained.map_err(|error| anyhow!("{error:#}"))?["client"];
            let port = format!(
                "*:{}/{}",
                to.port(),
                if protocol == Protocol::Tcp { "tcp" } else { "udp" }
            );
            let said = ["closed", "hidden"].map(|key| explained[key].to_string().contains(&port));
            let got = [seen.is_none(), seen.is_some_and(|seen| !own.contains(&seen))];
            ensure!(said == got, "{to} over {protocol:?}: the task sees {seen:?}, but {explained}");
        }
        Ok(Some(()))
    });
    done.with_context(|| cluster.cli(0, &["status"]).unwrap_or_default())
}

/// Keeps trying all cells while the agent stops, stays away, and starts again. Its fast path is gone meanwhile.
fn holds_during_restart(
    cluster: &mut Cluster,
    client: &Node,
    is_right: impl Fn(Option<IpAddr>) -> bool + Sync,
) -> Result<()> {
    let (cells, is_over) = (cells(cluster), AtomicBool::new(false));
    let round = || {
        try_cells(client, &cells)?.into_iter().try_for_each(|(cell, seen)| {
            ensure!(is_right(seen), "{cell:?} during a restart: the task sees {seen:?}");
            Ok(())
        })
    };
    thread::scope(|scope| {
        let trying = scope.spawn(|| -> Result<()> {
            while !is_over.load(Ordering::Relaxed) {
                round()?;
            }
            Ok(())
        });
        let mut restart = || {
            cluster.stop_agent(0, PATIENCE)?;
            round()?;
            cluster.start_agent(0)?;
            cluster.wait_ready()?;
            cluster.wait_served("ingress", 1)
        };
        let restarted = restart();
        is_over.store(true, Ordering::Relaxed);
        restarted.and(trying.join().map_err(|_| anyhow!("the client has panicked"))?)
    })
}

fn cells(cluster: &Cluster) -> Vec<Cell> {
    let node = cluster.node(0);
    let ports = [INGRESS, RELAYED, HOST_MODE, PLAIN].into_iter();
    let addresses = ports.flat_map(|port| [node.at(port), node.at_v6(port)]);
    addresses.flat_map(|to| [(to, Protocol::Tcp), (to, Protocol::Udp)]).collect()
}

/// Tries all cells at once. Returns the address that the task saw in each, or `None` if the client got no answer.
fn try_cells(client: &Node, cells: &[Cell]) -> Result<Vec<(Cell, Option<IpAddr>)>> {
    thread::scope(|scope| {
        let asking: Vec<_> =
            cells.iter().map(|cell| scope.spawn(|| Ok((*cell, ask(client, *cell)?)))).collect();
        asking
            .into_iter()
            .map(|it| it.join().map_err(|_| anyhow!("a client has panicked"))?)
            .collect()
    })
}

fn ask(client: &Node, (to, protocol): Cell) -> Result<Option<IpAddr>> {
    let exchange = || -> std::io::Result<String> {
        let mut answer = [0; 512];
        if protocol == Protocol::Udp {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.send_to(b"who?", to)?;
            let length = socket.recv(&mut answer)?;
            return Ok(String::from_utf8_lossy(&answer[..length]).into_owned());
        }
        let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n")?;
        std::io::read_to_string(stream.take(512))
    };
    let answer = client.enter(|| Ok(exchange().unwrap_or_default()))?;
    let seen = answer.lines().find_map(|line| line.strip_prefix("client: "));
    Ok(seen.and_then(|seen| seen.parse::<SocketAddr>().ok()).map(|seen| seen.ip()))
}
