//! DNS queries to port 53 reach the server's own port, on the hosts that people have.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_overlay::Overlay;
use portolan_testbed::{Namespace, wait_until};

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
