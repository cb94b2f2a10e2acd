//! Large UDP answers of a server that is bound to no address, over a path that is narrower than the task's link.
//!
//! The node routes the packets in place of the fast path, and reports those that are too big for the client's link.

use std::{
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::{
    ipv6::{attach, node, own},
    outside::like_docker,
};

const PORT: u16 = 5300;

fn large_answers_arrive(task_ip: IpAddr, has_other_link: bool) -> Result<()> {
    let (cluster, task) = node()?;
    let host = has_other_link.then(|| like_docker(&cluster, &task)).transpose()?;
    if host.is_some() {
        task.run("sysctl -qw net.ipv6.conf.dock0.disable_ipv6=0".split(' '))?;
        task.run("ip address add fd00:17::2/64 dev dock0 nodad".split(' '))?;
        task.run("ip route add default via fd00:17::1".split(' '))?;
    }
    attach(&cluster, &task, true)?;
    let (router, client) = (&*cluster.nodes[0], cluster.lab.task("far")?);
    let pair =
        format!("ip link add wan mtu 1300 up type veth peer name wan netns {}", client.name());
    for (at, command) in [
        (router, "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1"),
        (router, "sysctl -qw net.ipv6.conf.default.accept_dad=0"),
        (router, &pair),
        (router, "ip address add 198.51.100.1/24 dev wan"),
        (router, "ip address add fd99::1/64 dev wan nodad"),
        (&client, "ip link set wan up"),
        (&client, "ip address add 198.51.100.7/24 dev wan"),
        (&client, "ip address add fd99::7/64 dev wan nodad"),
        (&client, "ip route add default via 198.51.100.1"),
        (&client, "ip route add default via fd99::1"),
    ] {
        at.run(command.split(' '))?;
    }
    let any = if task_ip.is_ipv4() { "0.0.0.0" } else { "::" };
    let server = task.enter(|| Ok(UdpSocket::bind((any, PORT))?))?;
    let client = client.enter(|| Ok(UdpSocket::bind((any, 0))?))?;
    server.set_read_timeout(Some(Duration::from_secs(5)))?;
    client.set_read_timeout(Some(Duration::from_millis(200)))?;
    client.connect((task_ip, PORT))?;
    client.send(b"ask")?;
    let (_, peer) = server.recv_from(&mut [0; 16])?;
    // The first answer is lost, and teaches the task the path's MTU.
    for length in [1350, 4000] {
        let mut answer = vec![0; length];
        let arrives = (0..5).any(|_| {
            server.send_to(&answer, peer).is_ok()
                && client.recv(&mut answer).is_ok_and(|n| n == length)
        });
        ensure!(arrives, "{length} bytes do not arrive");
    }
    Ok(())
}

#[test]
fn a_task_learns_the_mtu_of_an_ipv4_path() -> Result<()> {
    large_answers_arrive([10, 208, 1, 2].into(), false)
}

#[test]
fn a_task_with_another_link_learns_the_mtu_of_an_ipv4_path() -> Result<()> {
    large_answers_arrive([10, 208, 1, 2].into(), true)
}

#[test]
fn a_task_learns_the_mtu_of_an_ipv6_path() -> Result<()> {
    large_answers_arrive(own().into(), false)
}

#[test]
fn a_task_with_another_link_learns_the_mtu_of_an_ipv6_path() -> Result<()> {
    large_answers_arrive(own().into(), true)
}
