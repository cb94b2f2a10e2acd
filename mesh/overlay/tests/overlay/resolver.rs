//! DNS queries to port 53 reach the server's own port, on the hosts that people have.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_overlay::Overlay;
use portolan_testbed::{Namespace, in_user_namespace, wait_until};

use crate::cluster::{Cluster, NODE_ADDRESS, OverlayThread};

const SERVER_PORT: u16 = 7953;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The shape of Oracle Cloud's rules.
const ORACLE: &str = "
-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-N InstanceServices
-A OUTPUT -d 169.254.0.0/16 -j InstanceServices
-A InstanceServices -d 169.254.0.2/32 -p tcp -m owner --uid-owner 0 -m tcp --dport 3260 -j ACCEPT
-A InstanceServices -d 169.254.0.0/16 -p tcp -m tcp -m comment --comment Oracle -j REJECT --reject-with tcp-reset
-A InstanceServices -d 169.254.0.0/16 -p udp -m udp -m comment --comment Oracle -j REJECT";
/// Popular rules against bogus sources.
const BOGONS: &str = "
-t mangle -A PREROUTING -s 169.254.0.0/16 -j DROP
-A INPUT -s 169.254.0.0/16 -j DROP";

/// The DNS server's sockets at the node's address.
struct Server {
    udp: UdpSocket,
    _tcp: TcpListener,
}

impl Server {
    fn start(node: &Namespace) -> Result<Self> {
        node.enter(|| {
            let udp = UdpSocket::bind((NODE_ADDRESS, SERVER_PORT))?;
            udp.set_read_timeout(Some(TIMEOUT))?;
            Ok(Self { udp, _tcp: TcpListener::bind((NODE_ADDRESS, SERVER_PORT))? })
        })
    }

    fn answers(&self, client: &UdpSocket) -> Result<()> {
        client.send(b"query").context("sending the query")?;
        let (_, from) = self.udp.recv_from(&mut [0; 16]).context("receiving the query")?;
        self.udp.send_to(b"reply", from).context("sending the reply")?;
        client.recv(&mut [0; 16]).context("receiving the reply")?;
        Ok(())
    }

    fn serves(&self, from: &Namespace) -> Result<()> {
        self.answers(&client(from, Ipv4Addr::UNSPECIFIED)?)?;
        connect(from, 53)
    }
}

fn cluster() -> Result<Cluster> {
    let mut cluster = Cluster::new("ovq", 1)?;
    let node = &cluster.nodes[0];
    cluster.overlays[0] =
        OverlayThread::with_resolver_port(node, node.ipv4().into(), Some(SERVER_PORT))?;
    Ok(cluster)
}

fn client(inside: &Namespace, source: Ipv4Addr) -> Result<UdpSocket> {
    let socket = inside.enter(|| Ok(UdpSocket::bind((source, 0))?))?;
    socket.connect((NODE_ADDRESS, 53))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn connect(from: &Namespace, port: u16) -> Result<()> {
    let to = SocketAddr::from((NODE_ADDRESS, port));
    from.enter(|| Ok(TcpStream::connect_timeout(&to, TIMEOUT)?)).map(drop)
}

fn is_refused(client: &UdpSocket) -> Result<bool> {
    client.send(b"query")?;
    Ok(client.recv(&mut [0; 16]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

#[expect(unsafe_code, reason = "no crate wraps this option")]
fn omit_checksums(socket: &UdpSocket) {
    let on: libc::c_int = 1;
    // SAFETY: the kernel reads no more bytes than the given size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NO_CHECK,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    assert_eq!(result, 0);
}

#[test]
fn a_query_without_a_checksum_is_answered_or_refused() -> Result<()> {
    let cluster = cluster()?;
    cluster.reconcile()?;
    let container = cluster.container(1)?;
    let client = client(&container, Ipv4Addr::UNSPECIFIED)?;
    omit_checksums(&client);

    Server::start(&cluster.nodes[0])?.answers(&client)?;
    ensure!(is_refused(&client)?, "the client waits although no server runs");
    Ok(())
}

#[test]
fn the_nodes_own_queries_pass_rules_against_link_local_addresses() -> Result<()> {
    for program in ["iptables-nft", "iptables-legacy"] {
        for rules in [ORACLE, BOGONS] {
            let cluster = cluster()?;
            let node = &cluster.nodes[0];
            let iptables = |line: &str| node.run([program].into_iter().chain(line.split(' ')));
            let listing = || -> Result<String> {
                Ok(iptables("-S")?.stdout + &iptables("-t mangle -S")?.stdout)
            };
            for rule in rules.lines().skip(1) {
                iptables(rule)?;
            }
            let before = listing()?;

            cluster.reconcile()?;
            let server = Server::start(node)?;
            wait_until(Duration::from_secs(15), format!("{program} lets queries pass"), || {
                cluster.overlays[0].run(Overlay::node_network)?;
                Ok(server.serves(node).ok())
            })?;
            if rules == ORACLE {
                server.answers(&client(node, node.ipv4())?).context("from another address")?;
            }

            cluster.overlays[0].run(Overlay::clean).unwrap();
            assert_eq!(listing()?, before);
        }
    }
    Ok(())
}

#[test]
fn a_rule_for_port_53_gets_no_exception() -> Result<()> {
    let cluster = cluster()?;
    let node = &cluster.nodes[0];
    node.run("iptables-nft -A OUTPUT -p udp --dport 53 -j REJECT".split(' '))?;
    cluster.reconcile()?;
    cluster.overlays[0].run(Overlay::node_network)?;
    let listing = node.run(["iptables-nft", "-S"])?.stdout;
    ensure!(!listing.contains("-j ACCEPT"), "{listing}");
    Ok(())
}

#[test]
fn queries_are_answered_in_a_user_namespace() -> Result<()> {
    in_user_namespace("resolver::queries_are_answered_in_a_user_namespace", || {
        let cluster = cluster()?;
        let node = &cluster.nodes[0];
        let container = cluster.container(1)?;
        // Docker has such rules for a container that publishes port 53.
        node.run([
            "nft",
            "table ip docker {
               chain ports { fib daddr type local meta l4proto { tcp, udp } th dport 53 dnat to 172.17.0.99; }
               chain prerouting { type nat hook prerouting priority -100; ip daddr != 169.254.0.0/16 jump ports; }
               chain output { type nat hook output priority -100; jump ports; }
             }",
        ])?;

        // This client's flow is tracked before the overlay's table exists.
        node.run(["ip", "address", "add", &format!("{NODE_ADDRESS}/32"), "dev", "lo"])?;
        let early = client(&container, Ipv4Addr::UNSPECIFIED)?;
        ensure!(is_refused(&early)?);

        cluster.reconcile()?;
        let server = Server::start(node)?;
        server.answers(&early).context("the early client")?;
        server.serves(node).context("the node")?;
        server.serves(&container).context("a container")?;
        ensure!(connect(&container, SERVER_PORT).is_err(), "the server's own port is open");

        omit_checksums(&early);
        server.answers(&early).context("without a checksum")?;
        drop(server);
        ensure!(is_refused(&early)?, "the client waits although no server runs");
        Ok(())
    })
}
