//! Tests that processes of the node are served while agents come and go.

use std::sync::mpsc;

use portolan_testbed::{detach_link, wait_until};

use super::*;

const FRONTEND: &str = "127.0.0.1:8080";

/// The kernel detaches a program a little after its pin is removed.
fn wait_until_closed() {
    let error =
        wait_until(Duration::from_secs(5), "the port is closed", || Ok(dial(FRONTEND).err()));
    assert_eq!(error.unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
}

/// A connection is refused if no program is attached for a moment.
#[test]
fn no_connection_fails_while_agents_come_and_go() {
    on_host(|host| {
        let task = listen(TASKS[0], 80);
        host.serve(Protocol::Tcp, &TASKS[..1]);
        let hooks = host.hooks();
        let (connected, connections) = mpsc::channel();
        let client = thread::spawn(move || {
            while connected.send(()).is_ok() {
                let stream = dial(FRONTEND).unwrap();
                assert_eq!(stream.peer_addr().unwrap().to_string(), FRONTEND);
                accepted(&task);
            }
        });
        for _ in 0..5 {
            host.plane = open(&host.pins);
            host.configure();
            connections.try_iter().count();
            assert_eq!(connections.iter().take(20).count(), 20);
        }
        drop(connections);
        client.join().unwrap();
        assert_eq!(host.hooks(), hooks);
    });
}

#[test]
fn programs_stay_attached_until_all_pins_are_removed() {
    on_host(|host| {
        let _task = listen(TASKS[0], 80);
        host.serve(Protocol::Tcp, &TASKS[..1]);
        let pin = host.pins.join(ABI).join("connect4");
        detach_link(&pin).unwrap();
        wait_until_closed();
        host.configure();
        assert_eq!(host.plane.take_detached(), [pin.as_path()]);
        dial(FRONTEND).unwrap();
        // The pin exists, but its program is not attached to this call.
        fs::rename(pin.with_file_name("getpeername6"), &pin).unwrap();
        wait_until_closed();
        host.configure();
        dial(FRONTEND).unwrap();
        pins::remove_all(&host.pins).unwrap();
        wait_until_closed();
    });
}

/// A user may set `--bpf-dir` to `/sys/fs/bpf` itself.
#[test]
fn pins_of_other_programs_stay() {
    on_host(|host| {
        let others = ["cilium", "vpn", "docker-v1"].map(|name| host.pins.join(name).join("flows"));
        for pin in &others {
            fs::create_dir(pin.parent().unwrap()).unwrap();
            fs::hard_link(host.pins.join(ABI).join("peers"), pin).unwrap();
        }
        host.follow();
        pins::remove_all(&host.pins).unwrap();
        assert!(others.iter().all(|pin| pin.exists()));
        assert_eq!(pins::entries(&host.pins).len(), others.len());
    });
}

#[test]
fn without_cgroups_the_rest_works_and_says_why() {
    on_host(|host| {
        let _task = listen(TASKS[0], 80);
        host.serve(Protocol::Tcp, &TASKS[..1]);
        for (cgroup, why) in
            [(None, "cgroup2"), (Some("/nowhere".into()), "/nowhere: No such file")]
        {
            host.plane.configure(&NodeConfig { cgroup, ..host.node_config.clone() }).unwrap();
            let reason = host.plane.check_sockets().unwrap_err().0;
            assert!(reason.contains(why) && host.hooks().is_empty(), "{reason}");
            assert!(pins::are_at_work(&host.pins));
            wait_until_closed();
        }
        host.configure();
        dial(FRONTEND).unwrap();
    });
}
