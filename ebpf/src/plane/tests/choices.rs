//! Tests of the choice of a backend for a flow.

use portolan_model::Balancing;
use portolan_plane::balancing::{by_source, maglev};

use super::*;

fn begun(rig: &mut Rig, port: u16) -> End {
    rig.send((CLIENT.0, port), SYN)
}

/// The node has several links, and does not know the client's Ethernet address yet.
#[test]
fn answers_leave_by_the_nodes_own_route() {
    only(V4, |rig| {
        route_to_client();
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.send(CLIENT, SYN);
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        assert_eq!(flow.ifindex, netdev::index("outside").unwrap());
    });
}

/// A network card or a route may have been replaced.
#[test]
fn answers_follow_the_nodes_links_after_a_silence() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.send(CLIENT, SYN);
        let known = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        let elsewhere = Flow { ifindex: known.ifindex + 7, ..known };
        rig.put(CLIENT, FRONTEND, 6, elsewhere);
        let link = |rig: &mut Rig| {
            rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"ask"));
            rig.flow(CLIENT, FRONTEND, 6).unwrap().ifindex
        };
        assert_eq!(link(rig), elsewhere.ifindex, "no silence");
        rig.age(CLIENT, FRONTEND, 6, Duration::from_secs(2));
        assert_eq!(link(rig), known.ifindex);
    });
}

/// If a node fails, all its tasks are silent. A client should meet only one of them.
#[test]
fn unanswered_clients_go_to_another_node() {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        on_rig(|rig| {
            let underlay = Ipv4Addr::new(10, 77, 0, 13);
            let third = NodeId::of_name("n3");
            rig.configure(|config| config.peers.insert(third, underlay));
            let mut served = spec(protocol, &FAR);
            served.backends[0].node = third;
            rig.upsert(&served);
            let ask = |rig: &mut Rig, port| {
                let client = (CLIENT.0, port);
                let packet = match protocol {
                    Protocol::Tcp => tcp(client, FRONTEND, SYN, &[], b""),
                    Protocol::Udp => udp(client, FRONTEND, b"ask"),
                };
                ends(&rig.redirected(FROM_OUTSIDE, &packet)).1
            };
            // Silence means nothing if the service answers nobody, so let it answer once.
            assert_eq!(ask(rig, 1), FAR[0]);
            let answer = match protocol {
                Protocol::Tcp => tcp(FAR[0], (CLIENT.0, 1), SYN | ACK, &[], b""),
                Protocol::Udp => udp(FAR[0], (CLIENT.0, 1), b"answer"),
            };
            rig.redirected(FROM_MESH, &answer);
            assert_eq!(ask(rig, 2), FAR[1]);
            let number = if protocol == Protocol::Tcp { 6 } else { 17 };
            let client = (CLIENT.0, 2);
            rig.age(client, FRONTEND, number, Duration::from_secs(1));
            assert_eq!(ask(rig, 2), FAR[0], "{protocol}: not the next of the same node");
            assert_eq!(rig.count("retried"), 1);
        });
    }
}

#[test]
fn a_refused_client_does_not_avoid_the_node_that_was_silent_to_another() {
    on_rig(|rig| {
        let third = NodeId::of_name("n3");
        rig.configure(|config| config.peers.insert(third, Ipv4Addr::new(10, 77, 0, 13)));
        let [refusing, silent, healthy] = [FAR[0], FAR[1], FAR[2]];
        rig.serve(Protocol::Tcp, &[silent]);
        begun(rig, 1);
        rig.age((CLIENT.0, 1), FRONTEND, 6, Duration::from_secs(1));
        begun(rig, 1);
        assert_eq!(rig.count("retried"), 1);

        let mut served = spec(Protocol::Tcp, &[silent, refusing, healthy]);
        served.backends.remove(0);
        served.backends[0].node = third;
        rig.upsert(&served);
        let refused: Vec<u16> = (10..14).filter(|port| begun(rig, *port) == refusing).collect();
        assert_eq!(refused.len(), 2);
        for port in refused {
            let refusal = tcp(refusing, (CLIENT.0, port), RST | ACK, &[], b"");
            rig.judged(FROM_MESH, &refusal, DROP, "drop_refused");
            assert_eq!(begun(rig, port), healthy);
        }
    });
}

/// The node may have lost the flow's entry, or another node may have it.
#[test]
fn a_connection_of_which_nothing_is_known_goes_where_every_node_sends_it() {
    on_rig(|rig| {
        let mut decide = |first: &[End]| {
            *rig = Rig::new(&rig.plane.pins.join("next"), &[("flows", 4096)]);
            // Serve another frontend first, so that the backends get other indexes.
            let mut other = spec(Protocol::Tcp, first);
            other.frontend.port = 9;
            rig.upsert(&other);
            rig.serve(Protocol::Tcp, &FAR);
            let to: Vec<End> = (0..60).map(|port| rig.send((CLIENT.0, port), ACK)).collect();
            assert_eq!(rig.send((CLIENT.0, 0), ACK), to[0], "again");
            // A task that does not answer does not know the connection.
            assert_eq!((rig.count("maglev"), rig.count("found")), (61, 0));
            to
        };
        let here = decide(&[]);
        assert_eq!(here, decide(&[FAR[1], LOCAL]));
        assert_eq!(BTreeSet::from_iter(here).len(), 3);
    });
}

#[test]
fn the_clients_address_decides_where_the_service_wants_it() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        served.policy.balancing = Balancing::SourceHash;
        rig.upsert(&served);
        let mut seen = BTreeSet::new();
        for last in 0..40 {
            let client = [10, 77, 1, last];
            let to = rig.send((client, 1), SYN);
            assert_eq!(rig.send((client, 2), SYN), to);
            seen.insert(to);
        }
        assert_eq!(seen.len(), 3);
        rig.adopt();
    });
}

/// The relay chooses by [`by_source`].
#[test]
fn a_client_tries_backends_in_the_order_of_the_relay() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        served.policy.balancing = Balancing::SourceHash;
        served.backends[1].weight = 2;
        rig.upsert(&served);
        let table = maglev(&served.backends.iter().zip(FAR).collect::<Vec<_>>());
        let clients = (0..60).map(|last| [10, 77, 1, last]);
        let order = |client| by_source(&table, ip_of(client)).copied();
        for client in clients.clone() {
            assert_eq!(Some(rig.send((client, 1), SYN)), order(client).next());
        }
        let index = rig.plane.served[&served.frontend].indexes[&served.backends[0].task];
        let backends = &mut rig.plane.maps.backends;
        let ejected = BackendValue { ejected: u64::MAX, ..backends.get(&index, 0).unwrap() };
        backends.set(index, ejected, 0).unwrap();
        for client in clients {
            let next = order(client).find(|task| *task != FAR[0]);
            assert_eq!(Some(rig.send((client, 2), SYN)), next);
        }
    });
}

#[test]
fn the_one_with_the_fewest_flows_is_next_where_the_service_wants_it() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        served.policy.balancing = Balancing::LeastConnections;
        served.backends[2].weight = 2;
        rig.upsert(&served);
        let to: Vec<End> = (0..8).map(|port| begun(rig, port)).collect();
        let share = |task: &End| to.iter().filter(|end| *end == task).count();
        assert_eq!(FAR.map(|task| share(&task)), [2, 2, 4]);
        // End all flows of one backend. The sweep notices that.
        for (port, task) in (0..).zip(&to).filter(|(_, task)| **task == FAR[0]) {
            rig.send((CLIENT.0, port), FIN | ACK);
            rig.reply(*task, (CLIENT.0, port), FIN | ACK, b"");
        }
        rig.sweep();
        assert_eq!([begun(rig, 100), begun(rig, 101)], [FAR[0], FAR[0]]);
    });
}

#[test]
fn backends_of_this_node_go_first_where_the_service_wants_it() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &[LOCAL, REMOTE]);
        served.policy.local_first = true;
        rig.upsert(&served);
        assert!((0..4).all(|port| begun(rig, port) == LOCAL));
        rig.adopt();
        served.backends.retain(|backend| !backend.local);
        rig.upsert(&served);
        assert_eq!(begun(rig, 9), REMOTE);
    });
}

#[test]
fn weights_share_out_a_round() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        for (backend, weight) in served.backends.iter_mut().zip([300, 200, 100]) {
            backend.weight = weight;
        }
        rig.upsert(&served);
        let to: Vec<End> = (0..12).map(|port| begun(rig, port)).collect();
        let share = |task: &End| to.iter().filter(|end| *end == task).count();
        assert_eq!(FAR.map(|task| share(&task)), [6, 4, 2]);
    });
}

/// If a write fails, the frontend stays as it was, or does not exist at all.
#[test]
fn a_full_map_leaves_nothing_by_half() {
    for small in ["slots", "backend_labels", "chunks"] {
        // There is room for the first frontend, but not for the wider one. A frontend has four
        // chunks.
        let room = if small == "chunks" { 7 } else { 3 };
        on_rig_with(&[("flows", 4096), (small, room)], |rig| {
            let served = spec(Protocol::Tcp, &FAR[..1]);
            rig.upsert(&served);
            let to = begun(rig, 1);
            let before = rig.plane.dump().unwrap();
            let taken = rig.plane.free_backends.taken.clone();
            for _ in 0..3 {
                let mut wider = spec(Protocol::Tcp, &[FAR[0], FAR[1], FAR[2], LOCAL]);
                wider.service_name = "another".into();
                wider.policy.allow = "192.0.2.0/24".parse().unwrap();
                assert!(rig.plane.upsert(&Arc::new(wider.clone())).is_err(), "{small}");
                wider.frontend.port = 81;
                assert!(rig.plane.upsert(&Arc::new(wider)).is_err(), "{small}");
            }
            assert_eq!(rig.plane.dump().unwrap(), before);
            assert_eq!(rig.plane.free_backends.taken, taken, "{small}: a place leaked");
            assert_eq!(rig.plane.free_frontends.taken.len(), 1);
            rig.adopt();
            assert_eq!(rig.send((CLIENT.0, 1), ACK), to, "{small}: the flow goes on");
            assert_eq!(begun(rig, 2), FAR[0]);
        });
    }
}

/// Returns the tasks of six new connections; `None` is the relay.
fn six_turns(rig: &mut Rig, first_port: u16) -> Vec<Option<End>> {
    let turns = (first_port..first_port + 6).map(|port| {
        let (verdict, out) = rig.run(FROM_OUTSIDE, &tcp((CLIENT.0, port), FRONTEND, SYN, &[], b""));
        (verdict == REDIRECT).then(|| ends(&out).1)
    });
    let mut turns: Vec<_> = turns.collect();
    turns.sort_unstable();
    turns
}

#[test]
fn a_backend_out_of_reach_keeps_its_share_and_its_flows() {
    on_rig(|rig| {
        let served = spec(Protocol::Tcp, &[LOCAL, REMOTE]);
        rig.upsert(&served);
        let port = (1..3).find(|port| rig.send((CLIENT.0, *port), SYN) == REMOTE).unwrap();
        rig.reply(REMOTE, (CLIENT.0, port), SYN | ACK, b"");
        let peers = std::mem::take(&mut rig.plane.node_config.peers);
        rig.upsert(&served);
        assert_eq!(six_turns(rig, 100), [[None; 3], [Some(LOCAL); 3]].concat());
        assert_eq!(rig.plane.left_to_relay(&served.frontend), None);
        assert_eq!(rig.plane.beyond_reach(&served.frontend), [served.backends[1].task.clone()]);
        rig.adopt();
        rig.plane.node_config.peers = peers;
        rig.upsert(&served);
        assert_eq!(six_turns(rig, 200), [[Some(LOCAL); 3], [Some(REMOTE); 3]].concat());
        assert_eq!(rig.plane.beyond_reach(&served.frontend), []);
        assert_eq!((rig.send((CLIENT.0, port), ACK), rig.count("maglev")), (REMOTE, 0));
    });
}

#[test]
fn with_least_connections_a_backend_that_is_out_of_reach_takes_turns() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &[LOCAL, REMOTE]);
        served.policy.balancing = Balancing::LeastConnections;
        rig.plane.node_config.peers.clear();
        rig.upsert(&served);
        assert_eq!(six_turns(rig, 100), [[None; 3], [Some(LOCAL); 3]].concat());
    });
}

#[test]
fn a_local_task_without_its_link_gets_no_flows_but_a_process_of_the_node_does() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &[LOCAL, REMOTE]);
        let config = &mut rig.plane.node_config;
        config.tasks.remove(&Ipv4Addr::from(LOCAL.0));
        config
            .networks
            .get_mut(&ingress())
            .unwrap()
            .ranges
            .insert("10.208.1.0/24".parse().unwrap());
        for (local_first, port) in [(true, 100), (false, 200)] {
            served.policy.local_first = local_first;
            rig.upsert(&served);
            assert_eq!(six_turns(rig, port), [Some(REMOTE); 6]);
            assert_eq!(rig.plane.beyond_reach(&served.frontend), []);
        }
        rig.plane.node_config.own.insert(LOCAL.0.into());
        rig.upsert(&served);
        assert_eq!(six_turns(rig, 300), [[None; 3], [Some(REMOTE); 3]].concat());
    });
}
