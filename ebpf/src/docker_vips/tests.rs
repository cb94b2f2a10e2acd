//! Tests with real sockets, in a network namespace whose loopback has the tasks' addresses. They need root.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
};

use super::*;
use crate::testing::{accepted, ask, in_namespaces, ip, isolate, listen, udp};
use rustix::thread::UnshareFlags;

const TASKS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 98, 1, 3), Ipv4Addr::new(10, 98, 1, 4)];
const VIP: Ipv4Addr = Ipv4Addr::new(10, 98, 1, 2);

fn overlay(id: &str) -> DockerOverlay {
    DockerOverlay::of_id(id).unwrap()
}

/// Runs a test in a container on the network `back0000`, where the VIP leads to these tasks. No link has the VIP
/// itself.
fn in_container(tasks: &[Ipv4Addr], test: impl FnOnce(&mut DockerVips) + Send) {
    in_namespaces(|bpf, cgroup| {
        for address in TASKS {
            ip(&format!("address add {address}/32 dev lo"));
        }
        ip("route add unreachable 10.98.1.2");
        let mut vips = DockerVips::open(bpf).unwrap();
        vips.attach(cgroup).unwrap();
        serve(&mut vips, tasks);
        join(&mut vips, &["back0000"]);
        test(&mut vips);
        DockerVips::clean(bpf).unwrap();
        assert!(dial(VIP).is_err(), "the programs are still attached");
    });
}

fn serve(vips: &mut DockerVips, tasks: &[Ipv4Addr]) {
    let tasks = tasks.iter().map(|task| (*task, 1)).collect();
    vips.serve(&[((overlay("back0000"), VIP), tasks)].into()).unwrap();
}

/// Puts the container on these networks.
fn join(vips: &mut DockerVips, networks: &[&str]) {
    let networks = networks.iter().map(|id| overlay(id)).collect();
    let netns = vips.ask_programs().unwrap();
    vips.set_containers(&[(netns, networks)].into()).unwrap();
}

fn dial(to: impl Into<IpAddr>) -> io::Result<TcpStream> {
    TcpStream::connect(SocketAddr::new(to.into(), 80))
}

#[test]
fn connections_reach_the_tasks_in_turn() {
    in_container(&TASKS, |_| {
        let tasks = TASKS.map(|task| listen(task, 80));
        let mapped = VIP.to_ipv6_mapped();
        for _ in 0..3 {
            let first = dial(VIP).unwrap();
            assert_eq!(first.peer_addr().unwrap().ip(), VIP);
            // Java dials mapped addresses.
            let second = dial(mapped).unwrap();
            assert_eq!(second.peer_addr().unwrap().ip(), mapped);
            assert_eq!([accepted(&tasks[0]), accepted(&tasks[1])], [1, 1]);
        }
    });
}

#[test]
fn weights_decide_the_shares() {
    in_container(&TASKS, |vips| {
        let tasks = TASKS.map(|task| listen(task, 80));
        let weights = [(TASKS[0], 300), (TASKS[1], 100)].into();
        vips.serve(&[((overlay("back0000"), VIP), weights)].into()).unwrap();
        let _open: Vec<_> = (0..8).map(|_| dial(VIP).unwrap()).collect();
        assert_eq!([accepted(&tasks[0]), accepted(&tasks[1])], [6, 2]);
    });
}

#[test]
fn beside_ipvs_only_connections_are_served_and_only_during_the_lease() {
    in_container(&TASKS[..1], |vips| {
        let _task = listen(TASKS[0], 80);
        vips.set_lease(Some(Duration::from_hours(1))).unwrap();
        let open = dial(VIP).unwrap();
        udp("0.0.0.0", 0).send_to(b"x", "10.98.1.2:53").unwrap_err();
        udp("0.0.0.0", 0).connect("10.98.1.2:53").unwrap_err();
        vips.set_lease(Some(Duration::ZERO)).unwrap();
        assert_eq!(dial(VIP).unwrap_err().kind(), ErrorKind::HostUnreachable);
        assert_eq!(open.peer_addr().unwrap().ip(), VIP);
        vips.set_lease(None).unwrap();
        dial(VIP).unwrap();
    });
}

#[test]
fn a_refused_connection_is_followed_by_one_to_another_task() {
    in_container(&TASKS, |_| {
        let _only = listen(TASKS[1], 80);
        for _ in 0..3 {
            assert_eq!(dial(VIP).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            dial(VIP).unwrap();
        }
    });
}

#[test]
fn a_service_without_tasks_refuses_connections_at_once() {
    in_container(&[], |vips| {
        for to in [IpAddr::from(VIP), VIP.to_ipv6_mapped().into()] {
            assert_eq!(dial(to).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{to}");
        }
        let counted = DockerVips::without_task(vips.pins.parent().unwrap()).unwrap().unwrap();
        assert!(matches!(DockerVips::without_task(&vips.pins.join("absent")), Ok(None)));
        assert!(DockerVips::without_task(&vips.pins.join("without_task")).is_err());
        let counted: Vec<_> =
            counted.iter().flatten().map(|(call, n)| (call.ip, call.port, n)).collect();
        assert_eq!(counted, [(VIP.octets(), 80, 2)]);
        let _task = listen(TASKS[0], 80);
        serve(vips, &TASKS[..1]);
        dial(VIP).unwrap();
    });
}

#[test]
fn only_the_calls_that_avoid_the_vip_count_as_such() {
    in_container(&TASKS[..1], |vips| {
        let _task = listen(TASKS[0], 80);
        let _open = [VIP, TASKS[0], VIP, VIP, TASKS[0]].map(|to| dial(to).unwrap());
        let counted = DockerVips::not_by_vip(vips.pins.parent().unwrap()).unwrap().unwrap();
        let counted: Vec<_> =
            counted.iter().flatten().map(|(call, n)| (call.ip, call.port, n)).collect();
        assert_eq!(counted, [(TASKS[0].octets(), 80, 2)]);
    });
}

#[test]
fn containers_on_other_networks_get_nothing() {
    in_container(&TASKS, |vips| {
        let _tasks = TASKS.map(|task| listen(task, 80));
        dial(VIP).unwrap();
        join(vips, &["other000"]);
        dial(VIP).unwrap_err();
        // Two networks have the same address. The container reaches the one on its own network.
        let other = (overlay("other000"), VIP);
        vips.serve(&[(other, [(TASKS[1], 1)].into())].into()).unwrap();
        dial(VIP).unwrap();
        join(vips, &["back0000"]);
        dial(VIP).unwrap_err();
        vips.set_containers(&BTreeMap::new()).unwrap();
        dial(VIP).unwrap_err();
    });
}

#[test]
fn datagrams_stay_with_a_task_until_it_ends() {
    in_container(&TASKS, |vips| {
        let tasks = TASKS.map(|task| udp(&task.to_string(), 53));
        let client = udp("0.0.0.0", 0);
        let first = ask(&client, "10.98.1.2:53", &tasks);
        assert_eq!(ask(&client, "10.98.1.2:53", &tasks), first);
        assert_eq!(ask(&udp("0.0.0.0", 0), "10.98.1.2:53", &tasks), 1 - first);
        serve(vips, &[TASKS[1 - first]]);
        assert_eq!(ask(&client, "10.98.1.2:53", &tasks), 1 - first);
        let mapped = udp("::", 0);
        ask(&mapped, "[::ffff:10.98.1.2]:53", &tasks);

        let connected = udp("0.0.0.0", 0);
        connected.connect("10.98.1.2:53").unwrap();
        assert_eq!(connected.peer_addr().unwrap().ip(), VIP);
        ask(&connected, "10.98.1.2:53", &tasks);
    });
}

#[test]
fn the_next_agent_takes_over() {
    in_namespaces(|bpf, cgroup| {
        ip("address add 10.98.1.3/32 dev lo");
        let _task = listen(TASKS[0], 80);
        let mut before = DockerVips::open(bpf).unwrap();
        before.attach(cgroup).unwrap();
        serve(&mut before, &TASKS[..1]);
        join(&mut before, &["back0000"]);
        drop(before);
        dial(VIP).expect("nobody is served without an agent");
        let mut after = DockerVips::open(bpf).unwrap();
        dial(VIP).unwrap();
        after.attach(cgroup).unwrap();
        dial(VIP).unwrap();
        drop(after);
        DockerVips::clean(bpf).unwrap();
    });
}

#[test]
fn programs_tell_a_namespace_where_sockets_cannot() {
    in_container(&TASKS, |vips| {
        let own = vips.ask_programs().unwrap();
        let path = Path::new("/proc/thread-self/ns/net");
        assert_eq!(vips.cookie(path).unwrap(), own);
        // Sockets tell it since Linux 5.14.
        if let Ok(told) = syscall::netns_cookie() {
            assert_eq!(told, own);
        }
        thread::scope(|scope| {
            scope.spawn(|| {
                isolate(UnshareFlags::NEWNET);
                ip("link set lo up");
                assert_ne!(vips.ask_programs().unwrap(), own);
            });
        });
    });
}

#[test]
fn an_answer_comes_from_the_address_that_was_dialled() {
    in_container(&TASKS[..1], |vips| {
        let (task, client) = (udp(&TASKS[0].to_string(), 53), udp("0.0.0.0", 0));
        for to in [VIP, TASKS[0], VIP] {
            client.send_to(b"?", (to, 53)).unwrap();
            task.send_to(b"!", task.recv_from(&mut [0]).unwrap().1).unwrap();
            assert_eq!(client.recv_from(&mut [0]).unwrap().1.ip(), to);
            let dialled =
                vips.dialled(socket_cookie(&client).unwrap(), SocketAddrV4::new(TASKS[0], 53));
            assert_eq!(dialled, (to == VIP).then_some(VIP));
        }
        let java = udp("::", 0);
        java.connect((VIP.to_ipv6_mapped(), 53)).unwrap();
        java.send(b"?").unwrap();
        assert_eq!(
            vips.dialled(socket_cookie(&java).unwrap(), SocketAddrV4::new(TASKS[0], 53)),
            Some(VIP)
        );
    });
}
