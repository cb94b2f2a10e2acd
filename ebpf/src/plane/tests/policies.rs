//! Tests of the lists of clients, of idle timeouts, and of backends that refuse or do not answer.

use portolan_plane::Clients;

use super::*;

const UDP: u8 = 17;

fn asks(rig: &mut Rig, client: End) -> End {
    ends(&rig.redirected(FROM_OUTSIDE, &udp(client, FRONTEND, b"x"))).1
}

fn answers(rig: &mut Rig, task: End, client: End) {
    rig.redirected(FROM_MESH, &udp(task, client, b"y"));
}

/// Returns the number of failed connections of the present backends.
fn failures(rig: &Rig) -> u64 {
    let backends = 0..3;
    backends.map(|index| rig.plane.backend_stats(index).connect_failures).sum()
}

fn clients(prefixes: &[&str]) -> Clients {
    let prefixes = prefixes.iter();
    prefixes.map(|prefix| prefix.parse::<Clients>().unwrap()).collect()
}

#[test]
fn only_clients_on_the_list_begin_flows() {
    only(V4, |rig| {
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        let from = |ip: &str| tcp((octets(ip), 40_000), FRONTEND, SYN, &[], b"");
        listed.policy.allow = clients(&["10.77.0.99/32", "192.0.2.77/24", "2001:db8::/32"]);
        rig.upsert(&listed);
        rig.redirected(FROM_OUTSIDE, &from("10.77.0.99"));
        rig.redirected(FROM_OUTSIDE, &from("192.0.2.1"));
        for refused in ["10.77.0.98", "192.0.3.1"] {
            rig.judged(FROM_OUTSIDE, &from(refused), NEXT, "to_relay_not_allowed");
        }
        // Another frontend has no list, or one of its own.
        let mut other = listed.clone();
        other.frontend.port = 8081;
        other.policy.allow = Clients::all();
        rig.upsert(&other);
        let to_other = tcp(([192, 0, 3, 1], 1), (FRONTEND.0, 8081), SYN, &[], b"");
        rig.redirected(FROM_OUTSIDE, &to_other);

        listed.policy.allow = "2001:db8::/32".parse().unwrap();
        rig.upsert(&listed);
        let open = tcp(CLIENT, FRONTEND, ACK, &[], b"x");
        rig.redirected(FROM_OUTSIDE, &open);
        let new = from("192.0.2.1");
        rig.redirected(FROM_OUTSIDE, &new);
        let next = tcp((octets("192.0.2.1"), 2), FRONTEND, SYN, &[], b"");
        rig.judged(FROM_OUTSIDE, &next, NEXT, "to_relay_not_allowed");

        listed.policy.allow = Clients::all();
        rig.upsert(&listed);
        rig.redirected(FROM_OUTSIDE, &from("192.0.3.1"));
        assert_eq!(rig.plane.count_lists(), 0);
    });
}

/// Each port has an entry of its own, and the named lists whose bits are set in its number. Two of the lists are equal.
#[test]
fn each_named_list_is_in_the_kernel_once_however_frontends_combine_it() {
    const NAMED: [&str; 4] = ["192.0.2.0/25", "192.0.2.128/25", "203.0.113.0/24", "192.0.2.0/25"];
    let named =
        |number: u16| (0..4).filter(move |bit| number >> bit & 1 != 0).map(|bit| NAMED[bit]);
    let listed = |number: u16, lists: u16| {
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        listed.frontend.port = 8100 + number;
        listed.policy.allow = format!("198.51.100.{number}").parse().unwrap();
        listed.policy.allow_shared =
            named(lists).map(|range| clients(&[range, "2001:db8::/32"]).into()).collect();
        listed
    };
    only(V4, |rig| {
        let mut source_ports = 40_000..;
        // The second round gives each port the lists that it lacked.
        for flipped in [0, 15] {
            for number in 0..16 {
                rig.upsert(&listed(number, number ^ flipped));
            }
            let values = rig.plane.maps.allowed.iter().map(|entry| entry.unwrap().1);
            assert_eq!(values.filter(|value| [4, 6].contains(value)).count(), 16 + 3 * 2);
            rig.adopt();

            let callers = ["192.0.2.1", "192.0.2.129", "203.0.113.1", "198.51.100.5"];
            for (number, ip) in (0..16).flat_map(|number| callers.map(|ip| (number, ip))) {
                let from = (octets(ip), source_ports.next().unwrap());
                let syn = tcp(from, (FRONTEND.0, 8100 + number), SYN, &[], b"");
                if listed(number, number ^ flipped).policy.allows(ip.parse().unwrap()) {
                    rig.redirected(FROM_OUTSIDE, &syn);
                } else {
                    rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_not_allowed");
                }
            }
        }

        let mut longest = listed(0, 0);
        longest.policy.allow_shared =
            (1..=100).map(|host| clients(&[&format!("192.0.2.{host}")]).into()).collect();
        rig.upsert(&longest);
        rig.redirected(
            FROM_OUTSIDE,
            &tcp(([192, 0, 2, 100], 9), (FRONTEND.0, 8100), SYN, &[], b""),
        );

        for number in 0..16 {
            rig.plane.remove(&listed(number, 0).frontend).unwrap();
        }
        assert_eq!(rig.plane.count_lists(), 0);
    });
}

/// A firewall bans some addresses. The list has one entry for each ban, and not many for all other addresses.
#[test]
fn all_clients_but_some_may_begin_flows() {
    only(V4, |rig| {
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        let banned = clients(&["192.0.2.1/32", "198.51.100.0/24", "10.77.0.9/32"]);
        listed.policy.allow = Clients::all().less(&banned);
        rig.upsert(&listed);
        let from = |ip: &str| tcp((octets(ip), 40_000), FRONTEND, SYN, &[], b"");
        for refused in ["192.0.2.1", "198.51.100.7", "10.77.0.9"] {
            rig.judged(FROM_OUTSIDE, &from(refused), NEXT, "to_relay_not_allowed");
        }
        rig.redirected(FROM_OUTSIDE, &from("192.0.2.2"));
        assert_eq!(rig.plane.maps.allowed.keys().count(), 5);
        rig.adopt();
        // Test the opposite list, and one that allows nobody.
        listed.policy.allow = banned;
        rig.upsert(&listed);
        rig.redirected(FROM_OUTSIDE, &from("198.51.100.7"));
        let next = tcp((octets("192.0.2.2"), 2), FRONTEND, SYN, &[], b"");
        rig.judged(FROM_OUTSIDE, &next, NEXT, "to_relay_not_allowed");
        listed.policy.allow = Clients::none();
        rig.upsert(&listed);
        rig.judged(FROM_OUTSIDE, &next, NEXT, "to_relay_not_allowed");
        rig.adopt();
    });
}

/// A packet that begins no connection begins no flow either. A client that is not allowed could use that flow for a
/// connection.
#[test]
fn no_packet_but_one_of_a_client_on_the_list_begins_a_flow() {
    only(V4, |rig| {
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        listed.policy.allow = "192.0.2.0/24".parse().unwrap();
        rig.upsert(&listed);
        let packet = |from, flags| tcp(from, FRONTEND, flags, &[], b"");
        for flags in [0, ACK, FIN | ACK] {
            rig.judged(FROM_OUTSIDE, &packet(CLIENT, flags), DROP, "drop_no_flow");
        }
        assert_eq!(rig.count("new_flow_to_task"), 0);
        let syn = packet(CLIENT, SYN);
        rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_not_allowed");
        let allowed = ([192, 0, 2, 1], 1);
        rig.redirected(FROM_OUTSIDE, &packet(allowed, ACK));
        // A bare FIN belongs to no connection.
        let bare = packet(([192, 0, 2, 1], 2), FIN);
        rig.judged(FROM_OUTSIDE, &bare, DROP, "drop_no_flow");
    });
}

/// A firewall bans the same clients from all ports, and there can be many of both.
#[test]
fn frontends_with_equal_lists_share_one() {
    only(V4, |rig| {
        let entries = |rig: &Rig| rig.plane.maps.allowed.iter().count();
        let mut first = spec(Protocol::Tcp, &[REMOTE]);
        first.policy.allow = Clients::all().less(&clients(&["192.0.2.1/32", "192.0.2.3/32"]));
        rig.upsert(&first);
        let alone = entries(rig);
        let mut second = first.clone();
        second.frontend.port = 8081;
        rig.upsert(&second);
        assert_eq!(entries(rig), alone);
        // The list stays for the second one, also after another agent has read it.
        rig.adopt();
        rig.plane.remove(&first.frontend).unwrap();
        let to_second = |ip| tcp((octets(ip), 9), (FRONTEND.0, 8081), SYN, &[], b"");
        rig.judged(FROM_OUTSIDE, &to_second("192.0.2.1"), NEXT, "to_relay_not_allowed");
        rig.redirected(FROM_OUTSIDE, &to_second("192.0.2.2"));
        rig.plane.remove(&second.frontend).unwrap();
        assert_eq!(entries(rig), 0);
    });
}

#[test]
fn a_list_outlives_the_agent_and_goes_with_its_frontend() {
    on_rig(|rig| {
        let mut listed = spec(Protocol::Udp, &[REMOTE]);
        listed.policy.allow = "192.0.2.0/24".parse().unwrap();
        listed.policy.tcp_idle_ms = Some(7);
        listed.policy.udp_idle_ms = 8;
        rig.upsert(&listed);
        rig.adopt();
        rig.plane.remove(&listed.frontend).unwrap();
        assert_eq!(rig.plane.count_lists(), 0);
    });
}

/// Otherwise the relay would get the first packet of the new connection, and the old one's task the others.
#[test]
fn a_port_used_again_by_a_client_who_is_refused_is_all_the_relays() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        rig.redirected(FROM_OUTSIDE, &syn);
        rig.reply(REMOTE, CLIENT, RST, b"");
        let mut listed = spec(Protocol::Tcp, &[REMOTE]);
        listed.policy.allow = "192.0.2.0/24".parse().unwrap();
        rig.upsert(&listed);
        rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_not_allowed");
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_none());
    });
}

#[test]
fn a_datagram_after_the_idle_time_begins_a_new_flow() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE, OTHER]);
        let idle = Duration::from_millis(spec(Protocol::Udp, &[]).policy.udp_idle_ms.into());
        let task = asks(rig, CLIENT);
        rig.age(CLIENT, FRONTEND, UDP, idle / 2);
        assert_eq!(asks(rig, CLIENT), task, "not for so long");
        rig.age(CLIENT, FRONTEND, UDP, idle / 2);
        answers(rig, task, CLIENT);
        rig.age(CLIENT, FRONTEND, UDP, idle * 2 / 3);
        assert_eq!(asks(rig, CLIENT), task, "replies are traffic too");
        rig.age(CLIENT, FRONTEND, UDP, idle * 2);
        let late = udp(task, CLIENT, b"y");
        rig.judged(FROM_MESH, &late, DROP, "drop_idle");
        assert_ne!(asks(rig, CLIENT), task, "the next one's turn");
        assert_eq!(rig.count("new_flow"), 2);
    });
}

#[test]
fn acknowledgments_do_not_keep_a_connection_from_being_idle() {
    on_rig(|rig| {
        let mut served = spec(Protocol::Tcp, &[REMOTE]);
        served.policy.tcp_idle_ms = Some(3_600_000);
        rig.upsert(&served);
        rig.send(CLIENT, SYN);
        let minute = Duration::from_mins(1);
        rig.age(CLIENT, FRONTEND, 6, minute);
        let seen = rig.flow(CLIENT, FRONTEND, 6).unwrap().seen;
        rig.send(CLIENT, ACK);
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        assert_eq!((flow.seen, flow.ack_in), (seen, [0, 0, 0, 2]));
        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"x"));
        assert!(rig.flow(CLIENT, FRONTEND, 6).unwrap().seen > seen);
    });
}

const REPEAT: Duration = Duration::from_millis(900);

#[test]
fn a_client_that_repeats_itself_unanswered_gets_another_backend() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE, OTHER]);
        // Let the service answer once, so that silence means something.
        let (first, second) = ((CLIENT.0, 1), (CLIENT.0, 2));
        let alive = asks(rig, first);
        answers(rig, alive, first);
        let silent = asks(rig, second);
        assert_ne!(silent, alive);
        assert_eq!(asks(rig, second), silent, "again at once");
        rig.age(second, FRONTEND, UDP, REPEAT);
        assert_eq!(asks(rig, second), alive);
        assert_eq!((rig.count("retried"), failures(rig)), (1, 1));
        for port in 10..14 {
            assert_eq!(asks(rig, (CLIENT.0, port)), alive, "the other is ejected");
        }
        // The answer is too late, because the client has another backend now.
        let late = udp(silent, second, b"y");
        rig.judged(FROM_MESH, &late, DROP, "drop_misdirected");
    });
}

#[test]
fn a_service_that_never_answers_is_left_as_it_is() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE, OTHER]);
        let task = asks(rig, CLIENT);
        for _ in 0..5 {
            rig.age(CLIENT, FRONTEND, UDP, REPEAT);
            assert_eq!(asks(rig, CLIENT), task);
        }
        assert_eq!((rig.count("retried"), failures(rig)), (0, 0));
    });
}

#[test]
fn a_client_whom_a_live_backend_ignores_stays_there() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        let (ignored, other) = ((CLIENT.0, 1), (CLIENT.0, 2));
        asks(rig, ignored);
        rig.age(ignored, FRONTEND, UDP, REPEAT);
        asks(rig, other);
        answers(rig, REMOTE, other);
        asks(rig, ignored);
        assert_eq!(rig.count("retried"), 0);
        // A client that was answered once does not count as unanswered later.
        rig.age(other, FRONTEND, UDP, REPEAT);
        asks(rig, other);
        assert_eq!((rig.count("retried"), rig.count("new_flow")), (0, 2));
    });
}

#[test]
fn a_refused_connection_is_tried_once_more_elsewhere() {
    on_rig(|rig| {
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let refusal = |task| tcp(task, CLIENT, RST | ACK, &[], b"");
        rig.serve(Protocol::Tcp, &[REMOTE, OTHER]);
        let first = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        rig.judged(FROM_MESH, &refusal(first), DROP, "drop_refused");
        assert!(rig.plane.live_flows(9).is_empty(), "nobody has it now");
        let second = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        assert_ne!(second, first);
        assert_eq!((rig.count("retried"), failures(rig)), (1, 1));
        // The second refusal is an answer, and goes to the client.
        let told = rig.redirected(FROM_MESH, &refusal(second));
        assert_eq!(ends(&told), (FRONTEND, CLIENT));
        // Without another backend, the client gets the first refusal.
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &syn);
        rig.redirected(FROM_MESH, &refusal(REMOTE));
        assert_eq!((rig.count("drop_refused"), failures(rig)), (1, 2));
    });
}

/// Such an error may come from a packet filter on the way. The client gets it, and may try again.
#[test]
fn an_error_about_a_connection_is_no_answer() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE, OTHER]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let sent = rig.redirected(FROM_OUTSIDE, &syn);
        let task = ends(&sent).1;
        rig.redirected(FROM_MESH, &unreachable(task.0, &sent));
        assert_eq!(rig.flow(CLIENT, FRONTEND, 6).unwrap().packets_out, 0);
        rig.age(CLIENT, FRONTEND, 6, REPEAT);
        assert_ne!(ends(&rig.redirected(FROM_OUTSIDE, &syn)).1, task);
        assert_eq!((rig.count("retried"), failures(rig)), (1, 1));
    });
}

#[test]
fn a_connection_that_a_tasks_firewall_rejects_counts_as_refused_once() {
    on_rig(|rig| {
        let outcomes = |rig: &Rig| {
            let outcomes = rig.plane.backend_stats(0).outcomes;
            (outcomes.begun, outcomes.refused, outcomes.unanswered)
        };
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let sent = rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, SYN, &[], b""));
        rig.redirected(FROM_MESH, &too_big(ROUTER, &sent));
        assert_eq!(outcomes(rig), (1, 0, 1));

        for _ in 0..2 {
            rig.redirected(FROM_MESH, &unreachable(REMOTE.0, &sent));
            assert_eq!(outcomes(rig), (1, 1, 0));
        }
        assert_eq!(failures(rig), 0, "other clients keep the task");
    });
}

/// The client has to learn that its connection is unknown. It will not repeat a SYN that could go to another backend.
#[test]
fn a_connection_that_the_task_does_not_know_is_no_refusal() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE, OTHER]);
        let lost = tcp(CLIENT, FRONTEND, ACK, &[], b"x");
        let task = ends(&rig.redirected(FROM_OUTSIDE, &lost)).1;
        let told = rig.redirected(FROM_MESH, &tcp(task, CLIENT, RST, &[], b""));
        assert_eq!(ends(&told), (FRONTEND, CLIENT));
        assert_eq!((rig.count("drop_refused"), failures(rig)), (0, 0));
    });
}

#[test]
fn a_connection_that_was_answered_may_be_reset_at_any_time() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE, OTHER]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let task = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        rig.reply(task, CLIENT, SYN | ACK, b"");
        rig.reply(task, CLIENT, RST, b"");
        assert_eq!(rig.count("drop_refused"), 0);
        assert!(rig.plane.live_flows(9).is_empty());
        rig.redirected(FROM_OUTSIDE, &syn);
        assert_eq!((rig.count("retried"), rig.count("new_flow")), (0, 2));
    });
}

#[test]
fn a_refused_datagram_is_the_last_to_that_backend() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE, OTHER]);
        let packet = udp(CLIENT, FRONTEND, b"x");
        let sent = rig.redirected(FROM_OUTSIDE, &packet);
        let task = ends(&sent).1;
        rig.redirected(FROM_MESH, &too_big(ROUTER, &sent));
        let refusal = unreachable(task.0, &sent);
        rig.judged(FROM_MESH, &refusal, DROP, "drop_refused");
        assert_ne!(asks(rig, CLIENT), task);
        assert_eq!(failures(rig), 1);
    });
}
