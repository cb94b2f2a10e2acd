//! Tests of the events that the programs report while someone listens.

use super::*;
use crate::{Program, TaskLocation, TraceEvent, TraceFilter, Tracer, Verdict};

const NODE_2: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 12);

fn all_of_the_client() -> TraceFilter {
    TraceFilter {
        client: ip_of(CLIENT.0),
        client_port: None,
        frontend: None,
        frontend_port: None,
        protocol: None,
    }
}

fn listen(rig: &Rig, filter: TraceFilter) -> Tracer {
    Tracer::start(rig.plane.pins.parent().unwrap(), filter).unwrap()
}

/// Returns the event of a packet at the client's node.
fn told(rig: &mut Rig, tracer: &mut Tracer, program: &str, packet: &[u8]) -> TraceEvent {
    let (verdict, after) = rig.run(program, packet);
    let mut events: Vec<_> = std::iter::from_fn(|| tracer.next_event()).collect();
    // The rig also plays the task's node, which gets clients' packets last and replies first.
    let event = if program == FROM_MESH { events.pop() } else { events.drain(..1).next() };
    let event = event.expect("an event");
    assert!(events.len() <= 1, "{events:?}");
    if verdict == REDIRECT && !event.icmp_error {
        // The client's node does not know the port under which a task sees another task.
        let (from, to) = as_ends(event.after);
        assert_eq!(
            (if from.0 == LOCAL.0 && to == REMOTE { shifted(from) } else { from }, to),
            ends(&after)
        );
    }
    event
}

fn as_ends(ends: crate::Ends) -> (End, End) {
    [ends.from, ends.to].map(|end| (as_ipv4(end.ip()), end.port())).into()
}

fn left(event: &TraceEvent) -> &'static str {
    match event.verdict {
        Verdict::Left(reason) => reason.map_or("", |counter| counter.name),
        ref other => panic!("{other:?}"),
    }
}

fn dropped(event: &TraceEvent) -> &'static str {
    match event.verdict {
        Verdict::Dropped(Some(counter)) => counter.name,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn a_flow_through_the_tunnel_is_told_there_and_back() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let mut tracer = listen(rig, all_of_the_client());
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &syn);
        assert_eq!(
            (event.program, event.link.as_str(), event.protocol),
            (Program::FromOutside, "lo", Some(Protocol::Tcp))
        );
        assert_eq!(as_ends(event.before), (CLIENT, FRONTEND));
        assert_eq!(as_ends(event.after), (CLIENT, REMOTE));
        assert_eq!(
            (event.length, event.tcp_flags, event.first),
            ((syn.len() - IP) as u32, SYN, true)
        );
        assert!(event.at.as_secs().abs_diff(now.cast_unsigned()) <= 2);
        let Verdict::Forwarded { target, location } = event.verdict else {
            panic!("{event:?}");
        };
        let spec = spec(Protocol::Tcp, &[REMOTE]);
        assert_eq!(location, TaskLocation::Tunnel(NODE_2));
        assert_eq!(
            (target.service, target.name, target.task.as_str()),
            (
                spec.service_name.clone(),
                spec.backends[0].name.clone(),
                spec.backends[0].task.as_str()
            )
        );

        let reply = tcp(REMOTE, CLIENT, SYN | ACK, &[], b"");
        let event = told(rig, &mut tracer, FROM_MESH, &reply);
        assert_eq!(as_ends(event.before), (REMOTE, CLIENT));
        assert_eq!(as_ends(event.after), (FRONTEND, CLIENT));
        assert!(event.first);
        assert!(
            matches!(event.verdict, Verdict::GivenBack { location: TaskLocation::Tunnel(NODE_2), ref target } if target.name == spec.backends[0].name)
        );
        let more = tcp(CLIENT, FRONTEND, ACK, &[], b"more");
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &more);
        assert!(!event.first && matches!(event.verdict, Verdict::Forwarded { .. }));
        assert_eq!(tracer.lost().unwrap(), 0);
    });
}

#[test]
fn a_local_task_is_told_without_a_tunnel() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[LOCAL]);
        let mut tracer = listen(rig, all_of_the_client());
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"x"));
        assert_eq!((event.protocol, event.tcp_flags), (Some(Protocol::Udp), 0));
        assert!(matches!(event.verdict, Verdict::Forwarded { location: TaskLocation::Here, .. }));
        let event = told(rig, &mut tracer, FROM_TASK, &udp(LOCAL, CLIENT, b"x"));
        assert_eq!(event.program, Program::FromTask);
        assert_eq!(as_ends(event.after), (FRONTEND, CLIENT));
        assert!(matches!(event.verdict, Verdict::GivenBack { location: TaskLocation::Here, .. }));
    });
}

#[test]
fn a_task_that_calls_a_service_is_a_client() {
    only(V4, |rig| {
        let mut spec = spec(Protocol::Tcp, &[(REMOTE.0, 0)]);
        let vip = (VIP, 80);
        spec.frontend.address = FrontendAddress::Vip(ingress(), vip.0.into());
        spec.frontend.port = 0;
        rig.upsert(&spec);
        let caller = (LOCAL.0, 50_000);
        let filter = |port| TraceFilter {
            client: LOCAL.0.into(),
            frontend: Some(vip.0.into()),
            frontend_port: Some(port),
            ..all_of_the_client()
        };
        let syn = tcp(caller, vip, SYN, &[], b"");
        let mut tracer = listen(rig, filter(81));
        rig.run(FROM_TASK, &syn);
        assert_eq!(tracer.next_event(), None, "of another frontend");
        drop(tracer);
        let mut tracer = listen(rig, filter(vip.1));
        let event = told(rig, &mut tracer, FROM_TASK, &syn);
        assert_eq!(as_ends(event.after), (caller, REMOTE));
        assert!(matches!(
            event.verdict,
            Verdict::Forwarded { location: TaskLocation::Tunnel(NODE_2), .. }
        ));
        let reply = tcp(REMOTE, shifted(caller), SYN | ACK, &[], b"");
        let event = told(rig, &mut tracer, FROM_MESH, &reply);
        assert_eq!(as_ends(event.after), (vip, caller));
        assert!(matches!(
            event.verdict,
            Verdict::GivenBack { location: TaskLocation::Tunnel(NODE_2), .. }
        ));
    });
}

#[test]
fn the_tasks_node_tells_its_part() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let mut tracer = listen(rig, all_of_the_client());
        let node = Ipv4Addr::from(FRONTEND.0);
        rig.send(CLIENT, SYN);
        let told = std::iter::from_fn(|| tracer.next_event()).last().unwrap();
        assert_eq!(told.program, Program::FromMesh);
        assert_eq!(as_ends(told.before), (CLIENT, FRONTEND));
        assert_eq!(as_ends(told.after), (CLIENT, REMOTE));
        assert_eq!((told.verdict, told.first), (Verdict::Delivered { node }, true));

        let reply = tcp(REMOTE, CLIENT, SYN | ACK, &[], b"");
        rig.run_alone("lo", FROM_TASK, &reply, 0);
        let told = tracer.next_event().unwrap();
        assert_eq!(as_ends(told.before), (REMOTE, CLIENT));
        assert_eq!(as_ends(told.after), (FRONTEND, CLIENT));
        assert_eq!((told.verdict, told.first), (Verdict::SentBack { node }, true));
    });
}

#[test]
fn packets_left_to_the_relay_have_a_reason() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[]);
        let mut tracer = listen(rig, all_of_the_client());
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &syn);
        assert_eq!(left(&event), "to_relay_no_backend");
        assert_eq!(event.before, event.after);

        rig.serve(Protocol::Tcp, &[REMOTE]);
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &as_fragment(&syn));
        assert_eq!(left(&event), "to_relay_fragment");
        let bare = |end: End| (end.0, 0);
        assert_eq!(
            as_ends(event.before),
            (bare(CLIENT), bare(FRONTEND)),
            "a later fragment has no ports"
        );
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &with_options(&syn)[0]);
        assert_eq!((left(&event), event.protocol), ("to_relay_options", Some(Protocol::Tcp)));
    });
}

#[test]
fn drops_are_told_with_the_reason() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let mut tracer = listen(rig, all_of_the_client());
        let reset = tcp(CLIENT, FRONTEND, RST, &[], b"");
        assert_eq!(dropped(&told(rig, &mut tracer, FROM_OUTSIDE, &reset)), "drop_no_flow");
        let reply = tcp(REMOTE, CLIENT, ACK, &[], b"x");
        let own_reply = tcp(LOCAL, CLIENT, ACK, &[], b"x");
        assert_eq!(dropped(&told(rig, &mut tracer, FROM_TASK, &own_reply)), "drop_no_back");
        rig.send(CLIENT, SYN);
        assert_eq!(std::iter::from_fn(|| tracer.next_event()).count(), 2);
        rig.serve(Protocol::Tcp, &[LOCAL]);
        let ack = tcp(CLIENT, FRONTEND, ACK, &[], b"x");
        assert_eq!(left(&told(rig, &mut tracer, FROM_OUTSIDE, &ack)), "ended");
        assert_eq!(dropped(&told(rig, &mut tracer, FROM_MESH, &reply)), "drop_gone");
    });
}

#[test]
fn an_icmp_error_is_told_by_the_flow_that_it_is_about() {
    on_rig(|rig| {
        rig.serve(Protocol::Udp, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &udp(CLIENT, FRONTEND, b"x"));
        let back = rig.redirected(FROM_MESH, &udp(REMOTE, CLIENT, b"x"));
        let mut tracer = listen(rig, all_of_the_client());
        let error = too_big(ROUTER, &back);
        let event = told(rig, &mut tracer, FROM_OUTSIDE, &error);
        assert!(event.icmp_error);
        assert_eq!(as_ends(event.before), (CLIENT, FRONTEND));
        assert_eq!(as_ends(event.after), (CLIENT, REMOTE));
        assert!(matches!(event.verdict, Verdict::Forwarded { .. }));
        let error = too_big(REMOTE.0, &udp(CLIENT, REMOTE, b"x"));
        let event = told(rig, &mut tracer, FROM_MESH, &error);
        assert_eq!((event.before.from, event.after.from), (REMOTE.at(), FRONTEND.at()));
    });
}

#[test]
fn only_what_is_asked_for_is_told() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let reply = tcp(REMOTE, CLIENT, SYN | ACK, &[], b"");
        let ssh = tcp(CLIENT, (FRONTEND.0, 22), SYN, &[], b"");
        let mut seen = |filter: TraceFilter| {
            let mut tracer = listen(rig, filter);
            for (program, packet) in
                [(FROM_OUTSIDE, &syn), (FROM_MESH, &reply), (FROM_OUTSIDE, &ssh)]
            {
                rig.run(program, packet);
            }
            // The task's node reports events too.
            let events = std::iter::from_fn(|| tracer.next_event());
            let client_side = |event: &TraceEvent| {
                !matches!(event.verdict, Verdict::Delivered { .. } | Verdict::SentBack { .. })
            };
            events.filter(client_side).count()
        };
        let any = all_of_the_client();
        let client = |ip: &str| TraceFilter { client: ip.parse().unwrap(), ..any };
        let client_port = |port| TraceFilter { client_port: Some(port), ..any };
        let frontend = |ip: [u8; 4], port| TraceFilter {
            frontend: Some(ip_of(ip)),
            frontend_port: Some(port),
            ..any
        };
        let protocol = |protocol| TraceFilter { protocol: Some(protocol), ..any };
        assert_eq!(seen(any), 2, "not what is not ours");
        assert_eq!(seen(client("10.77.0.98")), 0);
        assert_eq!(seen(client_port(CLIENT.1)), 2);
        assert_eq!(seen(client_port(1)), 0);
        assert_eq!(seen(frontend(FRONTEND.0, FRONTEND.1)), 2);
        assert_eq!(seen(frontend(FRONTEND.0, 22)), 1, "named, it is told");
        assert_eq!(seen(frontend([10, 77, 0, 12], FRONTEND.1)), 0);
        assert_eq!(seen(protocol(Protocol::Tcp)), 2);
        assert_eq!(seen(protocol(Protocol::Udp)), 0);
    });
}

#[test]
fn nothing_is_told_when_nobody_listens() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        drop(listen(rig, all_of_the_client()));
        rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        // Events that one listener did not read are not for the next one.
        let unread = listen(rig, all_of_the_client());
        rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        drop(unread);
        let mut tracer = listen(rig, all_of_the_client());
        assert_eq!(tracer.next_event(), None);
        rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        assert!(tracer.next_event().is_some());
        // This listener was killed. Its lease is over, and the next packet switches the reports
        // off.
        tracer.set(1).unwrap();
        rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        assert_eq!(tracer.next_event(), None);
        assert_eq!(tracer.traced.get(&0, 0).unwrap().until, 0);
    });
}

#[test]
fn lost_events_are_counted() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.send(CLIENT, SYN);
        let mut tracer = listen(rig, all_of_the_client());
        let data = tcp(CLIENT, (FRONTEND.0, 8080), ACK, &[], b"x");
        // The buffer has a megabyte. An event has 120 bytes, and 8 more before it.
        for _ in 0..14_000 {
            rig.run_alone("lo", FROM_OUTSIDE, &data, 0);
        }
        let read = std::iter::from_fn(|| tracer.next_event()).count();
        let lost = tracer.lost().unwrap();
        assert_eq!(read as u64 + lost, 14_000);
        assert!(lost > 0, "{read} fitted");
        assert_eq!(rig.count("trace_lost"), lost);
        assert_eq!(listen(rig, all_of_the_client()).lost().unwrap(), 0);
    });
}
