//! Tests of the choice of a backend for a flow.

use std::collections::BTreeSet;

use portolan_model::Balancing;

use super::*;

const FAR: [End; 3] = [REMOTE, OTHER, THIRD];

fn serve(rig: &mut Rig, spec: &FrontendSpec) {
    rig.plane.upsert(&Arc::new(spec.clone())).unwrap();
}

/// Sends a client's packet, and returns the task that gets it.
fn sent(rig: &mut Rig, client: End, flags: u8) -> End {
    ends(&rig.redirected(FROM_OUTSIDE, &tcp(client, FRONTEND, flags, &[], b""))).1
}

fn begun(rig: &mut Rig, port: u16) -> End {
    sent(rig, (CLIENT.0, port), SYN)
}

/// The node has several links, and does not know the client's Ethernet address yet.
#[test]
fn answers_leave_by_the_nodes_own_route() {
    on_rig(|rig| {
        cable("outside", "far");
        ip("route add 10.77.0.99/32 dev outside");
        // The overlay sets this too.
        fs::write("/proc/sys/net/ipv4/conf/lo/forwarding", "1").unwrap();
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, SYN, &[], b""));
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        assert_eq!(flow.ifindex, links::index("outside").unwrap());
    });
}

/// A network card or a route may have been replaced.
#[test]
fn answers_follow_the_nodes_links_after_a_silence() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        sent(rig, CLIENT, SYN);
        let known = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        let elsewhere = Flow { ifindex: known.ifindex + 7, ..known };
        rig.put(CLIENT, FRONTEND, 6, elsewhere);
        let link = |rig: &mut Rig| {
            rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"ask"));
            rig.flow(CLIENT, FRONTEND, 6).unwrap().ifindex
        };
        assert_eq!(link(rig), elsewhere.ifindex, "no silence");
        let there = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        let seen = there.seen - 2_000_000_000;
        rig.put(CLIENT, FRONTEND, 6, Flow { seen, ..there });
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
            rig.plane.node_config.peers.insert(third, underlay);
            rig.plane.write_node_config().unwrap();
            let mut served = spec(protocol, &FAR);
            served.backends[0].node = third;
            serve(rig, &served);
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
            let there = rig.flow(client, FRONTEND, number).unwrap();
            let created = there.created - 1_000_000_000;
            rig.put(client, FRONTEND, number, Flow { created, ..there });
            assert_eq!(ask(rig, 2), FAR[0], "{protocol}: not the next of the same node");
            assert_eq!(rig.count("retried"), 1);
        });
    }
}

/// The node may have lost the flow's entry, or another node may have it.
#[test]
fn a_connection_of_which_nothing_is_known_goes_where_every_node_sends_it() {
    let decide = |first: &[End]| {
        on_rig(|rig| {
            // Serve another frontend first, so that the backends get other indexes.
            let mut other = spec(Protocol::Tcp, first);
            other.frontend.port = 9;
            serve(rig, &other);
            rig.serve(Protocol::Tcp, &FAR);
            let to: Vec<End> = (0..60).map(|port| sent(rig, (CLIENT.0, port), ACK)).collect();
            assert_eq!(rig.count("maglev"), 60);
            assert_eq!(sent(rig, (CLIENT.0, 0), ACK), to[0], "again");
            to
        })
    };
    let here = decide(&[]);
    assert_eq!(here, decide(&[FAR[1], LOCAL]));
    assert_eq!(BTreeSet::from_iter(here).len(), 3);
}

#[test]
fn the_clients_address_decides_where_the_service_wants_it() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        served.policy.balancing = Balancing::SourceHash;
        serve(rig, &served);
        let mut seen = BTreeSet::new();
        for last in 0..40 {
            let client = [10, 77, 1, last];
            let to = sent(rig, (client, 1), SYN);
            assert_eq!(sent(rig, (client, 2), SYN), to);
            seen.insert(to);
        }
        assert_eq!(seen.len(), 3);
        assert_eq!(
            rig.plane.dump().unwrap()[&served.frontend].policy.balancing,
            Balancing::SourceHash
        );
    });
}

#[test]
fn the_one_with_the_fewest_flows_is_next_where_the_service_wants_it() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &FAR);
        served.policy.balancing = Balancing::LeastConnections;
        served.backends[2].weight = 2;
        serve(rig, &served);
        let to: Vec<End> = (0..8).map(|port| begun(rig, port)).collect();
        let share = |task: &End| to.iter().filter(|end| *end == task).count();
        assert_eq!(FAR.map(|task| share(&task)), [2, 2, 4]);
        // End all flows of one backend. The sweep notices that.
        for (port, task) in (0..).zip(&to).filter(|(_, task)| **task == FAR[0]) {
            sent(rig, (CLIENT.0, port), FIN | ACK);
            rig.redirected(FROM_MESH, &tcp(*task, (CLIENT.0, port), FIN | ACK, &[], b""));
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
        serve(rig, &served);
        assert!((0..4).all(|port| begun(rig, port) == LOCAL));
        let known = rig.plane.dump().unwrap();
        rig.plane.served.clear();
        rig.plane.adopt().unwrap();
        assert_eq!(rig.plane.dump().unwrap(), known);
        served.backends.retain(|backend| !backend.local);
        serve(rig, &served);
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
        serve(rig, &served);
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
            serve(rig, &served);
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
            rig.plane.served.clear();
            rig.plane.adopt().unwrap();
            assert_eq!(rig.plane.dump().unwrap(), before, "{small}: in the kernel");
            assert_eq!(sent(rig, (CLIENT.0, 1), ACK), to, "{small}: the flow goes on");
            assert_eq!(begun(rig, 2), FAR[0]);
        });
    }
}
