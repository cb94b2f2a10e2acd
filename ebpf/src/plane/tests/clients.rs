//! Tests of bans and limits with packets that no ordinary client sends.

use portolan_plane::{BanList, Clients};

use super::*;

fn limit_to_two(rig: &mut Rig) {
    let mut limited = spec(Protocol::Tcp, &[REMOTE]);
    limited.policy.limits.connections = Some(2);
    rig.upsert(&limited);
    rig.adopt();
}

fn dropped(rig: &mut Rig, port: u16, flags: u8, counter: &str) {
    rig.judged(FROM_OUTSIDE, &tcp((CLIENT.0, port), FRONTEND, flags, &[], b""), DROP, counter);
}

#[test]
fn only_completed_handshakes_count_against_a_limit() {
    on_rig(|rig| {
        limit_to_two(rig);
        (1..=10).for_each(|port| _ = rig.open(port));
        rig.sweep();
        (1..=2).for_each(|port| _ = rig.send((CLIENT.0, port), ACK));
        dropped(rig, 3, ACK, "drop_limited");
        dropped(rig, 11, SYN, "drop_limited");
        rig.reply(REMOTE, (CLIENT.0, 1), RST | ACK, b"");
        rig.send((CLIENT.0, 3), ACK);
        // This flow vanishes without an end.
        rig.forget((CLIENT.0, 2), FRONTEND, 6);
        rig.sweep();
        rig.connect(12);
    });
}

#[test]
fn a_flood_is_counted_and_does_not_lift_a_limit() {
    on_rig(|rig| {
        limit_to_two(rig);
        rig.plane.maps.pace.set(0, crate::layout::Pace::default(), 0).unwrap();
        for port in 1..=2 {
            rig.connect(port);
            assert!(rig.flow((CLIENT.0, port), FRONTEND, 6).is_none());
            rig.reply(REMOTE, (CLIENT.0, port), ACK, b"x");
        }
        dropped(rig, 3, SYN, "drop_limited");
        rig.sweep();
        let client = &rig.plane.clients().unwrap()[0];
        assert_eq!((client.open, client.attempts, client.refused), (2, 3, 1));
    });
}

#[test]
fn a_banned_client_that_ignores_resets_reaches_no_task() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        rig.connect(1);
        rig.open(2);
        rig.connect(3);
        rig.forget((CLIENT.0, 3), FRONTEND, 6);
        let ban = |end| Arc::new(BanList::new([(ip_of(CLIENT.0).into(), end)], &Clients::none()));
        rig.plane.set_bans(&ban(u64::MAX)).unwrap();
        rig.sweep();
        rig.judged(FROM_MESH, &tcp(REMOTE, (CLIENT.0, 3), ACK, &[], b"x"), DROP, "drop_banned");
        for (port, flags) in [(1, ACK), (2, ACK), (3, ACK), (1, SYN), (4, SYN)] {
            dropped(rig, port, flags, "drop_banned");
        }
        rig.plane.set_bans(&ban(1)).unwrap();
        rig.connect(5);
    });
}
