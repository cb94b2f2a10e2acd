//! Tests of clients that wait for a task.

use portolan_plane::{Held, Hold};

use super::*;

fn serve(rig: &mut Rig, hold: Hold, backends: &[End]) {
    let mut held = spec(Protocol::Tcp, backends);
    held.policy.hold = hold;
    rig.upsert(&held);
}

fn held(rig: &Rig) -> Held {
    rig.plane.stats().frontends[0].held
}

#[test]
fn a_syn_is_dropped_until_a_task_comes_or_the_time_is_over() {
    on_rig(|rig| {
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        serve(rig, Hold::Until(u64::MAX >> 24), &[]);
        rig.adopt();
        for _ in 0..2 {
            rig.judged(FROM_OUTSIDE, &syn, DROP, "drop_held");
        }
        assert_eq!(held(rig), Held { total: 1, waiting: 1 });
        serve(rig, Hold::Until(1), &[]);
        rig.judged(FROM_OUTSIDE, &syn, NEXT, "to_relay_no_backend");
        serve(rig, Hold::Armed, &[REMOTE]);
        rig.redirected(FROM_OUTSIDE, &syn);
        assert_eq!(held(rig), Held { total: 1, waiting: 0 });
    });
}

#[test]
fn a_client_that_has_long_tried_a_dead_task_is_not_given_up_in_its_next_pause() {
    on_rig(|rig| {
        serve(rig, Hold::Armed, &[REMOTE]);
        rig.send(CLIENT, SYN);
        rig.age(CLIENT, FRONTEND, 6, Duration::from_secs(8));
        serve(rig, Hold::Until(u64::MAX >> 24), &[]);
        rig.judged(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, SYN, &[], b""), DROP, "drop_held");
        let (_, client) = rig.plane.maps.held.iter().flatten().next().unwrap();
        for (seconds, waiting) in [(16, 1), (40, 0)] {
            rig.plane.count_lost_clients(client.last + seconds * 1_000_000_000);
            assert_eq!(held(rig).waiting, waiting, "after {seconds} s");
        }
    });
}

#[test]
fn the_first_three_refusals_of_the_last_task_are_hidden() {
    on_rig(|rig| {
        serve(rig, Hold::Armed, &[REMOTE]);
        for _ in 0..3 {
            let task = rig.send(CLIENT, SYN);
            rig.judged(FROM_MESH, &tcp(task, CLIENT, RST | ACK, &[], b""), DROP, "drop_refused");
        }
        let task = rig.send(CLIENT, SYN);
        rig.reply(task, CLIENT, RST | ACK, b"");
    });
}
