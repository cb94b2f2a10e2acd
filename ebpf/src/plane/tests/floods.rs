//! Tests of floods: more new flows than there is room for, from addresses that exist or not.

use super::*;
use crate::layout::Pace;

/// Sizes that a test can fill.
const SIZES: [(&str, u32); 2] = [("flows", 4096), ("opening", 1024)];

fn flood(rig: &mut Rig, flags: u8, count: u32) {
    for number in 0..count {
        let [_, _, high, low] = number.to_be_bytes();
        let from = ([198, 18, high, low], 9);
        rig.run(FROM_OUTSIDE, &tcp(from, FRONTEND, flags, &[], b""));
    }
}

#[test]
fn established_flows_outlive_a_flood() {
    on_rig_with(&SIZES, |rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let before: Vec<End> = (1..100).map(|port| rig.connect(port)).collect();
        for flags in [SYN, ACK] {
            flood(rig, flags, 20_000);
        }
        for (port, task) in (1..).zip(before) {
            let client = (CLIENT.0, port);
            let data = tcp(client, FRONTEND, ACK, &[], b"x");
            assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &data)).1, task);
            rig.reply(task, client, ACK, b"y");
        }
        let known = |map: &crate::maps::Hash<Tuple, Flow>| map.keys().count();
        assert_eq!(known(&rig.plane.maps.flows), 2 * 99);
        assert!(known(&rig.plane.maps.opening) <= 1024);
    });
}

/// Opens a connection from this port. The task closes it first, as web servers do.
fn come_and_go(rig: &mut Rig, port: u16) {
    let (client, task) = ((CLIENT.0, port), rig.connect(port));
    rig.reply(task, client, FIN | ACK, b"");
    rig.send(client, FIN | ACK);
    rig.reply(task, client, ACK, b"");
}

#[test]
fn quiet_connections_outlive_many_short_ones() {
    on_rig_with(&[("flows", 1024), ("opening", 1024)], |rig| {
        rig.serve(Protocol::Tcp, &FAR);
        // Let all flows get entries, as on a larger node.
        rig.plane.maps.pace.set(0, Pace { calm: u32::MAX, ..Pace::default() }, 0).unwrap();
        (1000..3000).for_each(|port| come_and_go(rig, port));
        let quiet: Vec<End> = (1..=20).map(|port| rig.connect(port)).collect();
        (3000..5000).for_each(|port| come_and_go(rig, port));
        for (port, task) in (1..).zip(quiet) {
            let client = (CLIENT.0, port);
            rig.reply(task, client, ACK, b"y");
            let data = tcp(client, FRONTEND, ACK, &[], b"x");
            assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &data)).1, task);
        }
        assert_eq!(rig.plane.maps.flows.keys().count(), 2 * 20);
    });
}

#[test]
fn late_packets_of_a_closed_connection_reach_its_task() {
    on_rig_with(&SIZES, |rig| {
        rig.serve(Protocol::Tcp, &FAR);
        for port in 1..=30 {
            come_and_go(rig, port);
            let client = (CLIENT.0, port);
            let task = rig.flow(client, FRONTEND, 6).unwrap();
            let late = tcp(client, FRONTEND, FIN | ACK, &[], b"");
            let to = ends(&rig.redirected(FROM_OUTSIDE, &late)).1;
            assert_eq!(address(ip_of(to.0)), task.ip);
            rig.reply(to, client, ACK, b"");
        }
    });
}

/// The task acknowledges a request at once, and answers it after half an hour. Nobody answers the acknowledgement.
#[test]
fn a_connection_that_waits_for_its_task_is_kept() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.connect(CLIENT.1);
        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, ACK, &[], b"a long query"));
        rig.reply(REMOTE, CLIENT, ACK, b"");
        rig.sweep_at(sweep::now() + 1800 * 1_000_000_000);
        rig.reply(REMOTE, CLIENT, ACK, b"the result");
        // A client that does not acknowledge data for so long is gone.
        rig.sweep_at(sweep::now() + 1800 * 1_000_000_000);
        assert!(rig.flow(CLIENT, FRONTEND, 6).is_none());
    });
}

#[test]
fn silent_connections_leave_a_full_table_sooner() {
    on_rig_with(&[("flows", 64)], |rig| {
        const HOUR: u64 = 3600 * 1_000_000_000;
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let silent_for = |rig: &mut Rig, hours| {
            // The first sweep counts the entries.
            for _ in 0..2 {
                rig.sweep_at(sweep::now() + hours * HOUR);
            }
            rig.plane.maps.flows.keys().count()
        };
        for port in 1..=20 {
            rig.connect(port);
        }
        assert_eq!(silent_for(rig, 3), 40);
        assert!(!rig.plane.was_nearly_full());
        for port in 21..=30 {
            rig.connect(port);
        }
        assert_eq!(silent_for(rig, 2), 60);
        assert!(rig.plane.was_nearly_full());
        assert_eq!(silent_for(rig, 3), 0);
    });
}

/// The Maglev table places these connections, and needs no entry.
#[test]
fn connections_can_be_made_in_a_flood() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let mut tasks = BTreeSet::new();
        for port in 1..=30 {
            flood(rig, SYN, 5000);
            let client = (CLIENT.0, port);
            let syn = tcp(client, FRONTEND, SYN, &[], b"");
            let task = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
            rig.reply(task, client, SYN | ACK, b"");
            // The client is far away, so more packets of the flood arrive first.
            flood(rig, SYN, 5000);
            let data = tcp(client, FRONTEND, ACK, &[], b"GET /");
            assert_eq!(ends(&rig.redirected(FROM_OUTSIDE, &data)).1, task);
            rig.reply(task, client, ACK, b"OK");
            let established = tuple(client, FRONTEND, 6);
            assert!(rig.plane.maps.flows.get(&established, 0).is_ok());
            tasks.insert(task);
        }
        // The clients' addresses decide in a flood, so they need not reach all tasks.
        assert!(tasks.len() > 1, "{tasks:?}");
    });
}

/// Packets for ports of other software cost one lookup and begin no flow.
#[test]
fn only_published_ports_are_looked_up() {
    on_rig(|rig| {
        let words = |rig: &Rig| {
            let words = rig.plane.maps.published.iter();
            words.map(|word| word.unwrap().count_ones()).sum::<u32>()
        };
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.serve(Protocol::Udp, &[REMOTE]);
        assert_eq!(words(rig), 2);
        // Publish the same port once more, at one address.
        let mut one = spec(Protocol::Tcp, &[LOCAL]);
        one.frontend.address = FrontendAddress::Ip(ip_of(FRONTEND.0));
        rig.upsert(&one);
        rig.plane.remove(&one.frontend).unwrap();
        rig.send(CLIENT, SYN);
        rig.plane.remove(&spec(Protocol::Tcp, &[]).frontend).unwrap();
        assert_eq!(words(rig), 1);
        let data = tcp(CLIENT, FRONTEND, ACK, &[], b"x");
        assert_eq!(rig.run(FROM_OUTSIDE, &data), (NEXT, data));
    });
}

#[test]
fn a_quiet_port_keeps_its_entries_and_its_round_robin_beside_a_flooded_one() {
    on_rig_with(&SIZES, |rig| {
        let mut quiet = spec(Protocol::Tcp, &FAR);
        quiet.frontend.port += 1;
        rig.upsert(&quiet);
        rig.serve(Protocol::Tcp, &FAR);
        let (to, mut tasks) = ((FRONTEND.0, quiet.frontend.port), BTreeSet::new());
        for port in 1..=FAR.len() as u16 {
            for from in 0..500 {
                rig.run(
                    FROM_OUTSIDE,
                    &tcp(([198, 18, 0, port as u8], 1000 + from), FRONTEND, SYN, &[], b""),
                );
            }
            rig.redirected(FROM_OUTSIDE, &tcp((CLIENT.0, port), to, SYN, &[], b""));
            tasks.insert(rig.flow((CLIENT.0, port), to, 6).unwrap().ip);
        }
        assert_eq!(tasks.len(), FAR.len());
        assert_eq!(rig.plane.flooded().unwrap(), [spec(Protocol::Tcp, &[]).frontend].into());
        assert!(rig.plane.flooded_at(sweep::now() + 21_000_000_000).unwrap().is_empty());
    });
}

#[test]
fn a_flood_to_a_local_task_evicts_no_handshake_of_another_port() {
    on_rig_with(&[("flows", 4096), ("opening", 4096), ("flood_ring", 2048)], |rig| {
        let mut quiet = spec(Protocol::Tcp, &[REMOTE]);
        quiet.frontend.port += 1;
        rig.upsert(&quiet);
        rig.serve(Protocol::Tcp, &[LOCAL]);
        let to = (FRONTEND.0, quiet.frontend.port);
        rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, to, SYN, &[], b""));
        flood(rig, SYN, 30_000);
        assert!(rig.flow(CLIENT, to, 6).is_some());
    });
}

#[test]
fn connections_in_a_flood_avoid_an_ejected_task() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let closed = rig.send(CLIENT, SYN);
        rig.run(FROM_MESH, &tcp(closed, CLIENT, RST | ACK, &[], b""));
        rig.plane.maps.pace.set(0, Pace::default(), 0).unwrap();
        assert!((1..=30).all(|port| rig.connect(port) != closed));
    });
}
