//! Tests of the time that tasks take to accept connections, and of the number of entries in the
//! flow table.

use super::*;

const MS: u64 = 1_000_000;

#[test]
fn the_time_that_a_task_takes_to_accept_is_counted_once() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let task = ends(&rig.redirected(FROM_OUTSIDE, &syn)).1;
        assert_eq!(rig.plane.stats().connect_times.count, 0);
        let flow = rig.flow(CLIENT, FRONTEND, 6).unwrap();
        rig.put(CLIENT, FRONTEND, 6, Flow { created: flow.created - 330 * MS, ..flow });
        for flags in [SYN | ACK, SYN | ACK, ACK] {
            rig.reply(task, CLIENT, flags, b"");
        }
        let times = rig.plane.stats().connect_times;
        assert_eq!(times.count, 1);
        assert!(times.sum >= Duration::from_millis(330), "{times:?}");
        // The bounds are 5, 10, 20, 40, 80, 160, 320 ms and so on.
        assert_eq!((times.within[6], times.within[9]), (0, 1), "{times:?}");
    });
}

#[test]
fn a_sweep_counts_the_entries_of_the_flow_table() {
    on_rig_with(&[("flows", 4096), ("opening", 1024)], |rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = |port| tcp((CLIENT.0, port), FRONTEND, SYN, &[], b"");
        let task = ends(&rig.redirected(FROM_OUTSIDE, &syn(1))).1;
        rig.reply(task, (CLIENT.0, 1), SYN | ACK, b"");
        rig.send((CLIENT.0, 1), ACK);
        rig.redirected(FROM_OUTSIDE, &syn(2));
        rig.sweep();
        // The rig plays the client's node and the task's, and each has an entry.
        assert_eq!(rig.plane.flow_table(), [("opening", 2, 1024), ("flows", 2, 4096)]);
    });
}

#[test]
fn sweeps_notice_the_first_flow_after_a_quiet_time() {
    const HOUR: u64 = 3_600_000 * MS;
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let entries = |rig: &Rig| rig.plane.flow_table().iter().map(|table| table.1).sum::<usize>();
        for port in [1, 2] {
            for _ in 0..3 {
                rig.sweep();
                assert_eq!(entries(rig), 0);
            }
            rig.send((CLIENT.0, port), SYN);
            // The rig plays the client's node and the task's, and each has an entry.
            assert_eq!(rig.count("new_flow_to_task"), u64::from(port));
            rig.sweep();
            assert_eq!(entries(rig), 2);
            rig.sweep_at(sweep::now() + HOUR);
        }
    });
}

#[test]
fn a_table_of_closed_connections_is_not_read_every_second() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.send(CLIENT, SYN);
        for flags in [SYN | ACK, RST] {
            rig.reply(REMOTE, CLIENT, flags, b"");
        }
        let closed = sweep::now();
        let seen_after = |rig: &mut Rig, seconds: u64| {
            rig.sweep_at(closed + seconds * 1000 * MS);
            rig.plane.flow_table()[0].1
        };
        assert_eq!(seen_after(rig, 40), 2);
        rig.forget(CLIENT, FRONTEND, 6);
        assert_eq!(seen_after(rig, 41), 2, "the table was not read");
        assert_eq!(seen_after(rig, 61), 1);
        assert_eq!(seen_after(rig, 62), 0, "the last entry has expired");
    });
}

#[test]
fn sweeps_wait_unless_something_depends_on_them() {
    on_rig_with(&[("flows", 64)], |rig| {
        let needs_sweep_after = |rig: &mut Rig, change: &dyn Fn(&mut Rig)| {
            rig.serve(Protocol::Tcp, &[REMOTE]);
            rig.sweep();
            change(rig);
            rig.plane.needs_sweep()
        };
        let connect = |rig: &mut Rig, ports: std::ops::Range<u16>| {
            for port in ports {
                rig.send((CLIENT.0, port), SYN);
            }
        };
        assert!(!needs_sweep_after(rig, &|rig| connect(rig, 1..5)));
        assert!(needs_sweep_after(rig, &|rig| connect(rig, 5..40)), "the table may be full");
        let [mut idle, mut least] = [(); 2].map(|()| spec(Protocol::Tcp, &[REMOTE]));
        idle.policy.tcp_idle_ms = Some(60_000);
        least.policy.balancing = portolan_model::Balancing::LeastConnections;
        let frontend = idle.frontend.clone();
        for spec in [idle, least].map(Arc::new) {
            assert!(needs_sweep_after(rig, &|rig| rig.plane.upsert(&spec).unwrap()), "{spec:?}");
        }
        assert!(!needs_sweep_after(rig, &|_| ()));
        assert!(needs_sweep_after(rig, &|rig| rig.plane.remove(&frontend).unwrap()));
    });
}
