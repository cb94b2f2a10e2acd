//! Tests the answers of Docker 29.7.2 with containerd's image store. Its manager has a container for each gateway mode.

use portolan_docker::DesiredState;
use serde_json::{Value, json};

use crate::recording::{container, diagnostics, observe, services, task, wanted};

fn manager() -> Value {
    serde_json::from_str(include_str!("../data/manager-29.json")).unwrap()
}

/// Returns the ways to the ports of a container. A direct way that the network's options keep closed is in brackets.
fn ways(wanted: &DesiredState, name: &str) -> String {
    let mut containers = wanted.containers.iter();
    let bindings = &containers.find(|named| named.record.names[0] == name).unwrap().bindings;
    let on_node = bindings.on_node.iter().map(|binding| binding.port.to_string());
    let direct = bindings.direct.iter().map(|port| {
        let text = format!("{}#{}", port.address, port.port);
        if port.is_open { text } else { format!("({text})") }
    });
    let unknown = bindings.unknown.iter().map(|port| format!("unknown {port}"));
    on_node.chain(direct).chain(unknown).collect::<Vec<_>>().join(" ")
}

#[test]
fn services_and_tasks_are_read() {
    let observed = observe(&manager());
    assert_eq!(observed.unreadable, []);
    let crashed = observed.tasks.iter().filter(|task| task.has_crashed);
    assert_eq!(crashed.count(), 4);

    let wanted = wanted(&manager());
    assert_eq!(
        services(&wanted),
        "crashing 8081:80/tcp Vip\nweb 8080:80/tcp 8181:80/tcp(docker) Vip\n"
    );
    assert_eq!(diagnostics(&wanted), [""; 0]);
    let web = task(&wanted, "web.");
    assert_eq!((web.weight, web.docker.len()), (Some(2), 1));
}

#[test]
fn each_gateway_mode_has_its_ways_to_the_container() {
    let wanted = wanted(&manager());
    for (name, expected) in [
        ("nat", "9001 9001 (10.90.1.2#80) (fd90:1::2#80)"),
        ("routed", "10.90.2.2#80 fd90:2::2#80"),
        ("nat-unprotected", "9003 9003 10.90.3.2#80 fd90:3::2#80"),
        ("trusted", "9004 9004 10.90.4.2#80 fd90:4::2#80"),
        ("isolated", ""),
    ] {
        assert_eq!(ways(&wanted, name), expected, "{name}");
    }
}

#[test]
fn a_binding_that_is_not_understood_is_kept_as_such() {
    let mut manager = manager();
    // A task's port in host mode is on `docker_gwbridge`, and Docker does not list its address there.
    container(&mut manager, "web.")["NetworkSettings"]["Ports"] = json!({
        "5000/sctp": [{"HostIp": "0.0.0.0", "HostPort": "5000"}],
        "80/tcp": [{"HostIp": "::", "HostPort": ""}],
        "81/tcp": [{"HostIp": "::", "HostPort": "81-82"}],
    });
    assert_eq!(ways(&wanted(&manager), "web"), "unknown 5000/sctp unknown 80/tcp unknown 81/tcp");
}
