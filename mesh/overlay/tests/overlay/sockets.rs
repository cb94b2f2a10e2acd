//! Sockets are listed and aborted on kernels that lack parts of `sock_diag`.

use std::{
    collections::BTreeSet,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_model::Protocol;
use portolan_overlay::{ContainerNetns, NetnsRef, abort_connections};
use portolan_testbed::Lab;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

/// A firewall that would drop a stray SYN even on the loopback link.
const STRICT_FIREWALL: &str = "table inet strict {
  chain input { type filter hook input priority 0; ct state invalid drop; }
}";

/// Makes the kernel refuse `SOCK_DESTROY` to this thread and its future ones. Programs regain the capability.
fn forbid_destroy() -> Result<()> {
    let mut sets = capabilities(None)?;
    sets.effective.remove(CapabilitySet::NET_ADMIN);
    Ok(set_capabilities(None, sets)?)
}

/// Makes `sendto` fail with `ENOENT` in this thread and its future ones, as `sock_diag` does without its module.
#[expect(unsafe_code, reason = "no crate wraps seccomp")]
fn forbid_netlink_requests() {
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, libc::SYS_sendto as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOENT.cast_unsigned()),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel copies the program, whose length is right.
    let result =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

fn is_reset(stream: &mut TcpStream) -> Result<bool> {
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    Ok(stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionReset))
}

#[test]
fn listeners_are_found_without_the_diag_modules() -> Result<()> {
    let lab = Lab::unique("ovs")?;
    let (node, task) = (lab.node("n1")?, lab.node("n2")?);
    let addresses = [task.at(53), "[::]:54".parse()?, task.at_v6(55), "0.0.0.0:56".parse()?];
    let _sockets = task.enter(|| {
        let mut servers = Vec::new();
        for address in addresses {
            servers.push((UdpSocket::bind(address)?, TcpListener::bind(address)?));
        }
        let udp_client = UdpSocket::bind("0.0.0.0:0")?;
        udp_client.connect(addresses[0])?;
        Ok((servers, udp_client, TcpStream::connect(addresses[0])?))
    })?;

    node.enter(|| {
        let inside = ContainerNetns::open(&NetnsRef::Path(task.path()))?.unwrap();
        forbid_netlink_requests();
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let mut found = inside.listeners(protocol)?;
            found.sort_by_key(SocketAddr::port);
            assert_eq!(found, addresses, "{protocol}");
        }
        Ok(())
    })
}

#[test]
fn idle_connections_to_a_dead_node_end_without_sock_destroy() -> Result<()> {
    let lab = Lab::unique("ovs")?;
    let (node, dead, alive) = (lab.node("n1")?, lab.node("n2")?, lab.node("n3")?);
    node.run(["nft", STRICT_FIREWALL])?;
    let _listener = dead.enter(|| Ok(TcpListener::bind("[::]:80")?))?;
    let listener = alive.enter(|| Ok(TcpListener::bind("[::]:80")?))?;

    let connect = |to: SocketAddr| node.enter(|| Ok(TcpStream::connect(to)?));
    let mut lost = [connect(dead.at(80))?, connect((dead.ipv4().to_ipv6_mapped(), 80).into())?];
    let mut kept = connect(alive.at(80))?;
    lab.cut(&dead)?;

    let aborted = node.enter(|| {
        forbid_destroy()?;
        Ok(abort_connections(None, &BTreeSet::from([dead.ipv4()]))?)
    })?;
    assert_eq!(aborted, lost.len());
    for stream in &mut lost {
        ensure!(is_reset(stream)?, "{stream:?} still waits");
    }

    listener.accept()?.0.write_all(b"x")?;
    kept.read_exact(&mut [0])?;
    assert_eq!(node.run(["nft", "list", "tables"])?.stdout.trim(), "table inet strict");
    Ok(())
}

#[test]
fn a_containers_incoming_connections_end_without_sock_destroy() -> Result<()> {
    let lab = Lab::unique("ovs")?;
    let (node, task) = (lab.node("n1")?, lab.node("n2")?);
    let listener = task.enter(|| Ok(TcpListener::bind("[::]:80")?))?;
    for to in [task.at(80), task.at_v6(80)] {
        let _client = node.enter(|| Ok(TcpStream::connect(to)?))?;
        let (mut accepted, _) = listener.accept()?;

        node.enter(|| {
            let inside = ContainerNetns::open(&NetnsRef::Path(task.path()))?.unwrap();
            let cookies: Vec<u64> = inside.connections()?.iter().map(|it| it.cookie).collect();
            forbid_destroy()?;
            assert_eq!(inside.abort(&cookies)?, 1);
            Ok(())
        })?;
        ensure!(is_reset(&mut accepted)?, "the connection to {to} is still open");
    }
    Ok(())
}
