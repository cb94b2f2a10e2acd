//! Tests of the time between the start of an agent and the takeover of the earlier agent's programs.

use portolan_plane::BackendState;

use super::*;

impl Rig {
    fn caretaker(&self) -> Option<Caretaker> {
        Caretaker::open(self.plane.pins.parent().unwrap()).unwrap()
    }

    /// Returns the tasks that get six new connections.
    fn tasks_in_turn(&mut self, first_port: u16) -> BTreeSet<End> {
        (first_port..first_port + 6).map(|port| self.connect(port)).collect()
    }
}

fn desired(spec: FrontendSpec) -> Frontends {
    Frontends::unit(spec.frontend.clone(), Arc::new(spec))
}

#[test]
fn old_programs_avoid_draining_and_removed_tasks_and_keep_their_flows() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &FAR);
        let open = [1000, 1001, 1002].map(|port| (port, rig.connect(port)));
        let mut caretaker = rig.caretaker().unwrap();
        let mut fewer = spec(Protocol::Tcp, &[REMOTE, OTHER]);
        fewer.backends[1].state = BackendState::Draining;
        caretaker.follow(&desired(fewer)).unwrap();
        assert_eq!(rig.tasks_in_turn(2000), [REMOTE].into());
        for (port, task) in open {
            assert_eq!(rig.send((CLIENT.0, port), ACK), task);
        }

        caretaker.follow(&desired(spec(Protocol::Tcp, &[REMOTE, OTHER]))).unwrap();
        assert_eq!(rig.tasks_in_turn(3000), [REMOTE, OTHER].into());
        caretaker.end().unwrap();
        assert_eq!(rig.tasks_in_turn(4000), FAR.into());
    });
}

#[test]
fn a_late_answer_does_not_bring_a_removed_task_back_for_long() {
    on_rig(|rig| {
        rig.serve(Protocol::Tcp, &[REMOTE, OTHER]);
        let clients = [1000, 1001].map(|port| (CLIENT.0, port));
        let begun = clients.map(|client| (client, rig.send(client, SYN)));
        let mut caretaker = rig.caretaker().unwrap();
        caretaker.follow(&desired(spec(Protocol::Tcp, &[REMOTE]))).unwrap();
        for (client, task) in begun {
            rig.reply(task, client, SYN | ACK, b"");
        }
        caretaker.renew().unwrap();
        assert_eq!(rig.tasks_in_turn(2000), [REMOTE].into());
    });
}

#[test]
fn the_maps_of_another_namespace_get_no_caretaker() {
    only(V4, |rig| {
        let mut host = rig.plane.maps.host.get(&0, 0).unwrap();
        host.netns += 1;
        rig.plane.maps.host.set(0, host, 0).unwrap();
        assert!(rig.caretaker().is_none());
    });
}
