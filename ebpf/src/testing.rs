//! Namespaces, sockets and settings for the tests of this crate, which need root.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use ipnetwork::Ipv4Network;
use portolan_model::{MacAddress, NetworkLink, NetworkName, TaskLink};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount},
    thread::{UnshareFlags, unshare_unsafe},
};

/// Runs a test on a thread with a network and mounts of its own. The test gets the paths of a BPF file system and of
/// the root cgroup.
pub(crate) fn in_namespaces(test: impl FnOnce(&Path, &Path) + Send) {
    let inside = || {
        let dir = tempfile::tempdir().unwrap();
        isolate(UnshareFlags::NEWNS | UnshareFlags::NEWNET);
        mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).unwrap();
        let (bpf, cgroup) = (dir.path().join("bpf"), dir.path().join("cgroup"));
        for (kind, at) in [("bpf", &bpf), ("cgroup2", &cgroup)] {
            fs::create_dir(at).unwrap();
            mount(kind, at, kind, MountFlags::empty(), None).unwrap();
        }
        ip("link set lo up");
        test(&bpf, &cgroup);
        for at in [&bpf, &cgroup] {
            unmount(at, UnmountFlags::DETACH).unwrap();
        }
    };
    thread::scope(|scope| scope.spawn(inside).join().unwrap());
}

pub(crate) fn isolate(from: UnshareFlags) {
    // SAFETY: the callers do not unshare the file descriptor table, which is what makes this call unsafe.
    #[expect(unsafe_code, reason = "the change is for this thread alone")]
    unsafe { unshare_unsafe(from) }.expect("root is needed");
}

/// Runs `ip` in the namespace of the calling thread.
pub(crate) fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).status();
    assert!(done.unwrap().success(), "ip {arguments}");
}

/// Returns a task's TCP server.
pub(crate) fn listen(address: Ipv4Addr, port: u16) -> TcpListener {
    let listener = TcpListener::bind((address, port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Returns a datagram socket that waits for no more than 5 seconds.
pub(crate) fn udp(address: &str, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((address, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    socket
}

/// Returns the number of connections that wait to be accepted, and closes them.
pub(crate) fn accepted(listener: &TcpListener) -> usize {
    listener.incoming().map_while(Result::ok).count()
}

/// Sends a datagram, and makes the server that gets it reply. Checks that the reply comes from the address that the client
/// asked. Returns the index of the server.
pub(crate) fn ask(client: &UdpSocket, to: &str, servers: &[UdpSocket]) -> usize {
    let is_connected = client.peer_addr().is_ok();
    if is_connected { client.send(b"?") } else { client.send_to(b"?", to) }.unwrap();
    let who = servers.iter().position(|server| {
        server.set_nonblocking(true).unwrap();
        server.recv_from(&mut [0]).and_then(|(_, from)| server.send_to(b"!", from)).is_ok()
    });
    assert_eq!(client.recv_from(&mut [0]).unwrap().1, to.parse::<SocketAddr>().unwrap());
    who.unwrap()
}

pub(crate) fn ingress() -> NetworkName {
    portolan_model::INGRESS_NETWORK.parse().unwrap()
}

pub(crate) fn network(link: &str, vni: u32, subnet: [u8; 4], prefix: u8) -> NetworkLink {
    let [a, b, c, _] = subnet;
    let subnet = Ipv4Network::new(subnet.into(), prefix).unwrap();
    NetworkLink {
        link: link.into(),
        vni,
        subnet,
        ranges: [subnet].into(),
        gateway: Ipv4Addr::new(a, b, c, 1),
        mtu: 1450,
    }
}

/// Returns a task whose Ethernet address ends in `last`. That of its gateway ends in 2.
pub(crate) fn task_link(network: NetworkName, link: &str, last: u8) -> TaskLink {
    let [mac, gateway_mac] = [last, 2].map(|last| MacAddress([2, 0, 0, 0, 0, last]));
    TaskLink {
        task: "t1".parse().unwrap(),
        network,
        link: link.into(),
        mac,
        gateway_mac,
        bridge: 0,
    }
}
