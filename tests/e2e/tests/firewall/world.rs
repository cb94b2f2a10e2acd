//! Bridges of containers, routers, VPN links and echo servers for the tests.

use std::{
    fs,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, PATIENCE};
use portolan_testbed::{Namespace, Process, Protocol, http_get, udp_exchange, wait_until};
use socket2::{Domain, Socket, Type};

/// The longest wait for a packet that is on its way.
pub(crate) const ANSWER: Duration = Duration::from_secs(5);

/// Runs commands in a namespace. Spaces separate their arguments.
pub(crate) fn run(inside: &Namespace, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| inside.run(line.split(' ')).map(drop))
}

pub(crate) fn nft(inside: &Namespace, script: &str) -> Result<()> {
    let path = inside.dir().join("test.nft");
    fs::write(&path, script)?;
    inside.run(["nft", "-f", &path.to_string_lossy()]).map(drop)
}

/// Turns on forwarding, as Docker does.
pub(crate) fn forward(inside: &Namespace) -> Result<()> {
    inside.set_sysctl("net.ipv4.ip_forward", "1")?;
    inside.set_sysctl("net.ipv6.conf.all.forwarding", "1")
}

/// Connects two namespaces by links with these names.
pub(crate) fn wire(a: (&Namespace, &str), b: (&Namespace, &str)) -> Result<()> {
    let add = format!("ip link add {} type veth peer name {} netns {}", a.1, b.1, b.0.name());
    run(a.0, &[&add, &format!("ip link set {} up", a.1)])?;
    run(b.0, &[&format!("ip link set {} up", b.1)])
}

/// Gives a node a bridge with masquerading, and the chains of Docker that drop other forwarded packets.
pub(crate) fn imitate_docker(node: &Namespace) -> Result<()> {
    forward(node)?;
    run(
        node,
        &[
            "ip link add docker_gwbridge type bridge",
            "ip address add 172.18.0.1/16 dev docker_gwbridge",
            "ip address add fd18::1/64 dev docker_gwbridge nodad",
            "ip link set docker_gwbridge up",
            "iptables-nft -t nat -A POSTROUTING -s 172.18.0.0/16 ! -o docker_gwbridge -j MASQUERADE",
        ],
    )?;
    for iptables in ["iptables-nft", "ip6tables-nft"] {
        for rule in [
            "-N DOCKER-USER",
            "-N DOCKER-FORWARD",
            "-P FORWARD DROP",
            "-A FORWARD -j DOCKER-USER",
            "-A FORWARD -j DOCKER-FORWARD",
            "-A DOCKER-FORWARD -o docker_gwbridge -j ACCEPT",
            "-A DOCKER-FORWARD -i docker_gwbridge -j ACCEPT",
        ] {
            run(node, &[&format!("{iptables} {rule}")])?;
        }
    }
    Ok(())
}

/// Puts a container on the bridge of [`imitate_docker`], with the address 172.18.0.`host`.
pub(crate) fn on_bridge(node: &Namespace, container: &Namespace, host: u8) -> Result<()> {
    let port = format!("veth{host}");
    wire((node, &port), (container, "eth1"))?;
    run(node, &[&format!("ip link set {port} master docker_gwbridge")])?;
    run(
        container,
        &[
            &format!("ip address add 172.18.0.{host}/16 dev eth1"),
            &format!("ip address add fd18::{host}/64 dev eth1 nodad"),
            "ip route add default via 172.18.0.1",
            "ip -6 route add default via fd18::1",
        ],
    )
}

/// Connects the client to the first node by links without Ethernet headers, as Tailscale has. The node gets 100.64.0.11.
pub(crate) fn vpn(cluster: &Cluster) -> Result<[Process; 2]> {
    let end = |machine: &Namespace, host: u8, peer: SocketAddr| {
        let mut socat = machine.command("socat");
        socat.arg(format!("UDP-DATAGRAM:{peer},bind=:41641"));
        socat.arg(format!("TUN:100.64.0.{host}/24,tun-name=vpn0,iff-up,iff-no-pi"));
        let socat = machine.spawn(&mut socat)?;
        wait_until(PATIENCE, "the VPN has a link", || {
            let shown = machine.output(["ip", "route", "show", "dev", "vpn0"])?;
            Ok((!shown.stdout.is_empty()).then_some(()))
        })?;
        anyhow::Ok(socat)
    };
    let (client, node) = (&cluster.client, cluster.node(0));
    Ok([end(client, 10, node.at(41_641))?, end(node, 11, client.at(41_641))?])
}

/// Asks `portolan whoami`, and returns the client's own address and the one that the task saw.
pub(crate) fn seen(from: &Namespace, to: SocketAddr, protocol: Protocol) -> Result<[IpAddr; 2]> {
    let (client, answer) = match protocol {
        Protocol::Tcp => http_get(from, &to.to_string()).map(|got| (got.client, got.body))?,
        Protocol::Udp => {
            let (client, answer) = udp_exchange(from, to, b"who?", Duration::from_secs(1))?;
            (client, String::from_utf8(answer)?)
        }
    };
    let seen =
        answer.lines().find_map(|line| line.strip_prefix("client: ")).context("no client")?;
    Ok([client.ip(), seen.parse::<SocketAddr>()?.ip().to_canonical()])
}

/// Returns a counter of the first node's fast path.
pub(crate) fn count(cluster: &Cluster, reason: &str) -> Result<u64> {
    Ok(cluster.fast_path_counters(0)?.get(reason).copied().unwrap_or(0))
}

/// Waits until a new flow takes the gate of the first node, and its task sees the client's address.
pub(crate) fn takes_gate(cluster: &Cluster, to: SocketAddr, protocol: Protocol) -> Result<()> {
    wait_until(PATIENCE, format!("{to}/{protocol} is reached through the gate"), || {
        let before = count(cluster, "gate_flow")?;
        let [client, seen] = seen(&cluster.client, to, protocol)?;
        ensure!(client == seen, "the task saw {seen}");
        Ok((count(cluster, "gate_flow")? > before).then_some(()))
    })
}

/// Opens a socket on all addresses of the IP version of `like`. Other sockets may have the same port.
fn bound(inside: &Namespace, kind: Type, like: SocketAddr, port: u16) -> Result<Socket> {
    let socket = inside.enter(|| Ok(Socket::new(Domain::for_address(like), kind, None)?))?;
    let any: IpAddr = if like.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
    socket.set_reuse_address(true)?;
    socket.set_read_timeout(Some(ANSWER))?;
    socket.bind(&SocketAddr::new(any, port).into())?;
    Ok(socket)
}

/// Connects from a port; 0 is any.
pub(crate) fn tcp_from(inside: &Namespace, port: u16, to: SocketAddr) -> Result<TcpStream> {
    let socket = bound(inside, Type::STREAM, to, port)?;
    socket.connect_timeout(&to.into(), ANSWER).with_context(|| format!("connect {to}"))?;
    Ok(socket.into())
}

pub(crate) fn udp_from(inside: &Namespace, port: u16, to: SocketAddr) -> Result<UdpSocket> {
    let socket = bound(inside, Type::DGRAM, to, port)?;
    socket.connect(&to.into())?;
    Ok(socket.into())
}

/// Returns all TCP and UDP data that arrives at a port, over IPv4 and IPv6, until the test's process ends.
pub(crate) fn echo_servers(inside: &Namespace, port: u16) -> Result<()> {
    let listener = portolan_e2e::stream::listen_v6(inside, port)?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    let socket = inside.enter(|| Ok(UdpSocket::bind(("::", port))?))?;
    thread::spawn(move || {
        let mut data = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut data) {
            drop(socket.send_to(data.split_at(length).0, from));
        }
    });
    Ok(())
}

/// Sends this many bytes to an echo server, and reads them back.
pub(crate) fn echoes(mut stream: &TcpStream, size: usize) -> Result<()> {
    let (data, mut answer) = (vec![7; size], vec![0; size]);
    thread::scope(|scope| {
        scope.spawn(|| { stream }.write_all(&data));
        let read = { stream }.read_exact(&mut answer);
        // Let the writer end too.
        read.inspect_err(|_| drop(stream.shutdown(std::net::Shutdown::Both)))
    })?;
    stream.flush()?;
    ensure!(answer == data, "the data has changed");
    Ok(())
}

/// Does the same with a datagram. Either end loses one for each narrow place, before it knows the path.
pub(crate) fn datagram_echoes(socket: &UdpSocket, size: usize) -> Result<()> {
    let (data, mut answer) = (vec![7; size], vec![0; 65_536]);
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    wait_until(PATIENCE, format!("{size} bytes come back from {}", socket.peer_addr()?), || {
        socket.send(&data)?;
        Ok((socket.recv(&mut answer)? == size).then_some(()))
    })
}
