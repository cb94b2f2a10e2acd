//! Tests of clients that reach one task from the same address and port in several ways, and of connections that belong
//! to the relay or to another node.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::layout::CLOSED;

/// Publishes one task on three ports.
fn at_three_ports(rig: &mut Rig, task: End) -> [End; 3] {
    [8080, 8081, 8082].map(|port| {
        let mut served = spec(Protocol::Tcp, &[task]);
        served.frontend.port = port;
        rig.upsert(&served);
        (FRONTEND.0, port)
    })
}

fn syn(to: End) -> Vec<u8> {
    tcp(CLIENT, to, SYN, &[], b"")
}

/// To the task, all three connections would have the same ends if the client's port did not change.
#[test]
fn a_task_sees_another_port_if_it_has_a_connection_from_the_clients_own() {
    for task in [LOCAL, REMOTE] {
        on_rig(|rig| {
            let frontends = at_three_ports(rig, task);
            let seen = frontends.map(|frontend| {
                let (client, to) = ends(&rig.redirected(FROM_OUTSIDE, &syn(frontend)));
                assert_eq!((client.0, to), (CLIENT.0, task));
                client
            });
            assert_eq!(seen[0], CLIENT);
            assert_eq!(BTreeSet::from(seen).len(), 3, "{seen:?}");
            assert_eq!(rig.count("port_changed"), 2);
            let answer = if task == LOCAL { FROM_TASK } else { FROM_MESH };
            for (frontend, client) in frontends.iter().zip(seen) {
                // Later packets of a connection, and errors about it, get the same port.
                let data = tcp(CLIENT, *frontend, ACK, &[], b"x");
                assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &data)).0, client);
                let reply = tcp(task, client, ACK, &[], b"y");
                let reply = rig.redirected(answer, &reply);
                assert_eq!(ends(&reply), (*frontend, CLIENT));
                let error = too_big(ROUTER, &reply);
                let error = rig.redirected(FROM_OUTSIDE, &error);
                assert_eq!(inner_ends(&error), (task, client));
            }
            assert_eq!(rig.count("port_changed"), 2);
        });
    }
}

#[test]
fn a_client_with_connections_from_all_its_ports_gets_no_more() {
    on_rig_with(&[("flows", 70_000)], |rig| {
        let [first, second, _] = at_three_ports(rig, LOCAL);
        rig.redirected(FROM_OUTSIDE, &syn(first));
        // A connection that the task has answered keeps its port, however long the test takes.
        let open = Flow { packets_out: 1, ..rig.flow(LOCAL, CLIENT, 6).unwrap() };
        for port in 1..=u16::MAX {
            let from = (CLIENT.0, port);
            let client_port = port.to_be_bytes();
            rig.put(LOCAL, from, 6, Flow { client_port, ..open });
        }
        rig.judged(FROM_OUTSIDE, &syn(second), DROP, "drop_collision");
    });
}

/// For a minute, a task refuses a new connection from the ends of a closed one (`TIME_WAIT`).
#[test]
fn a_client_that_comes_by_another_port_meets_no_closed_connection() {
    on_rig(|rig| {
        let [first, second, third] = at_three_ports(rig, REMOTE);
        rig.redirected(FROM_OUTSIDE, &syn(first));
        // The task closes first. Every packet of the tests has sequence number 1.
        rig.reply(REMOTE, CLIENT, FIN | ACK, b"");
        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, first, FIN | ACK, &[], b""));
        rig.reply(REMOTE, CLIENT, ACK, b"");
        let closed = rig.flow(REMOTE, CLIENT, 6).unwrap();
        assert_eq!(closed.state & CLOSED, CLOSED);
        assert_ne!(ends(&rig.redirected(FROM_OUTSIDE, &syn(second))).0, CLIENT);
        let seen = closed.seen - 61_000_000_000;
        rig.put(REMOTE, CLIENT, 6, Flow { seen, ..closed });
        assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &syn(third))).0, CLIENT);
    });
}

#[test]
fn a_connection_that_a_socket_of_the_node_has_is_the_relays() {
    on_rig(|rig| {
        ip(&format!("address add {} dev lo{}", ip_of(FRONTEND.0), by_family("", " nodad")));
        let frontend = FRONTEND.at();
        let listener = TcpListener::bind(frontend).unwrap();
        let mut client = TcpStream::connect(frontend).unwrap();
        let (mut relayed, from) = listener.accept().unwrap();
        client.write_all(b"x").unwrap();
        relayed.read_exact(&mut [0]).unwrap();
        // The relay had the connection before the fast path served the port.
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let data = |from: End| tcp(from, FRONTEND, ACK, &[], b"y");
        let its_own = (FRONTEND.0, from.port());
        rig.judged(FROM_OUTSIDE, &data(its_own), NEXT, "to_relay_flow");
        assert!(rig.flow(its_own, FRONTEND, 6).is_none());
        // The relay has no connection with this client. The connection may be another node's, so its packets are
        // forwarded.
        rig.redirected(FROM_OUTSIDE, &data(CLIENT));
        assert_eq!(rig.count("to_relay_flow"), 1);
    });
}

#[test]
fn a_packet_for_which_there_is_no_network_any_more_is_dropped() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &syn(FRONTEND));
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        let network = u32::MAX;
        rig.put(CLIENT, FRONTEND, 6, Flow { network, ..flow });
        let data = tcp(CLIENT, FRONTEND, ACK, &[], b"x");
        rig.judged(FROM_OUTSIDE, &data, DROP, "drop_failed");
    });
}
