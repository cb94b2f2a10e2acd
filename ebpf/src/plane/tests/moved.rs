//! Tests of connections whose packets came through another node before, because an address has moved.

use std::time::Instant;

use portolan_plane::BackendState;

use super::*;
use crate::layout::Pace;

/// The connections of a failed node continue at another one if its address moves there. The first packet that arrives
/// may be the client's or the task's.
#[test]
fn a_connection_that_only_its_task_knows_goes_on() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let begun: Vec<(End, End)> =
            (1..=30).map(|port| ((CLIENT.0, port), rig.open(port))).collect();
        for (client, task) in begun {
            let replies = |rig: &mut Rig| {
                let reply = rig.redirected(FROM_MESH, &tcp(task, client, ACK, &[], b"reply"));
                assert_eq!(ends(&reply), (FRONTEND, client));
                assert!(rig.flow(client, FRONTEND, 6).is_some(), "the node does not learn it");
            };
            rig.forget(client, FRONTEND, 6);
            assert_eq!(rig.send(client, ACK), task);
            replies(rig);
            rig.forget(client, FRONTEND, 6);
            replies(rig);
            assert_eq!(rig.send(client, ACK), task);
        }
        assert_eq!((rig.count("new_flow_to_task"), rig.count("found")), (30, 30));
    });
}

/// The tasks are on another node, and then all on this one.
#[test]
fn a_connection_to_a_large_service_goes_on() {
    on_rig(|rig| {
        let tasks: Vec<End> = (0..600_u16)
            .map(|n| ([10, 208, 16 + (n / 200) as u8, 2 + (n % 200) as u8], 80))
            .collect();
        let links = tasks.iter().map(|(ip, _)| ((*ip).into(), task_link(ingress(), "lo", 1)));
        rig.configure(|config| config.tasks.extend(links));
        for (first_port, is_local) in [(1, false), (1001, true)] {
            let mut served = spec(Protocol::Tcp, &tasks);
            for backend in served.backends.iter_mut().filter(|_| is_local) {
                (backend.local, backend.node) = (true, NodeId::of_name("n1"));
            }
            rig.upsert(&served);
            let begun: Vec<(u16, End)> =
                (first_port..first_port + 600).map(|port| (port, rig.open(port))).collect();
            for (port, task) in begun.into_iter().step_by(41) {
                let client = (CLIENT.0, port);
                rig.plane.maps.pace.set(0, Pace { calm: u32::MAX, ..Pace::default() }, 0).unwrap();
                rig.forget(client, FRONTEND, 6);
                assert_eq!(rig.send(client, ACK), task);
                rig.reply(task, client, ACK, b"reply");
                assert!(rig.flow(client, FRONTEND, 6).is_some(), "the node does not learn it");
            }
        }
    });
}

#[test]
fn a_task_that_gets_no_new_connections_keeps_its_own() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        rig.upsert(&served);
        let begun: Vec<(u16, End)> = (1..=30).map(|port| (port, rig.open(port))).collect();
        served.backends[0].state = BackendState::Draining;
        rig.upsert(&served);
        let draining =
            begun.iter().filter(|(_, task)| served.backends[0].ip == IpAddr::from(task.0));
        let draining: Vec<_> = draining.collect();
        assert_eq!(draining.len(), 10);
        for (port, task) in draining {
            rig.forget((CLIENT.0, *port), FRONTEND, 6);
            assert_eq!(rig.send((CLIENT.0, *port), ACK), *task);
        }
    });
}

#[test]
fn an_older_connection_from_the_same_port_does_not_get_the_packets() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        for port in 1..=30 {
            let client = (CLIENT.0, port);
            let older = rig.open(port);
            rig.reply(older, client, FIN | ACK, b"");
            rig.send(client, FIN | ACK);
            rig.reply(older, client, ACK, b"");
            let task = rig.open(port);
            assert_ne!(task, older);
            rig.forget(client, FRONTEND, 6);
            assert_eq!(rig.send(client, ACK), task);
        }
    });
}

/// Anyone can send a SYN with a client's address. The client acknowledges its own connection then, not the new one.
#[test]
fn a_forged_syn_does_not_take_a_connection_over() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        for port in 1..=30 {
            let (client, task) = ((CLIENT.0, port), rig.open(port));
            rig.forget(client, FRONTEND, 6);
            let other = rig.send(client, SYN);
            assert_ne!(other, task);
            let mut answer = tcp(other, client, SYN | ACK, &[], b"");
            set_sequence(&mut answer, 1000);
            rig.redirected(FROM_MESH, &answer);
            assert_eq!(rig.send(client, ACK), task);
        }
    });
}

/// If many connections move at once, the node searches for them one after the other. No other task gets their packets,
/// because it would reset the connections.
#[test]
fn many_connections_that_move_at_once_are_delayed_and_not_reset() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let begun: Vec<(u16, End)> = (1..=30).map(|port| (port, rig.open(port))).collect();
        let mut delayed = 0;
        for (port, task) in begun {
            let client = (CLIENT.0, port);
            rig.forget(client, FRONTEND, 6);
            let busy = Pace { slice: sweep::now() >> 28, asked: 1 << 20, ..Pace::default() };
            rig.plane.maps.pace.set(0, busy, 0).unwrap();
            let data = tcp(client, FRONTEND, ACK, &[], b"data");
            let deadline = Instant::now() + Duration::from_secs(10);
            loop {
                let (verdict, out) = rig.run(FROM_OUTSIDE, &data);
                if verdict == REDIRECT {
                    assert_eq!(ends(&out).1, task);
                    break;
                }
                assert_eq!(verdict, DROP);
                assert!(Instant::now() < deadline, "the connection does not go on");
                delayed += 1;
            }
        }
        assert!(delayed > 0);
    });
}

#[test]
fn an_idle_connection_is_not_reset_if_it_may_go_on_elsewhere() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &[REMOTE]);
        served.policy.tcp_idle_ms = Some(1000);
        rig.upsert(&served);
        let later = sweep::now() + 5_000_000_000;
        for (port, own, idle) in [(1, true, 1), (2, false, 0)] {
            rig.open(port);
            rig.send((CLIENT.0, port), ACK);
            if !own {
                rig.plane.node_config.own.clear();
            }
            assert_eq!(rig.sweep_at(later), idle);
        }
        assert!(rig.flow((CLIENT.0, 2), FRONTEND, 6).is_none());
    });
}

/// A client that only receives data has nothing to repeat. So it would never send a packet to the address's new node.
#[test]
fn a_task_answers_directly_if_the_clients_node_is_gone() {
    on_rig(|rig| {
        route_to_client();
        rig.configure(|config| config.main_link = Some("lo".into()));
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.connect(CLIENT.1);
        let repeat = |rig: &mut Rig| {
            let flow = rig.flow(REMOTE, CLIENT, 6).unwrap();
            let waits_ms = (sweep::now() / 1_000_000 - 2000) as u32;
            rig.put(REMOTE, CLIENT, 6, Flow { waits_ms, ..flow });
            let data = tcp(REMOTE, CLIENT, ACK, &[], b"data");
            let (verdict, out) = rig.run_alone("lo", FROM_TASK, &data, 0);
            assert_eq!((verdict, ends(&out)), (REDIRECT, (FRONTEND, CLIENT)));
            label(&out).is_none()
        };
        assert_eq!([repeat(rig), repeat(rig)], [false, false]);
        rig.configure(|config| config.away = [FRONTEND.0.into()].into());
        let direct = [repeat(rig), repeat(rig), repeat(rig), repeat(rig)];
        assert_eq!(direct.iter().filter(|direct| **direct).count(), 2, "{direct:?}");
    });
}

#[test]
fn the_flows_of_a_floating_address_are_forgotten_once_they_pass_another_node() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.connect(CLIENT.1);
        let later = sweep::now() + 60_000_000_000;
        rig.configure(|config| {
            config.floating.insert(ip_of(FRONTEND.0), crate::FloatingAddress::default())
        });
        rig.sweep_at(later);
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_some());
        rig.configure(|config| config.own.clear());
        rig.sweep_at(later);
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_none());
    });
}

/// A node that is back from a drain has old entries, and may not know their tasks yet.
#[test]
fn a_connection_whose_address_has_left_is_not_reset_for_a_task_that_this_node_misses() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.connect(CLIENT.1);
        rig.configure(|config| config.own.clear());
        rig.serve(Protocol::Tcp, &[]);
        rig.sweep_at(sweep::now());
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_none());
    });
}

#[test]
fn a_containers_packets_follow_an_address_that_has_left_the_node() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        let datagram = udp(CLIENT, FRONTEND, b"x");
        rig.redirected(FROM_OUTSIDE, &datagram);
        rig.configure(|config| config.own.clear());
        assert_eq!(rig.run(FROM_OUTSIDE, &datagram).0, NEXT);
        // Other machines may still send here.
        rig.configure(|config| config.uplinks.insert("lo".into()));
        rig.redirected(FROM_OUTSIDE, &datagram);
    });
}
