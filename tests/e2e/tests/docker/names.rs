//! Containers that find services by name on Docker's own overlay networks. If Docker has no balancer, its virtual
//! addresses lead nowhere without Portolan.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsFd,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use portolan_e2e::Cluster;
use portolan_testbed::{Engine, http_get, wait_until};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::answered::{DOCKER, scale};

/// The maximum time for a task to answer.
const ANSWER: Duration = Duration::from_secs(2);

/// The hit counter of Docker's tutorials, with the images of these tests.
const COUNTER: &str = "
version: '3'
services:
  web:
    image: web:blue
    ports: ['8000:80']
    deploy: {replicas: 3}
  redis:
    image: redis:7
";

pub(crate) fn the_hit_counter_counts(cluster: &mut Cluster) -> Result<()> {
    let file = cluster.file(0, "counter.yml");
    fs::write(&file, COUNTER)?;
    cluster.docker(0, &format!("stack deploy -c {} counter", file.display()))?;
    cluster.wait_served("counter_web", 3)?;
    let mut counted = wait_until(DOCKER, "redis counts", || hits(cluster, 0).map(Some))?;
    for node in [0, 1, 2, 0, 1, 2] {
        let next = hits(cluster, node)?;
        ensure!(next == counted + 1, "n{}: {next} after {counted}", node + 1);
        counted = next;
    }
    cluster.remove_stack("counter")
}

/// Returns the command for a container that fetches a page as soon as it starts. On a busy machine the first attempt
/// may fail, because the agent has not found the container yet. The second attempt must succeed.
fn first_page(host: &str) -> String {
    let get = format!("wget -qO- http://{host}/page");
    format!("run --rm --network front web:green sh -c '{get} || {get}'")
}

/// Sends a request to `/hits` on a node, and returns the new count.
fn hits(cluster: &Cluster, node: usize) -> Result<u64> {
    let answer = http_get(&cluster.client, &format!("{}/hits", cluster.node(node).at(8000)))?;
    let count = answer.first_line().strip_prefix("hits: ");
    let count = count.with_context(|| format!("{answer:?}"))?;
    Ok(count.parse()?)
}

pub(crate) fn a_new_container_reaches_services(cluster: &mut Cluster) -> Result<()> {
    let vip = start_shop(cluster, "front", 2)?;
    for node in [0, 1, 2, 0, 1, 2] {
        let page = cluster.docker(node, &first_page(&vip.to_string()))?;
        ensure!(page.starts_with("page: blue"), "n{}: {page}", node + 1);
    }
    let named = cluster.docker(0, &first_page("shop"))?;
    ensure!(named.starts_with("page: blue"), "{named}");

    // The address leads nowhere from the node itself, and from containers on other networks.
    cluster.docker(0, "network create -d overlay --attachable back")?;
    for network in ["back", "bridge"] {
        let line =
            format!("run --rm --network {network} web:green timeout 2 wget -qO- http://{vip}/");
        let output = cluster.try_docker(0, &line)?;
        ensure!(!output.status.success(), "{network}: {output:?}");
    }
    let of_node = cluster.node(0).enter(|| page((vip, 80).into()));
    ensure!(of_node.is_err(), "the node itself: {of_node:?}");
    end_shop(cluster, &["front", "back"])
}

pub(crate) fn a_name_follows_its_tasks(cluster: &mut Cluster) -> Result<()> {
    let vip = start_shop(cluster, "mall", 3)?;
    cluster.docker(0, "run -d --name client --network mall web:green")?;
    let client = Container::new(cluster, 0, "client")?;
    let to = SocketAddr::new(vip.into(), 80);
    wait_until(DOCKER, "all tasks answer", || {
        let seen = (0..3).map(|_| client.inside(|| host(to)));
        let mut seen = seen.collect::<Result<Vec<_>>>()?;
        seen.sort();
        seen.dedup();
        ensure!(seen.len() == 3, "seen: {seen:?}");
        Ok(Some(()))
    })?;

    let (ends, asked) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            client.inside(|| {
                while !ends.load(Ordering::Relaxed) {
                    page(to)?;
                    asked.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            })
        });
        let changed = change(cluster);
        ends.store(true, Ordering::Relaxed);
        let asked = asked.load(Ordering::Relaxed);
        let load = load.join().map_err(|_| anyhow!("the load panicked"))?;
        changed?;
        load.with_context(|| format!("after {asked} requests"))?;
        ensure!(asked > 100, "only {asked} requests");
        Ok(())
    })?;

    if Engine::has_balancer() {
        take_udp_from_docker(cluster, &client, to)?;
    }
    let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    moves_on(cluster, || ask(&socket, to)).context("datagrams to the VIP")?;
    let own = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 80);
    moves_on(cluster, || client.inside(|| named(&get(own, "/ask/shop")?)))
        .context("a connected socket")?;

    cluster.docker(0, "service rm shop")?;
    wait_until(DOCKER, "the name of a removed service leads nowhere", || {
        Ok(client.inside(|| page(to)).is_err().then_some(()))
    })?;
    cluster.docker(0, "rm -f client")?;
    end_shop(cluster, &["mall"])
}

/// Gives the service a list of callers, without which Docker's balancer serves its datagrams.
fn take_udp_from_docker(cluster: &Cluster, client: &Container, to: SocketAddr) -> Result<()> {
    cluster.docker(0, "service update -d --label-add portolan.from=client shop")?;
    let own =
        cluster.docker(0, "inspect -f {{.NetworkSettings.Networks.mall.IPAddress}} client")?;
    wait_until(DOCKER, "a task sees the address of a UDP client", || {
        let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.set_read_timeout(Some(ANSWER))?;
        Ok(exchange(&socket, to)?.contains(&format!("client: {own}:")).then_some(()))
    })
}

/// Checks that the same task answers a socket until its container is removed, and that another task answers then.
fn moves_on(cluster: &Cluster, ask: impl Fn() -> Result<String>) -> Result<()> {
    let first = wait_until(DOCKER, "a task answers", || ask().map(Some))?;
    ensure!(ask()? == first, "a socket stays with its task");
    for node in 0..3 {
        // The container runs on only one of the nodes.
        cluster.try_docker(node, &format!("rm -f {first}"))?;
    }
    wait_until(DOCKER, "another task answers", || Ok((ask()? != first).then_some(())))
}

/// Scales the service down and up, and then kills an agent and starts it again.
fn change(cluster: &mut Cluster) -> Result<()> {
    for tasks in [1, 3] {
        scale(cluster, 0, "shop", tasks)?;
        cluster.wait_healthy_everywhere("shop", tasks)?;
    }
    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.wait_healthy_everywhere("shop", 3)
}

/// Starts a service without ports on a new Docker overlay network, and returns its VIP there. Each check uses its own
/// network names, because Docker may refuse a name for a moment after it has removed a network of that name.
fn start_shop(cluster: &Cluster, network: &str, tasks: usize) -> Result<Ipv4Addr> {
    cluster.docker(0, &format!("network create -d overlay --attachable {network}"))?;
    cluster.docker(
        0,
        &format!("service create -d --name shop --network {network} --replicas {tasks} web:blue"),
    )?;
    cluster.wait_healthy_everywhere("shop", tasks)?;
    let services = cluster.json(2, &["services"])?;
    let vip = services[0]["vips"][0][1].as_str();
    let vip = vip.with_context(|| format!("{services:#}"))?.parse()?;
    let line = "service inspect shop -f '{{(index .Endpoint.VirtualIPs 0).Addr}}'";
    let dockers = cluster.docker(0, line)?;
    ensure!(dockers.starts_with(&format!("{vip}/")), "{dockers}");
    ensure!(services[0]["problems"] == serde_json::json!([]), "{services:#}");
    Ok(vip)
}

/// Removes the service, and then these networks as soon as no container is left on them.
fn end_shop(cluster: &Cluster, networks: &[&str]) -> Result<()> {
    cluster.try_docker(0, "service rm shop")?;
    networks.iter().try_for_each(|network| {
        wait_until(DOCKER, format!("the network {network} is removed"), || {
            let removed = cluster.try_docker(0, &format!("network rm {network}"))?;
            removed.success().map(|_| Some(()))
        })
    })
}

/// The network namespace of a container.
struct Container(fs::File);

impl Container {
    fn new(cluster: &Cluster, node: usize, name: &str) -> Result<Self> {
        let pid = cluster.docker(node, &format!("inspect -f {{{{.State.Pid}}}} {name}"))?;
        Ok(Self(fs::File::open(format!("/proc/{pid}/ns/net"))?))
    }

    /// Runs a closure on a thread in the container's network namespace.
    fn inside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let inside = || {
            move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        };
        let done = thread::scope(|scope| scope.spawn(inside).join());
        done.map_err(|_| anyhow!("the thread in the container panicked"))?
    }
}

/// Requests the page on a new connection.
fn page(from: SocketAddr) -> Result<String> {
    get(from, "/")
}

fn get(from: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&from, ANSWER)?;
    stream.set_read_timeout(Some(ANSWER))?;
    write!(stream, "GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer:?}");
    Ok(answer)
}

/// Returns the host name of the task that answers.
fn host(at: SocketAddr) -> Result<String> {
    named(&page(at)?)
}

fn named(answer: &str) -> Result<String> {
    let mut lines = answer.lines();
    let name = lines.find_map(|line| line.strip_prefix("hostname: "));
    Ok(name.with_context(|| answer.to_owned())?.to_owned())
}

/// Sends a datagram, and returns the host name of the task that answers.
fn ask(socket: &UdpSocket, to: SocketAddr) -> Result<String> {
    named(&exchange(socket, to)?)
}

fn exchange(socket: &UdpSocket, to: SocketAddr) -> Result<String> {
    socket.send_to(b"who?", to)?;
    let mut answer = [0; 1024];
    let (length, from) = socket.recv_from(&mut answer)?;
    ensure!(from == to, "{to} was asked, and {from} answers");
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}
