//! Tests of datagrams.

use std::{io::IoSlice, os::fd::AsRawFd};

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg};

use super::*;

const FRONTEND: &str = "127.0.0.1:8080";

/// Returns the servers of both tasks.
fn tasks() -> [UdpSocket; 2] {
    TASKS.map(|task| udp(&task.to_string(), 80))
}

/// The programs on datagrams slow down all UDP traffic of the node's processes.
#[test]
fn only_a_published_udp_port_brings_programs_on_datagrams() {
    on_host(|host| {
        host.serve(Protocol::Tcp, &TASKS);
        host.upsert(tcp::virtual_address(Protocol::Udp));
        host.configure();
        assert_eq!(host.hooks(), ["connect6", "connect4", "getpeername6", "getpeername4"]);
        host.serve(Protocol::Udp, &TASKS);
        assert_eq!(host.hooks().len(), 7);
        host.remove(Protocol::Udp);
        host.configure();
        assert_eq!(host.hooks().len(), 4);
    });
}

#[test]
fn replies_come_from_the_address_that_was_asked() {
    on_host(|host| {
        let servers = tasks();
        host.serve(Protocol::Udp, &TASKS[..1]);
        let own = format!("{OWN}:8080");
        for to in [FRONTEND, &own] {
            assert_eq!(ask(&udp("0.0.0.0", 0), to, &servers), 0);
        }
        // Test an IPv6 socket that sends to IPv4, and a datagram from elsewhere.
        let client = udp("::", 0);
        let mapped = "[::ffff:127.0.0.1]:8080";
        assert_eq!(ask(&client, mapped, &servers), 0);
        let stranger = udp("127.0.0.1", 0);
        let port = client.local_addr().unwrap().port();
        stranger.send_to(b"hello", ("127.0.0.1", port)).unwrap();
        let (_, from) = client.recv_from(&mut [0; 100]).unwrap();
        assert_eq!(from.port(), stranger.local_addr().unwrap().port());
    });
}

#[test]
fn sockets_stay_with_their_tasks_in_a_build_with_other_layouts() {
    on_host(|host| {
        let servers = tasks();
        host.serve(Protocol::Udp, &TASKS);
        let clients: Vec<_> = (0..4).map(|_| udp("0.0.0.0", 0)).collect();
        let ask = |client| ask(client, FRONTEND, &servers);
        let before: Vec<_> = clients.iter().map(ask).collect();
        host.follow();
        // Ask in reverse order, in which round robin would give the clients other tasks.
        let after: Vec<_> = clients.iter().rev().map(ask).collect();
        assert!(after.iter().rev().eq(&before), "{before:?}, {after:?}");
    });
}

#[test]
fn a_socket_stays_with_its_task_and_others_take_turns() {
    on_host(|host| {
        let servers = tasks();
        host.serve(Protocol::Udp, &TASKS);
        let clients: Vec<_> = (0..4).map(|_| udp("0.0.0.0", 0)).collect();
        let first: Vec<_> = clients.iter().map(|client| ask(client, FRONTEND, &servers)).collect();
        assert_eq!(first.iter().sum::<usize>(), 2, "in turns: {first:?}");
        for _ in 0..3 {
            for (client, first) in clients.iter().zip(&first) {
                assert_eq!(ask(client, FRONTEND, &servers), *first);
            }
        }
        assert_eq!(host.count("socket_flow"), 4);
    });
}

#[test]
fn after_the_idle_timeout_it_is_a_new_flow() {
    on_host(|host| {
        let servers = tasks();
        let mut spec = contract::spec(PORT, Protocol::Udp, &TASKS);
        spec.policy.udp_idle_ms = 1;
        host.upsert(spec);
        let client = udp("0.0.0.0", 0);
        let first = ask(&client, FRONTEND, &servers);
        // Wait longer than the timeout, and than the steps of the coarse clock.
        client.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        client.recv(&mut [0]).unwrap_err();
        assert_ne!(ask(&client, FRONTEND, &servers), first);
        assert_eq!(host.count("socket_flow"), 2);
    });
}

#[test]
fn datagrams_follow_at_once_when_their_task_goes_or_drains() {
    on_host(|host| {
        let servers = tasks();
        host.serve(Protocol::Udp, &TASKS[..1]);
        let client = udp("0.0.0.0", 0);
        assert_eq!(ask(&client, FRONTEND, &servers), 0);
        host.serve(Protocol::Udp, &TASKS[1..]);
        assert_eq!(ask(&client, FRONTEND, &servers), 1);
        host.drain(Protocol::Udp, TASKS[1]);
        assert_eq!(ask(&client, FRONTEND, &servers), 0);
        // A late datagram of the old task still counts as a reply.
        servers[1]
            .send_to(b"late", client.local_addr().map(|at| (TASKS[0], at.port())).unwrap())
            .unwrap();
        let (_, from) = client.recv_from(&mut [0; 100]).unwrap();
        assert_eq!(from, FRONTEND.parse().unwrap());
    });
}

#[test]
fn a_task_is_not_reached_by_two_addresses_at_once() {
    on_host(|host| {
        let servers: Vec<_> = tasks()
            .into_iter()
            .chain(["127.0.0.1", "10.77.0.11"].map(|relay| udp(relay, 8080)))
            .collect();
        host.serve(Protocol::Udp, &TASKS[..1]);
        let client = udp("0.0.0.0", 0);
        let own = format!("{OWN}:8080");
        assert_eq!(ask(&client, FRONTEND, &servers), 0);
        // The task's replies could not be told apart, so the relay serves the second address.
        assert_eq!(ask(&client, &own, &servers), 3);
        assert_eq!(ask(&client, FRONTEND, &servers), 0);
        // With one more task, the second address gets a task too.
        host.serve(Protocol::Udp, &TASKS);
        assert_eq!(ask(&client, &own, &servers), 1);
        // The first flow is over, so the second address can lead to its task.
        host.serve(Protocol::Udp, &[]);
        host.serve(Protocol::Udp, &TASKS[..1]);
        assert_eq!(ask(&client, &own, &servers), 0);
    });
}

#[test]
fn a_socket_that_is_connected_or_bound_is_the_relays() {
    on_host(|host| {
        let relay = udp("127.0.0.1", 8080);
        host.serve(Protocol::Udp, &TASKS);
        let connected = udp("0.0.0.0", 0);
        connected.connect(FRONTEND).unwrap();
        connected.send(b"question").unwrap();
        relay.recv_from(&mut [0; 100]).unwrap();
        assert_eq!(connected.peer_addr().unwrap(), FRONTEND.parse().unwrap());
        let bound = udp("127.0.0.1", 0);
        bound.send_to(b"question", FRONTEND).unwrap();
        relay.recv_from(&mut [0; 100]).unwrap();
        assert_eq!(host.count("socket_to_relay_bound"), 1);
        // A source may also be given for a single datagram.
        let source = libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes([127, 0, 0, 1]) },
            ipi_addr: libc::in_addr { s_addr: 0 },
        };
        let free = udp("0.0.0.0", 0);
        sendmsg(
            free.as_raw_fd(),
            &[IoSlice::new(b"question")],
            &[ControlMessage::Ipv4PacketInfo(&source)],
            MsgFlags::empty(),
            Some(&SockaddrIn::new(127, 0, 0, 1, PORT)),
        )
        .unwrap();
        let (_, from) = relay.recv_from(&mut [0; 100]).unwrap();
        assert_eq!(from.port(), free.local_addr().unwrap().port());
        assert_eq!(host.count("socket_to_relay_bound"), 2);
        assert_eq!(host.count("socket_flow"), 0);
    });
}
