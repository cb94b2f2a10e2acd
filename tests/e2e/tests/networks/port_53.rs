//! A service publishes port 53, to which clients also send their DNS queries to Portolan.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Options, Plane, answers::whoami_server, on_both_planes};
use portolan_testbed::{Namespace, Process, Protocol};

const STACK: &str = include_str!("../../../../mesh/provider/tests/stacks/port-53.yml");
const RESOLVER: &str = "169.254.77.53";

/// A DNS server that listens as systemd-resolved does: only on the loopback link, at an address that no link has.
const LOCAL_RESOLVER: &str = r"
import socket
def bound(kind):
    s = socket.socket(socket.AF_INET, kind)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b'lo')
    s.bind(('127.0.0.53', 53))
    return s
tcp, udp = bound(socket.SOCK_STREAM), bound(socket.SOCK_DGRAM)
tcp.listen()
while True:
    query, client = udp.recvfrom(4096)
    udp.sendto(query[:2] + b'\x81\x85' + query[4:], client)
";

on_both_planes!(published_on_every_node_while_names_are_found);

fn published_on_every_node_while_names_are_found(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::prepare("port53", Options::nodes(3).plane(plane))?;
    let _local = local_resolver(cluster.node(1))?;
    for node in 0..3 {
        cluster.start_agent(node)?;
    }
    cluster.wait_ready()?;
    // Hold the port on n3, as Docker does for a port in host mode.
    let holder = whoami_server(cluster.node(2), "n3", 53)?;
    cluster.apply(0, STACK)?;
    let netns = cluster.lab.task("dns1")?;
    let _program = whoami_server(&netns, "dns1", 53)?;
    let task = cluster.add_task(netns, 0, "resolver")?;
    cluster.wait_healthy_everywhere("resolver", 1)?;

    for (node, answers) in [(0, "dns1"), (1, "dns1"), (2, "n3")] {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let at = cluster.node(node).at(53);
            let answer = match node {
                2 => cluster.ask_from(cluster.node(2), "127.0.0.1:53".parse()?, protocol),
                _ => cluster.ask(at, protocol),
            };
            let answer = answer.with_context(|| format!("n{}, {protocol}", node + 1))?;
            ensure!(answer == answers, "{at}/{protocol}: {answer}");
        }
    }
    let vip = dig(cluster.node(0), RESOLVER, &["resolver"])?;
    ensure!(vip.contains("status: NOERROR"), "{vip}");
    let gateway = gateway(&task.netns)?;
    for node in 0..3 {
        for transport in ["+notcp", "+tcp"] {
            let found = dig(cluster.node(node), RESOLVER, &[transport, "no-such-name"])?;
            ensure!(found.contains("status: NXDOMAIN"), "n{}: {found}", node + 1);
        }
    }
    for transport in ["+notcp", "+tcp"] {
        let found = dig(&task.netns, &gateway, &[transport, "resolver"])?;
        ensure!(found.contains("status: NOERROR"), "{found}");
    }
    let local = dig(cluster.node(1), "127.0.0.53", &["resolver"])?;
    ensure!(local.contains("status: REFUSED"), "{local}");
    drop(holder);
    Ok(())
}

fn local_resolver(node: &Namespace) -> Result<Process> {
    let mut command = node.command("python3");
    let process = node.spawn(command.args(["-c", LOCAL_RESOLVER]))?;
    process.listening(53)?.bound(Protocol::Udp, 53)
}

fn dig(netns: &Namespace, server: &str, args: &[&str]) -> Result<String> {
    let at = format!("@{server}");
    let mut line = vec!["dig", at.as_str(), "+time=2", "+tries=1"];
    line.extend(args);
    Ok(netns.output(line)?.stdout)
}

/// Returns the gateway of a task's first network.
fn gateway(task: &Namespace) -> Result<String> {
    let routes = task.run(["ip", "-4", "route", "show", "dev", "pt0"])?.stdout;
    let mut words = routes.split_whitespace().skip_while(|word| *word != "via");
    let gateway = words.nth(1).with_context(|| routes.clone())?;
    Ok(gateway.to_owned())
}
