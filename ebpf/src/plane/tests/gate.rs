//! Tests of flows that come through the gate.

use portolan_model::GateLinks;

use super::*;

const GATE: End = ([10, 208, 0, 64], FRONTEND.1);

/// Gives the node a gate, and a UDP port that the program on the card leaves to the kernel.
fn with_gate(rig: &mut Rig, task: End) {
    cable("near", "far");
    let ranges = [ipnetwork::IpNetwork::from(ip_of(GATE.0))].into();
    let gate = GateLinks {
        near_end: "near".into(),
        far_end: "far".into(),
        mtu: 1450,
        ranges,
        has_ipsec_clients: false,
    };
    rig.configure(|node| node.gate = Some(gate));
    let mut closed = spec(Protocol::Udp, &[task]);
    closed.policy.allow = portolan_plane::Clients::none();
    rig.upsert(&closed);
}

#[test]
fn a_flow_through_the_gate_has_the_address_that_the_client_dialled() {
    for (task, program) in [(REMOTE, FROM_MESH), (LOCAL, FROM_TASK)] {
        on_rig(|rig| {
            with_gate(rig, task);
            let (at_card, at_gate) = (udp(CLIENT, FRONTEND, b"x"), udp(CLIENT, GATE, b"x"));
            rig.judged(FROM_OUTSIDE, &at_card, NEXT, "to_relay_not_allowed");
            assert_eq!(rig.run_by("far", FROM_OUTSIDE, &at_gate).0, NEXT, "the gate is not open");
            rig.plane.open_gate(&[ip_of(FRONTEND.0)].into()).unwrap();
            assert_eq!(rig.run(FROM_OUTSIDE, &at_gate).0, NEXT, "only the far end is the gate");
            let (verdict, out) = rig.run_by("far", FROM_OUTSIDE, &at_gate);
            assert_checksums(&out);
            assert_eq!(
                (verdict, ends(&out), rig.count("gate_flow")),
                (REDIRECT, (CLIENT, task), 1)
            );
            assert!(rig.flow(CLIENT, FRONTEND, 17).is_some());
            let reply = rig.redirected(program, &udp(task, CLIENT, b"y"));
            assert_eq!(ends(&reply), (GATE, CLIENT));
            // The flow keeps its way although the firewall now lets all clients in.
            rig.serve(Protocol::Udp, &[task]);
            rig.judged(FROM_OUTSIDE, &at_card, NEXT, "to_gate");
        });
    }
}

#[test]
fn an_address_keeps_its_place_behind_the_gate() {
    only(V4, |rig| {
        with_gate(rig, REMOTE);
        let range = "10.208.0.64/31".parse().unwrap();
        rig.configure(|node| node.gate.as_mut().unwrap().ranges = [range].into());
        let [a, b, c] = [1, 2, 3].map(|host| IpAddr::from([10, 77, 0, host]));
        let first = rig.plane.open_gate(&[c].into()).unwrap();
        let second = rig.plane.open_gate(&[a, b, c].into()).unwrap();
        assert_eq!((second[&c], second.len()), (first[&c], 2));
        assert_ne!(second[&a], second[&c]);
    });
}
