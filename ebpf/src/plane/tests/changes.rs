//! Tests of changes, and of packets that arrive during a change or after it.

use super::*;
use crate::layout::{CLOSED, Chunk, ChunkKey, FrontendValue, SlotKey};

impl Rig {
    fn frontend(&self) -> FrontendValue {
        let served = self.plane.served.values().next().unwrap();
        let key = served::key(&served.spec.frontend).unwrap();
        self.plane.maps.frontends.get(&key, 0).unwrap()
    }

    fn slots(&self) -> usize {
        self.plane.maps.slots.keys().count()
    }

    fn chunks(&self) -> usize {
        self.plane.maps.chunks.keys().count()
    }
}

/// A program may have read the frontend before it changed.
#[test]
fn the_old_choice_stays_until_no_program_can_be_on_its_way_there() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let before = rig.frontend();
        rig.serve(Protocol::Tcp, &FAR[..2]);
        let slot = SlotKey { frontend: before.id, generation: before.generation, slot: 0 };
        assert!(rig.plane.maps.slots.get(&slot, 0).is_ok());
        rig.sweep();
        assert!(rig.plane.maps.slots.get(&slot, 0).is_err());
        assert_eq!(rig.slots(), 2);
    });
}

#[test]
fn a_removed_frontend_leaves_nothing_that_the_next_one_could_lose() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        rig.serve(Protocol::Tcp, &FAR[..2]);
        let frontend = spec(Protocol::Tcp, &[]).frontend;
        rig.plane.remove(&frontend).unwrap();
        assert_eq!((rig.slots(), rig.chunks()), (0, 0));
        rig.serve(Protocol::Tcp, &FAR);
        rig.sweep();
        assert_eq!(rig.slots(), 3);
    });
}

/// An earlier agent may have been killed after it wrote a choice, and before it removed the old
/// one.
#[test]
fn the_next_agent_removes_unused_backends() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let kept = (rig.slots(), rig.chunks());
        let FrontendValue { id, generation, .. } = rig.frontend();
        for (frontend, generation) in [(id, generation + 1), (id + 7, 1)] {
            let slot = SlotKey { frontend, generation, slot: 0 };
            rig.plane.maps.slots.insert(slot, 0, 0).unwrap();
            let chunk = ChunkKey { frontend, generation, number: 0 };
            let chunks = &mut rig.plane.maps.chunks;
            chunks.insert(chunk, Chunk { backends: [0; 64] }, 0).unwrap();
        }
        rig.adopt();
        assert_eq!((rig.slots(), rig.chunks()), kept);
    });
}

/// Otherwise the address would be open to everyone.
#[test]
fn a_virtual_address_of_a_network_that_this_node_is_not_on_is_reached_from_none() {
    on_rig(|rig| {
        let vip = [10, 9, 0, 9];
        let mut served = spec(Protocol::Tcp, &[REMOTE]);
        served.frontend.port = 0;
        served.frontend.address = FrontendAddress::Vip("back".parse().unwrap(), IpAddr::from(vip));
        rig.upsert(&served);
        let (verdict, _) = rig.run(FROM_OUTSIDE, &tcp(CLIENT, (vip, 0), SYN, &[], b""));
        assert_eq!((verdict, rig.count("to_relay_no_backend")), (NEXT, 0));
    });
}

/// Anyone can send a FIN or a RST with a client's address.
#[test]
fn a_client_ends_a_connection_only_as_its_task_would_let_it() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let is_closed = |rig: &Rig| {
            let flows = [rig.flow(CLIENT, FRONTEND, 6), rig.flow(REMOTE, CLIENT, 6)];
            let closed = flows.map(|flow| flow.unwrap().state & CLOSED != 0);
            assert_eq!(closed[0], closed[1], "both nodes agree");
            closed[0]
        };
        rig.send(CLIENT, SYN);
        // Every packet of the tests has sequence number 1 and acknowledges 2. The task expects 2
        // next.
        rig.reply(REMOTE, CLIENT, SYN | ACK, b"");
        for flags in [RST, FIN | ACK] {
            rig.redirected(FROM_OUTSIDE, &tcp(CLIENT, FRONTEND, flags, &[], b"blind"));
            assert!(!is_closed(rig));
        }
        let mut expected = tcp(CLIENT, FRONTEND, RST, &[], b"");
        set_sequence(&mut expected, 2);
        rig.redirected(FROM_OUTSIDE, &expected);
        assert!(is_closed(rig));
    });
}

#[test]
fn a_connection_is_over_when_both_ends_have_closed_it() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let state = |rig: &Rig| rig.flow(CLIENT, FRONTEND, 6).unwrap().state & CLOSED;
        rig.open(CLIENT.1);
        // The FIN has sequence number 1, so 2 acknowledges it.
        rig.send(CLIENT, FIN | ACK);
        rig.reply(REMOTE, CLIENT, ACK, b"more");
        assert_eq!(state(rig), 0, "half closed");
        rig.reply(REMOTE, CLIENT, FIN | ACK, b"");
        assert_eq!(state(rig), CLOSED);
    });
}

/// Ends that send no data for weeks may check on each other with keepalives.
#[test]
fn a_keepalive_keeps_a_connection_from_being_forgotten() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let ways = [(CLIENT, FRONTEND), (REMOTE, CLIENT)];
        let is_silent = |rig: &Rig| ways.map(|(from, to)| rig.flow(from, to, 6).unwrap().seen == 1);
        rig.open(CLIENT.1);
        for (program, from, to) in [(FROM_OUTSIDE, CLIENT, FRONTEND), (FROM_MESH, REMOTE, CLIENT)] {
            for (from, to) in ways {
                let flow = rig.flow(from, to, 6).unwrap();
                rig.put(from, to, 6, Flow { seen: 1, ..flow });
            }
            rig.redirected(program, &tcp(from, to, ACK, &[], b""));
            assert_eq!(is_silent(rig), [false; 2], "{program}");
        }
    });
}
