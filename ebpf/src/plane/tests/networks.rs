//! Tests that networks on one node stay apart.

use super::*;

/// Adds a second network, with a task on a link of its own.
fn with_second_network(rig: &mut Rig) {
    link("task2");
    let node_config = &mut rig.plane.node_config;
    node_config.networks.insert(second(), network("lo", 4097, [10, 20, 0, 0], 16));
    node_config.tasks.insert(SECOND_LOCAL.0.into(), task_link(second(), "task2", 1));
    rig.plane.write_node_config().unwrap();
}

fn second() -> NetworkName {
    "second".parse().unwrap()
}

const SECOND_LOCAL: End = ([10, 20, 1, 2], 80);

#[test]
fn a_task_replies_by_its_own_link_and_by_no_other() {
    on_rig(|rig| {
        with_second_network(rig);
        rig.serve(Protocol::Tcp, &[LOCAL, REMOTE]);
        for client in [CLIENT, (CLIENT.0, 1)] {
            let reply = tcp(rig.send(client, SYN), client, SYN | ACK, &[], b"");
            rig.judged_by("task2", FROM_TASK, &reply, DROP, "drop_misdirected");
            rig.redirected(FROM_TASK, &reply);
        }
    });
}

#[test]
fn packets_stay_within_their_network() {
    on_rig(|rig| {
        with_second_network(rig);
        rig.serve(Protocol::Tcp, &[REMOTE]);
        let syn = tcp(CLIENT, FRONTEND, SYN, &[], b"");
        let (_, sent) = rig.run_alone("lo", FROM_OUTSIDE, &syn, 0);
        // The tests' packets have no VNI. The link on which they arrive tells their network.
        let node = host_order(FRONTEND.0.into());
        assert_eq!(rig.run_alone("task2", FROM_MESH, &sent, node).0, DROP);
        // A task's IPv6 address contains its network, so the other network has no such task.
        assert_eq!(rig.count(by_family("drop_misdirected", "drop_gone")), 1);
        let across = tcp(LOCAL, SECOND_LOCAL, ACK, &[], b"");
        rig.judged(FROM_TASK, &across, DROP, "drop_no_back");
        // A link that belongs to no network is ignored.
        link("other");
        assert_eq!(rig.run_by("other", FROM_TASK, &across).0, NEXT);
    });
}

#[test]
fn a_node_that_is_beside_the_subnet_is_answered() {
    const BESIDE: End = ([10, 224, 16, 7], 40000);
    on_rig(|rig| {
        with_second_network(rig);
        let node_config = &mut rig.plane.node_config;
        node_config.networks.get_mut(&second()).unwrap().gateway = BESIDE.0.into();
        node_config.own.insert(ip_of(BESIDE.0));
        rig.plane.write_node_config().unwrap();
        let answer = tcp(SECOND_LOCAL, BESIDE, SYN | ACK, &[], b"");
        assert_eq!(rig.run_by("task2", FROM_TASK, &answer).0, NEXT);
    });
}

#[test]
fn networks_keep_their_places() {
    on_rig(|rig| {
        with_second_network(rig);
        assert_eq!(rig.plane.places, BTreeMap::from([(4096, 1), (4097, 2)]));
        let ingress = rig.plane.node_config.networks.remove(&ingress()).unwrap();
        let tasks = &mut rig.plane.node_config.tasks;
        tasks.retain(|_, task| task.network == second());
        rig.plane.write_node_config().unwrap();
        rig.plane.places.clear();
        rig.plane.adopt_networks().unwrap();
        assert_eq!(rig.plane.places, BTreeMap::from([(4097, 2)]));
        rig.configure(|config| config.networks.insert(super::ingress(), ingress));
        assert_eq!(rig.plane.places, BTreeMap::from([(4096, 1), (4097, 2)]));
    });
}

#[test]
fn a_task_of_a_network_that_is_not_known_is_an_error() {
    on_rig(|rig| {
        rig.plane.node_config.networks.clear();
        let error = rig.plane.write_node_config().unwrap_err();
        assert!(portolan_model::with_causes(&error).ends_with("not on that network"), "{error}");
    });
}
