//! Tests of clients' packets, and of the replies to them.

use super::*;

/// Returns the segment size of the test's network.
fn mss() -> u16 {
    by_family(1410, 1390)
}

#[test]
fn a_client_is_sent_to_a_remote_task_and_the_reply_comes_from_the_frontend() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &mss_after(0), b"");
        let out = rig.redirected(FROM_OUTSIDE, &syn);
        assert_eq!(ends(&out), (CLIENT, REMOTE));
        assert_eq!(mss_in(&out, 0), mss());
        assert_eq!(rig.count("new_flow"), 1);
        assert_eq!(rig.flow(CLIENT, FRONTEND, 6).unwrap().kind, FLOW_ENTRY);

        let reply = rig.redirected(FROM_MESH, &tcp(REMOTE, CLIENT, SYN | ACK, &mss_after(0), b""));
        assert_eq!(ends(&reply), (FRONTEND, CLIENT));
        assert_eq!(mss_in(&reply, 0), mss());

        let data = rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"odd"));
        assert_eq!(ends(&data), (CLIENT, REMOTE));
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        assert_eq!((flow.packets_in, rig.count("new_flow")), (2, 1));
        assert_eq!(flow.bytes_in, 3, "of data");
        let view = &rig.plane.live_flows(9)[0];
        assert_eq!((view.client, view.backend), (CLIENT.at(), REMOTE.at()));
        assert_eq!(data[IP + by_family(8, 7)], 64, "the hop limit");
    });
}

#[test]
fn a_local_task_gets_the_frame_and_replies_by_its_own_link() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[LOCAL]);
        let out = rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, SYN, &mss_after(0), b""));
        assert_eq!(ends(&out), (CLIENT, LOCAL));
        assert_eq!(out[..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2]);
        assert_eq!(mss_in(&out, 0), 1460, "no tunnel, no clamp");
        let reply = tcp(LOCAL, CLIENT, SYN | ACK, &[], b"");
        assert_eq!(ends(&rig.redirected(FROM_TASK, &reply)), (FRONTEND, CLIENT));
    });
}

#[test]
fn the_segment_size_is_lowered_wherever_the_option_stands() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        for (port, before) in (1000..).zip([0, 1, 2, 3, 7, 36]) {
            let out = rig.redirected(
                FROM_OUTSIDE,
                &tcp((CLIENT.0, port), FRONTEND, SYN, &mss_after(before), b""),
            );
            assert_eq!(mss_in(&out, before), mss(), "behind {before} bytes");
        }
        // Without the option, with a broken one, and with one that is small enough.
        for (port, options) in
            (2000..).zip([vec![], vec![5, 0, 2, 4], vec![3, 3, 7, 0], vec![2, 4, 2, 0]])
        {
            let out =
                rig.redirected(FROM_OUTSIDE, &tcp((CLIENT.0, port), FRONTEND, SYN, &options, b""));
            assert_eq!(out[l4() + 20..], options);
        }
        assert_eq!(rig.count("mss_clamped"), 6);
    });
}

#[test]
fn round_robin_is_exact_and_goes_on_through_a_change() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[LOCAL, REMOTE]);
        let turn = |rig: &mut Rig, port| rig.send((CLIENT.0, port), SYN);
        let first: Vec<End> = (0..4).map(|n| turn(rig, 1000 + n)).collect();
        assert_eq!((first[0], first[1]), (first[2], first[3]));
        assert_ne!(first[0], first[1]);
        rig.serve(Protocol::Tcp, &[LOCAL, REMOTE, OTHER]);
        let mut then: Vec<End> = (0..6).map(|n| turn(rig, 2000 + n)).collect();
        assert_eq!(then[..3], then[3..]);
        then.sort_unstable();
        then.dedup();
        assert_eq!(then.len(), 3);
    });
}

#[test]
fn udp_has_its_checksum_renewed_and_one_without_stays_without() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        let mut sum =
            |packet: Vec<u8>| rig.redirected(FROM_OUTSIDE, &packet)[l4() + 6..][..2].to_vec();
        // One of these datagrams has a sum of 0, which has to be written as all ones.
        assert!((0..=u16::MAX).any(|n| sum(udp(CLIENT, FRONTEND, &n.to_be_bytes())) == [0xff; 2]));
        assert!(FAMILY.get() == V6 || sum(unchecked_udp(CLIENT, FRONTEND, b"?")) == [0; 2]);
        let answer = rig.redirected(FROM_MESH, &udp(REMOTE, CLIENT, b"answer"));
        assert_eq!(ends(&answer), (FRONTEND, CLIENT));
        let stats = rig.plane.backend_stats(0);
        assert!(stats.flows == 1 && stats.bytes_in > 0 && stats.bytes_out == 6, "{stats:?}");
    });
}

#[test]
fn other_traffic_is_left_alone() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let mut arp = vec![0xff; 60];
        arp[12..14].copy_from_slice(&[8, 6]);
        let elsewhere = tcp(CLIENT, (octets("10.77.0.12"), 8080), SYN, &[], b"");
        let ssh = tcp(CLIENT, (FRONTEND.0, 22), SYN, &[], b"");
        for packet in [&arp, &elsewhere, &ssh] {
            assert_eq!(rig.run(FROM_OUTSIDE, packet), (NEXT, packet.clone()));
        }
        let between_tasks = tcp(REMOTE, LOCAL, ACK, &[], b"x");
        for program in [FROM_MESH, FROM_TASK] {
            assert_eq!(
                rig.run_alone("lo", program, &between_tasks, 0),
                (NEXT, between_tasks.clone())
            );
        }
        let by_itself = tcp(LOCAL, CLIENT, SYN, &[], b"");
        assert_eq!(rig.run(FROM_TASK, &by_itself).0, NEXT);
        let to_node = udp(LOCAL, (FRONTEND.0, 53), b"name");
        assert_eq!(rig.run(FROM_TASK, &to_node).0, NEXT);
    });
}

#[test]
fn unsupported_packets_go_to_the_relay_and_count() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_no_backend");
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.judged(FROM_OUTSIDE, &as_fragment(&syn), NEXT, "to_relay_fragment");
        for options in with_options(&syn) {
            rig.judged(FROM_OUTSIDE, &options, NEXT, "to_relay_options");
        }
        // If all backends are on nodes without the fast path, the relay serves the whole frontend.
        rig.plane.node_config.peers.clear();
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_no_backend");
        let frontend = spec(Protocol::Tcp, &[]).frontend;
        assert!(rig.plane.left_to_relay(&frontend).unwrap().contains("10.208.2.2"));
    });
}

#[test]
fn a_tasks_fragments_never_show_it_to_a_client() {
    on_rig(|rig| {
        let first = |packet: Vec<u8>| {
            by_family(with_header(packet.clone(), 6, &[0x20]), extended(&packet, 44))
        };
        let reply = udp(LOCAL, CLIENT, b"long");
        rig.judged(FROM_TASK, &first(reply.clone()), DROP, "drop_no_back");
        for packet in with_options(&reply).into_iter().chain([as_fragment(&reply)]) {
            rig.judged(FROM_TASK, &packet, DROP, "drop_not_carried");
        }
        for to in [REMOTE, (FRONTEND.0, 53)] {
            let packet = first(udp(LOCAL, to, b"long"));
            assert_eq!(rig.run(FROM_TASK, &packet), (NEXT, packet.clone()));
        }
    });
}

/// Otherwise the backend's packets to the task with that address would be taken for replies.
#[test]
fn a_client_outside_with_an_address_of_the_backends_network_gets_no_flow() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let task = ([10, 208, 3, 3], 40_000);
        let forged = tcp(task, FRONTEND, SYN, &[], b"");
        rig.judged(FROM_OUTSIDE, &forged, NEXT, "to_relay_source");
        let forged = tcp((task.0, 1), FRONTEND, ACK, &[], b"");
        rig.judged(FROM_OUTSIDE, &forged, DROP, "drop_no_flow");
        assert!(rig.flow(REMOTE, task, 6).is_none());
        assert!(rig.flow(REMOTE, (task.0, 1), 6).is_none());
    });
}

#[test]
fn packets_without_a_flow_are_dropped() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let reset = tcp(CLIENT, FRONTEND, RST, &[], b"");
        rig.judged(FROM_OUTSIDE, &reset, DROP, "drop_no_flow");
        let own_reply = tcp(LOCAL, CLIENT, ACK, &[], b"x");
        rig.judged(FROM_TASK, &own_reply, DROP, "drop_no_back");
    });
}

#[test]
fn a_removed_backend_ends_its_flows() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.send(CLIENT, SYN);
        rig.serve(Protocol::Tcp, &[LOCAL]);
        rig.judged(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"x"), NEXT, "ended");
        rig.judged(FROM_MESH, &tcp(REMOTE, CLIENT, ACK, &[], b"x"), DROP, "drop_gone");
        // The next connection from the port, and any datagram, goes to a backend that exists.
        assert_eq!(rig.send(CLIENT, SYN), LOCAL);
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"x"));
        rig.serve(Protocol::Udp, &[LOCAL]);
        assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"x"))).1, LOCAL);
    });
}

#[test]
fn a_client_is_reset_if_it_has_missed_the_last_segment_of_a_removed_backend() {
    for (by_client, by_task) in [(ACK, RST), (ACK, RST | ACK), (FIN | ACK, FIN | ACK)] {
        on_rig(|rig| {
            rig.serve(Protocol::Tcp, &[REMOTE]);
            rig.connect(CLIENT.1);
            rig.send(CLIENT, by_client);
            rig.serve(Protocol::Tcp, &[LOCAL]);
            rig.judged(FROM_MESH, &tcp(REMOTE, CLIENT, by_task, &[], b""), DROP, "drop_gone");

            // A sweep may leave a part of the table to the next call.
            let ended: u64 = (0..20).map(|_| rig.plane.sweep().unwrap().ended).sum();
            assert_eq!(ended, 1, "after the flags {by_client:#x} and {by_task:#x}");
        });
    }
}

#[test]
fn a_port_used_again_is_a_new_connection() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE, LOCAL]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let first = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        // A second SYN at once is a retransmission.
        assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &syn)).1, first);
        rig.reply(REMOTE, CLIENT, RST, b"");
        assert_ne!(ends(&rig.redirected(FROM_OUTSIDE, &syn)).1, first);
        assert_eq!(rig.count("new_flow"), 2);
    });
}

#[test]
fn icmp_errors_are_translated_both_ways() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        let forward = rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"x"));
        let back = rig.redirected(FROM_MESH, &udp(REMOTE, CLIENT, b"x"));
        for kind in by_family([[3, 3], [3, 4], [11, 0], [12, 0]], [[1, 4], [2, 0], [3, 0], [4, 1]])
        {
            // A router on the client's side complains about the reply. The task gets this as an error about the packet that
            // it sent.
            let out = rig.redirected(FROM_OUTSIDE, &error(ROUTER, &back, kind));
            assert_eq!((ends(&out).0.0, ends(&out).1.0), (ROUTER, REMOTE.0));
            assert_eq!(inner_ends(&out), (REMOTE, CLIENT));
            // The task complains about the client's packet. The client gets this as if it came from the frontend.
            let out = rig.redirected(FROM_MESH, &error(REMOTE.0, &forward, kind));
            assert_eq!((ends(&out).0.0, ends(&out).1.0), (FRONTEND.0, CLIENT.0));
            assert_eq!(inner_ends(&out), (CLIENT, FRONTEND));
            let out = rig.redirected(FROM_MESH, &error(ROUTER, &forward, kind));
            assert_eq!((ends(&out).0.0, ends(&out).1.0), (ROUTER, CLIENT.0));
        }
        // The task's node translates each of the errors.
        assert_eq!(rig.count("icmp_translated"), 12);
        let strange = too_big(ROUTER, &udp((FRONTEND.0, 9), CLIENT, b"x"));
        assert_eq!(rig.run(FROM_OUTSIDE, &strange), (NEXT, strange.clone()));
    });
}

#[test]
fn between_the_nodes_a_packet_keeps_the_addresses_that_the_client_sees() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &mss_after(1), b"");
        let (verdict, sent) = rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        assert_eq!((verdict, ends(&sent)), (REDIRECT, (CLIENT, FRONTEND)));
        // The Ethernet header has the task's address, `DELIVER_FIRST` and the port. The service has no idle timeout.
        assert_eq!(sent[..12], [2, 0x71, 10, 208, 2, 2, 2, 8, 0, 80, 0, 0]);
        let node = host_order(FRONTEND.0.into());
        let (verdict, got) = rig.run_alone("lo", FROM_MESH, &sent, node);
        assert_eq!((verdict, ends(&got)), (REDIRECT, (CLIENT, REMOTE)));
        assert_eq!(rig.flow(REMOTE, CLIENT, 6).unwrap().node, node);

        let answer = tcp(REMOTE, CLIENT, SYN | ACK, &mss_after(1), b"");
        let (verdict, sent) = rig.run_alone("lo", FROM_TASK, &answer, 0);
        assert_eq!((verdict, ends(&sent)), (REDIRECT, (FRONTEND, CLIENT)));
        assert_eq!(sent[..10], [2, 0x72, 10, 208, 2, 2, 2, 0, 0, 80]);
        assert_eq!(mss_in(&sent, 1), mss());
    });
}

/// A node accepts replies only from the node that has the task, and clients' packets only for its own tasks.
#[test]
fn packets_of_uninvolved_nodes_are_dropped() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let (_, sent) = rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        let dropped = |rig: &mut Rig, frame: &[u8], node: [u8; 4], counter: &str| {
            let before = rig.count(counter);
            let run = rig.run_alone("lo", FROM_MESH, frame, host_order(node.into()));
            assert_eq!((run.0, rig.count(counter)), (DROP, before + 1), "{counter}");
        };
        dropped(rig, &sent, [10, 77, 0, 77], "drop_not_member");
        let mut elsewhere = sent.clone();
        elsewhere[5] = 99;
        dropped(rig, &elsewhere, FRONTEND.0, "drop_gone");
        rig.run_alone("lo", FROM_MESH, &sent, host_order(FRONTEND.0.into()));
        let answer = tcp(REMOTE, CLIENT, SYN | ACK, &[], b"");
        let (_, mut answer) = rig.run_alone("lo", FROM_TASK, &answer, 0);
        dropped(rig, &answer, [10, 77, 0, 13], "drop_misdirected");
        answer[5] = 3;
        dropped(rig, &answer, [10, 77, 0, 12], "drop_misdirected");
        rig.forget(CLIENT, FRONTEND, 6);
        dropped(rig, &answer, [10, 77, 0, 12], "drop_no_return");
    });
}

#[test]
fn a_specific_address_goes_before_all_addresses() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let mut one = spec(Protocol::Tcp, &[LOCAL]);
        one.frontend.address = FrontendAddress::Ip(ip_of(FRONTEND.0));
        rig.upsert(&one);
        rig.adopt();
        assert_eq!(rig.send(CLIENT, SYN), LOCAL);
        if FAMILY.replace(V4) == V6 {
            assert_eq!(rig.send(CLIENT, SYN), REMOTE);
        }
    });
}

#[test]
fn a_task_that_comes_again_elsewhere_ends_the_flows_to_its_old_place() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[LOCAL]);
        let datagram = udp(CLIENT, FRONTEND, b"x");
        rig.redirected(FROM_OUTSIDE, &datagram);
        let known = rig.flow(LOCAL, CLIENT, 17).unwrap();
        let other = (CLIENT.0, 1);
        rig.put(LOCAL, other, 17, Flow { ifindex: 9, ..known });

        let task = rig.plane.node_config.tasks.get_mut(&Ipv4Addr::from(LOCAL.0)).unwrap();
        task.mac = MacAddress([2, 0, 0, 0, 0, 7]);
        let moved = rig.plane.write_node_config().unwrap();
        assert!(matches!(moved, Moved::Local(addresses) if !addresses.is_empty()));
        assert!(rig.flow(LOCAL, CLIENT, 17).is_some() && rig.flow(LOCAL, other, 17).is_none());
        rig.serve(Protocol::Udp, &[LOCAL]);
        let new = udp((CLIENT.0, 2), FRONTEND, b"x");
        assert_eq!(rig.redirected(FROM_OUTSIDE, &new)[..6], [2, 0, 0, 0, 0, 7]);
    });
}
