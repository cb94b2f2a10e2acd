//! Tests of packets that the agent sends as if they came from a client.

use std::{num::NonZeroU32, os::fd::OwnedFd};

use rustix::net::{
    AddressFamily, Protocol as Number, RecvFlags, SocketType, recv, socket,
    sockopt::{Timeout, set_socket_timeout},
};

use super::*;
use crate::links::FROM_AGENT;

/// `ETH_P_ALL` (`linux/if_ether.h`), in the network's order.
const ALL: u32 = 0x0003_u16.to_be() as u32;

/// Opens a socket that gets everything that the links of the test's namespace send or receive.
fn listen() -> OwnedFd {
    let all = NonZeroU32::new(ALL).map(Number::from_raw);
    let socket = socket(AddressFamily::PACKET, SocketType::RAW, all).unwrap();
    set_socket_timeout(&socket, Timeout::Recv, Some(Duration::from_secs(5))).unwrap();
    socket
}

/// Returns the next TCP frame that the socket gets.
fn heard(by: &OwnedFd) -> Vec<u8> {
    loop {
        let mut frame = [0; 2048];
        let (length, _) = recv(by, &mut frame[..], RecvFlags::empty()).expect("nothing is heard");
        let frame = &frame[..length];
        if frame[12..14] == [8, 0] && frame[IP + 9] == 6 {
            return frame.to_vec();
        }
    }
}

#[test]
fn a_packet_of_the_agents_goes_the_way_of_its_flow() {
    only(V4, |rig| {
        cable("task", "inside");
        let node_config = &mut rig.plane.node_config;
        node_config.tasks.get_mut(&LOCAL.0.into()).unwrap().link = "task".into();
        rig.plane.write_node_config().unwrap();
        rig.serve(Protocol::Tcp, &[LOCAL, REMOTE]);
        let tasks = [1, 2].map(|port| {
            let client = (CLIENT.0, port);
            let syn = tcp(client, FRONTEND, SYN, &[], b"");
            let (_, task) = ends(&rig.redirected(FROM_OUTSIDE, &syn));
            (client, task)
        });
        assert_ne!(tasks[0].1, tasks[1].1);
        for (client, task) in tasks {
            let ears = listen();
            let reset = tcp(client, FRONTEND, RST, &[], b"");
            let (verdict, _) = rig.run(FROM_AGENT, &reset);
            assert_eq!(verdict, PASS, "{task:?}");
            let frame = heard(&ears);
            assert_checksums(&frame);
            if task == LOCAL {
                assert_eq!(ends(&frame), (client, task));
                assert_eq!(frame[..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2]);
            } else {
                assert_eq!(ends(&frame), (client, FRONTEND));
                assert_eq!(frame[..6], [2, TO_TASK, 10, 208, 2, 2]);
            }
        }
    });
}

#[test]
fn a_packet_of_the_agents_that_is_of_no_flow_of_a_client_goes_nowhere() {
    only(V4, |rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let reset = tcp(CLIENT, FRONTEND, RST, &[], b"");
        assert_eq!(rig.run(FROM_AGENT, &reset), (DROP, reset.clone()));
        rig.send(CLIENT, SYN);
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        let back = tcp(REMOTE, CLIENT, RST, &[], b"");
        assert_eq!(rig.run(FROM_AGENT, &back), (DROP, back.clone()));
        let network = u32::MAX;
        rig.put(CLIENT, FRONTEND, 6, Flow { network, ..flow });
        assert_eq!(rig.run(FROM_AGENT, &reset), (DROP, reset.clone()));
    });
}
