//! Tests of packets that do not fit the tunnel. Their senders are told.

use super::*;
use crate::layout::FLOW_TASK;

/// The MTU of the test's network.
const MTU: u16 = 1450;
const UDP: u8 = 17;

/// Runs a program on a packet that the kernel is to split into segments of this size, and returns
/// the resulting packet. With 0 it is not split.
fn cut(rig: &mut Rig, program: &str, packet: &[u8], segment: u32) -> Vec<u8> {
    let mut out = vec![0; packet.len()];
    let mut context = [0_u8; 192];
    context[40..44].copy_from_slice(&1_u32.to_ne_bytes());
    context[176..180].copy_from_slice(&segment.to_ne_bytes());
    let options = TestRunOptions {
        data_in: Some(packet),
        data_out: Some(&mut out),
        ctx_in: Some(&context),
        ..TestRunOptions::new()
    };
    let result = rig.program(program).test_run(options).unwrap();
    assert_eq!(result.return_value, REDIRECT);
    out.truncate(result.data_size_out as usize);
    out
}

/// Returns the task to which a packet goes through the tunnel.
fn task_of(frame: &[u8]) -> End {
    assert_eq!(label(frame), Some(TO_TASK));
    let port = u16::from_be_bytes([frame[8], frame[9]]);
    ([frame[2], frame[3], frame[4], frame[5]], port)
}

/// Checks that an answer tells the sender of a packet which size fits.
fn tells(answer: &[u8], about: &[u8], from: [u8; 4]) {
    assert_checksums(answer);
    let (client, frontend) = ends(about);
    assert_eq!((ends(answer).0.0, ends(answer).1.0), (from, client.0));
    assert_eq!(answer[bytes::L4..bytes::L4 + 2], [3, 4]);
    assert_eq!(answer[bytes::L4 + 6..bytes::L4 + 8], MTU.to_be_bytes());
    let quoted = &answer[bytes::L4 + 8..];
    assert_eq!(quoted, &about[IP..IP + quoted.len()], "as it was sent");
    assert_eq!(inner_ends(answer), (client, frontend));
    assert_eq!((&answer[..6], &answer[6..12]), (&about[6..12], &about[..6]));
}

fn without_df(mut packet: Vec<u8>) -> Vec<u8> {
    packet[IP + 6] = 0;
    let sum = u16::from_be_bytes([packet[IP + 10], packet[IP + 11]]);
    let sum = u32::from(sum) + 0x4000;
    let sum = ((sum & 0xffff) + (sum >> 16)) as u16;
    packet[IP + 10..IP + 12].copy_from_slice(&sum.to_be_bytes());
    packet
}

#[test]
fn a_client_whose_packet_does_not_fit_is_told_the_size_that_does() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let data = [7; 3000];
        let fits = |headers: usize| &data[..usize::from(MTU) - headers];
        let over = |headers: usize| &data[..=usize::from(MTU) - headers];
        let datagram = udp(CLIENT, FRONTEND, fits(28));
        assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &datagram, 0)), REMOTE);
        let datagram = udp(CLIENT, FRONTEND, over(28));
        tells(&cut(rig, FROM_OUTSIDE, &datagram, 0), &datagram, FRONTEND.0);
        assert_eq!(rig.flow(CLIENT, FRONTEND, UDP).unwrap().packets_in, 1);
        let may = without_df(datagram);
        assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &may, 0)), REMOTE);

        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, SYN, &[], b""));
        let segment = tcp(CLIENT, FRONTEND, ACK, &[1; 12], over(52));
        tells(&cut(rig, FROM_OUTSIDE, &segment, 0), &segment, FRONTEND.0);
        // If the card has merged segments into a packet, the size of the segments counts.
        let many = tcp(CLIENT, FRONTEND, ACK, &[1; 12], &data);
        let whole = cut(rig, FROM_OUTSIDE, &many, u32::from(MTU) - 52);
        assert_eq!(task_of(&whole), REMOTE);
        tells(&cut(rig, FROM_OUTSIDE, &many, u32::from(MTU) - 51), &many, FRONTEND.0);
        assert_eq!(rig.count("too_big"), 3);
    });
}

#[test]
fn a_task_of_this_node_gets_packets_of_every_size() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[LOCAL]);
        let datagram = udp(CLIENT, FRONTEND, &[7; 3000]);
        assert_eq!(ends(&cut(rig, FROM_OUTSIDE, &datagram, 0)).1, LOCAL);
    });
}

#[test]
fn a_task_whose_packet_does_not_fit_is_told_the_size_that_does() {
    on_rig(|rig| {
        let back = Flow {
            kind: FLOW_TASK,
            ip: address(FRONTEND.0),
            port: FRONTEND.1.to_be_bytes(),
            client_port: CLIENT.1.to_be_bytes(),
            node: 1,
            network: 1,
            ifindex: 1,
            ..Flow::default()
        };
        rig.put(LOCAL, CLIENT, UDP, back);
        let datagram = udp(LOCAL, CLIENT, &[7; 1430]);
        tells(&cut(rig, FROM_TASK, &datagram, 0), &datagram, [10, 208, 0, 1]);
        assert_eq!(rig.flow(LOCAL, CLIENT, UDP).unwrap().packets_out, 0);
    });
}

/// The card to the clients may carry smaller packets than the network between the nodes.
#[test]
fn a_task_whose_datagram_does_not_fit_the_clients_link_is_told() {
    on_rig(|rig| {
        cable("card", "far");
        ip("link set card mtu 1300");
        ip("address add 10.77.0.11/24 dev card");
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        rig.serve(Protocol::Udp, &[LOCAL]);
        rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"?"));
        let answer = |size| udp(LOCAL, CLIENT, &[7; 1400][..size]);
        let fits = cut(rig, FROM_TASK, &answer(1272), 0);
        assert_eq!(ends(&fits), (FRONTEND, CLIENT));
        let error = cut(rig, FROM_TASK, &answer(1273), 0);
        assert_checksums(&error);
        assert_eq!(error[bytes::L4..bytes::L4 + 2], [3, 4]);
        assert_eq!(error[bytes::L4 + 6..bytes::L4 + 8], 1300_u16.to_be_bytes());
        assert_eq!(inner_ends(&error), (FRONTEND, CLIENT));
        // The error comes in through the card, and goes to the task.
        let error = cut(rig, FROM_OUTSIDE, &error, 0);
        assert_eq!((ends(&error).1.0, inner_ends(&error)), (LOCAL.0, (LOCAL, CLIENT)));
    });
}

/// IPv6 packets that do not fit are never fragmented, unless the tunnel carries less than every
/// link has to.
#[test]
fn a_sender_of_ipv6_is_told_the_size_that_fits() {
    on_rig(|rig| {
        let (client, frontend) = (ipv6::CLIENT6, ipv6::FRONTEND6);
        let own = &mut rig.plane.node_config.own;
        own.insert(frontend.0.into());
        rig.plane.write_node_config().unwrap();
        ipv6::serve6(rig, Protocol::Udp, &[REMOTE]);
        ipv6::serve6(rig, Protocol::Tcp, &[REMOTE]);
        let data = [7; 3000];
        let fits = |mtu: u16, headers: usize| &data[..usize::from(mtu) - headers];
        let over = |mtu: u16, headers: usize| &data[..=usize::from(mtu) - headers];
        let datagram = |data| udp(client, frontend, data);
        let sent = cut(rig, FROM_OUTSIDE, &datagram(fits(MTU, 48)), 0);
        assert_eq!(task_of(&sent), REMOTE);
        let too_big = datagram(over(MTU, 48));
        let answer = cut(rig, FROM_OUTSIDE, &too_big, 0);
        tells_v6(&answer, &too_big, frontend.0, MTU);

        let syn = tcp(client, frontend, SYN, &[], b"");
        rig.redirected(FROM_OUTSIDE, &syn);
        let many = tcp(client, frontend, ACK, &[1; 12], &data);
        let whole = cut(rig, FROM_OUTSIDE, &many, u32::from(MTU) - 72);
        assert_eq!(task_of(&whole), REMOTE);
        let answer = cut(rig, FROM_OUTSIDE, &many, u32::from(MTU) - 71);
        tells_v6(&answer, &many, frontend.0, MTU);

        let back = Flow {
            kind: FLOW_TASK,
            ip: address(FRONTEND.0),
            port: FRONTEND.1.to_be_bytes(),
            client_port: CLIENT.1.to_be_bytes(),
            node: 1,
            network: 1,
            ifindex: 1,
            ..Flow::default()
        };
        rig.put(ipv6::of(LOCAL), client, UDP, back);
        let reply = udp(ipv6::of(LOCAL), client, &data[..1430]);
        let gateway = ipv6::of(([10, 208, 0, 1], 0)).0;
        tells_v6(&cut(rig, FROM_TASK, &reply, 0), &reply, gateway, MTU);
        assert_eq!(rig.count("too_big"), 3);

        let network = rig.plane.node_config.networks.get_mut(&ingress());
        network.unwrap().mtu = 1200;
        rig.plane.write_node_config().unwrap();
        let sent = cut(rig, FROM_OUTSIDE, &datagram(fits(1280, 48)), 0);
        assert_eq!(task_of(&sent), REMOTE);
        let too_big = datagram(over(1280, 48));
        let answer = cut(rig, FROM_OUTSIDE, &too_big, 0);
        tells_v6(&answer, &too_big, frontend.0, 1280);
    });
}

fn tells_v6(answer: &[u8], about: &[u8], from: std::net::Ipv6Addr, mtu: u16) {
    assert_checksums(answer);
    let (client, frontend) = ipv6_bytes::ends(about);
    let (told_by, told) = ipv6_bytes::ends(answer);
    assert_eq!((told_by.0, told.0), (from, client.0));
    let message = &answer[ipv6_bytes::L4..];
    assert_eq!((message[0], message[1]), (2, 0));
    assert_eq!(message[4..8], u32::from(mtu).to_be_bytes());
    let quoted = &message[8..];
    assert_eq!(quoted, &about[IP..IP + quoted.len()], "as it was sent");
    assert_eq!(ipv6_bytes::inner_ends(answer), (client, frontend));
    assert_eq!((&answer[..6], &answer[6..12]), (&about[6..12], &about[..6]));
}
