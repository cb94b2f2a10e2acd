//! Tests of what differs for IPv6 clients. Most other tests run with both families.

use super::*;
use crate::layout::Pace;

/// Begins a connection of this family, and returns its task.
fn turn(rig: &mut Rig, family: Family, port: u16) -> End {
    FAMILY.set(family);
    rig.send((CLIENT.0, port), SYN)
}

/// Checks that a client's segment of this family is left to the relay for a reason.
fn is_left(rig: &mut Rig, family: Family, flags: u8, reason: &str) {
    FAMILY.set(family);
    rig.judged(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, flags, &[], b""), NEXT, reason);
}

#[test]
fn one_round_is_for_both_families() {
    only(V6, |rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let turns = (1..=6).zip([V6, V4].repeat(3)).map(|(port, family)| turn(rig, family, port));
        assert_eq!(turns.collect::<Vec<_>>(), FAR.repeat(2));
    });
}

#[test]
fn packets_of_neighbours_routers_and_multicast_groups_are_left_alone() {
    only(V6, |rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let node = &*ip_of(FRONTEND.0).to_string();
        let icmp = |from: &str, to: &str, kind: u8| {
            let message = [&[kind][..], &[0; 63]].concat();
            checked(frame(58, from.parse().unwrap(), to.parse().unwrap(), &message), 2)
        };
        let syn = |from, to| tcp((from, 40_000), (to, 8080), SYN, &[], b"");
        for packet in [
            icmp("fd77::99", "ff02::1:ff00:11", 135),
            icmp("fd77::99", node, 135),
            icmp("fe80::1", "ff02::1", 134),
            extended(&icmp("fe80::1", "ff02::16", 143), 0),
            icmp("fd77::99", node, 128),
            syn("fe80::99", node),
            syn("fd77::99", "fe80::11"),
            syn("::ffff:10.77.0.99", "::ffff:10.77.0.11"),
            udp(("fd77::99", 5353), ("ff02::fb", 5353), b"x"),
        ] {
            for program in [FROM_OUTSIDE, FROM_MESH, FROM_TASK] {
                assert_eq!(rig.run_alone("lo", program, &packet, 0), (NEXT, packet.clone()));
            }
        }
    });
}

/// Such a client does not take a turn from the IPv4 clients either.
#[test]
fn a_frontend_whose_backends_do_not_all_have_ipv6_is_the_relays() {
    only(V6, |rig| {
        let mut some = spec(Protocol::Tcp, &[LOCAL, REMOTE]);
        some.backends[0].ipv6 = None;
        rig.upsert(&some);
        let first = turn(rig, V4, 1);
        is_left(rig, V6, SYN, "to_relay_no_ipv6");
        is_left(rig, V6, ACK, "to_relay_no_ipv6");
        assert_ne!(turn(rig, V4, 2), first);
        // At a single IPv6 address, the fast path would have no clients.
        some.frontend.address = FrontendAddress::Ip(as_ipv6(FRONTEND.0).into());
        let refused = rig.plane.upsert(&Arc::new(some)).unwrap_err();
        assert!(refused.to_string().contains("IPv6"), "{refused}");
    });
}

/// The map has the addresses of IPv4 clients in their mapped form, which is within `::/0`.
#[test]
fn a_list_of_one_family_has_no_clients_of_the_other() {
    only(V6, |rig| {
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        for (port, (prefix, allowed, refused)) in (1..).zip([
            ("2001:db8::/32", None, V6),
            ("fd77::/32", Some(V6), V4),
            ("::/0", Some(V6), V4),
            ("0.0.0.0/0", Some(V4), V6),
        ]) {
            listed.policy.allow = prefix.parse().unwrap();
            rig.upsert(&listed);
            rig.adopt();
            is_left(rig, refused, SYN, "to_relay_not_allowed");
            assert!(allowed.is_none_or(|family| turn(rig, family, port) == REMOTE));
        }
    });
}

/// The kernel does not tell the route to an IPv6 client, and others may send in the client's name.
#[test]
fn answers_leave_by_the_link_that_the_client_came_by_as_long_as_it_is_there() {
    only(V6, |rig| {
        link("other");
        rig.serve(Protocol::Udp, &[REMOTE]);
        let ask = udp(CLIENT, FRONTEND, b"ask");
        rig.redirected(FROM_OUTSIDE, &ask);
        // Sends a datagram by a link after a silence.
        let by = |rig: &mut Rig, link: &str| {
            rig.age(CLIENT, FRONTEND, 17, Duration::from_secs(2));
            assert_eq!(rig.run_by(link, FROM_OUTSIDE, &ask).0, REDIRECT);
            rig.flow(CLIENT, FRONTEND, 17).unwrap()
        };
        let own = by(rig, "lo");
        assert_eq!(by(rig, "other").ifindex, own.ifindex, "diverted");
        let ifindex = own.ifindex + 70;
        rig.put(CLIENT, FRONTEND, 17, Flow { ifindex, ..own });
        assert_eq!(by(rig, "lo").ifindex, own.ifindex, "its link is gone");
    });
}

/// Nothing tells the link of an IPv6 client whose flow has no entry, so it is that of the tunnel.
#[test]
fn connections_can_be_made_in_a_flood() {
    only(V6, |rig| {
        link("card");
        rig.configure(|config| config.main_link = Some("card".into()));
        rig.serve(Protocol::Tcp, &[REMOTE]);
        // Every new flow is a flood.
        rig.plane.maps.pace.set(0, Pace::default(), 0).unwrap();
        rig.send(CLIENT, SYN);
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_none());
        rig.reply(REMOTE, CLIENT, SYN | ACK, b"");
        rig.reply(REMOTE, CLIENT, ACK, b"");
        assert_eq!(rig.flow(CLIENT, FRONTEND, 6).unwrap().ifindex, netdev::index("card").unwrap());
    });
}
