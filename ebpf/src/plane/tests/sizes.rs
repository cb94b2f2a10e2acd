//! Tests of packets that do not fit the tunnel. Their senders are told.

use super::*;

/// The MTU of the test's network.
const MTU: u16 = 1450;
const UDP: u8 = 17;

/// Runs a program on a packet that the kernel is to split into segments of this size, and returns
/// the resulting packet. With 0 it is not split.
fn cut(rig: &mut Rig, program: &str, packet: &[u8], segment: u32) -> Vec<u8> {
    let (verdict, out) = rig.run_in(program, packet, [(40, 1), (176, segment)]);
    assert_eq!(verdict, REDIRECT);
    out
}

/// Returns the task to which a packet goes through the tunnel.
fn task_of(frame: &[u8]) -> End {
    assert_eq!(label(frame), Some(TO_TASK));
    let port = u16::from_be_bytes([frame[8], frame[9]]);
    ([frame[2], frame[3], frame[4], frame[5]], port)
}

/// Checks that an answer tells the sender of a packet which size fits.
fn tells(answer: &[u8], about: &[u8], from: [u8; 4], mtu: u16) {
    assert_checksums(answer);
    let (client, frontend) = ends(about);
    assert_eq!((ends(answer).0.0, ends(answer).1.0), (from, client.0));
    assert_eq!(answer[l4()..l4() + 2], by_family([3, 4], [2, 0]));
    assert_eq!(answer[l4() + 4..l4() + 8], u32::from(mtu).to_be_bytes());
    let quoted = &answer[l4() + 8..];
    assert_eq!(quoted, &about[IP..IP + quoted.len()], "as it was sent");
    assert_eq!(inner_ends(answer), (client, frontend));
    assert_eq!((&answer[..6], &answer[6..12]), (&about[6..12], &about[..6]));
}

#[test]
fn a_client_whose_packet_does_not_fit_is_told_the_size_that_does() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let (data, room) = ([7; 3000], MTU - by_family(20, 40));
        let fits = |headers: usize| &data[..usize::from(room) - headers];
        let over = |headers: usize| &data[..=usize::from(room) - headers];
        let datagram = udp(CLIENT, FRONTEND, fits(8));
        assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &datagram, 0)), REMOTE);
        let datagram = udp(CLIENT, FRONTEND, over(8));
        tells(&cut(rig, FROM_OUTSIDE, &datagram, 0), &datagram, FRONTEND.0, MTU);
        assert_eq!(rig.flow(CLIENT, FRONTEND, UDP).unwrap().packets_in, 1);

        rig.send(CLIENT, SYN);
        let segment = tcp(CLIENT, FRONTEND, ACK, &[1; 12], over(32));
        tells(&cut(rig, FROM_OUTSIDE, &segment, 0), &segment, FRONTEND.0, MTU);
        // If the card has merged segments into a packet, the size of the segments counts.
        let many = tcp(CLIENT, FRONTEND, ACK, &[1; 12], &data);
        let whole = cut(rig, FROM_OUTSIDE, &many, u32::from(room) - 32);
        assert_eq!(task_of(&whole), REMOTE);
        tells(&cut(rig, FROM_OUTSIDE, &many, u32::from(room) - 31), &many, FRONTEND.0, MTU);
        assert_eq!(rig.count("too_big"), 3);
        if FAMILY.get() == V4 {
            let may_be_fragmented = with_header(datagram, 6, &[0]);
            assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &may_be_fragmented, 0)), REMOTE);
        } else {
            // Every link has to carry IPv6 packets of 1280 bytes.
            rig.configure(|config| config.networks.get_mut(&ingress()).unwrap().mtu = 1200);
            let [fits, over] = [1232, 1233].map(|size| udp(CLIENT, FRONTEND, &data[..size]));
            assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &fits, 0)), REMOTE);
            tells(&cut(rig, FROM_OUTSIDE, &over, 0), &over, FRONTEND.0, 1280);
        }
    });
}

#[test]
fn the_encrypted_tunnel_takes_every_ipv4_packet_that_dockers_overlay_does() {
    on_rig(|rig| {
        rig.configure(|config| config.networks.get_mut(&ingress()).unwrap().mtu = 1390);
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"?"));
        let data = [7; 1500];
        let payload = |size: u16| &data[..usize::from(size) - by_family(28, 48)];

        for (is_encrypted, limit) in [(false, 1390), (true, by_family(MTU, 1390))] {
            rig.configure(|config| {
                let (own, other) = ([198, 19, 0, 1].into(), [198, 19, 0, 2].into());
                config.ways.to = [([10, 77, 0, 12].into(), (own, other))].into();
                config.ways.sends_only_encrypted = is_encrypted;
            });
            let [fits, over] = [limit, limit + 1].map(|size| udp(CLIENT, FRONTEND, payload(size)));
            assert_eq!(task_of(&cut(rig, FROM_OUTSIDE, &fits, 0)), REMOTE);
            tells(&cut(rig, FROM_OUTSIDE, &over, 0), &over, FRONTEND.0, limit);

            let [fits, over] = [limit, limit + 1].map(|size| udp(REMOTE, CLIENT, payload(size)));
            assert_eq!(label(&cut(rig, FROM_TASK, &fits, 0)), Some(TO_CLIENT));
            tells(&cut(rig, FROM_TASK, &over, 0), &over, [10, 208, 0, 1], limit);
        }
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
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"?"));
        let datagram = udp(REMOTE, CLIENT, &[7; 1430]);
        tells(&cut(rig, FROM_TASK, &datagram, 0), &datagram, [10, 208, 0, 1], MTU);
        assert_eq!(rig.flow(REMOTE, CLIENT, UDP).unwrap().packets_out, 0);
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
        rig.run_by("card", FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"?"));
        let answer = |size: usize| udp(LOCAL, CLIENT, &[7; 1400][..size - by_family(28, 48)]);
        let fits = cut(rig, FROM_TASK, &answer(1300), 0);
        assert_eq!(ends(&fits), (FRONTEND, CLIENT));
        let error = cut(rig, FROM_TASK, &answer(1301), 0);
        assert_checksums(&error);
        assert_eq!(error[l4()..l4() + 2], by_family([3, 4], [2, 0]));
        assert_eq!(error[l4() + 6..l4() + 8], 1300_u16.to_be_bytes());
        assert_eq!(inner_ends(&error), (FRONTEND, CLIENT));
        // The error comes in through the card, and goes to the task.
        let error = cut(rig, FROM_OUTSIDE, &error, 0);
        assert_eq!((ends(&error).1.0, inner_ends(&error)), (LOCAL.0, (LOCAL, CLIENT)));
    });
}
