use std::{net::Ipv4Addr, sync::Arc};

use forwarding::overlay::OverlayFailure;
use portolan_config::{Config, Seed};
use portolan_docker::{
    DesiredState, EngineLink, EngineState, EngineView, Observed,
    observed::{Engine, Progress, Swarm, SwarmNode, SwarmTask},
};
use portolan_fixtures::{node, task, web};
use portolan_gossip::Key;
use portolan_model::{
    Catalog, DockerAddress, MacAddress, NodeId, PlaneChoice, Record, Service, ServiceNetwork,
    Standing, Task, TaskId, TaskState, claims,
};
use portolan_plane::{FrontendStatus, PlaneKind, Server};

use super::{
    testing::{self, facts},
    *,
};

/// Returns the facts after a change of some of the node's own records.
fn facts_with(service: Service, own_task: Task) -> Facts {
    let facts = facts();
    let me = facts.cx.snapshot.me;
    let mut catalog = Catalog::new(me);
    let records = [node("n1", NodeState::Up), Record::Service(service), Record::Task(own_task)];
    catalog.set_owner(me, true, records);
    facts.with_catalog(&mut catalog)
}

#[test]
fn a_well_node_has_a_member_down_and_nothing_else_to_say() {
    let status = facts().status();
    assert_eq!((status.node.as_str(), status.state.as_str(), status.uptime_s), ("n1", "up", 61));
    assert_eq!(status.members, [("alive".to_owned(), 2), ("down".to_owned(), 1)]);
    assert_eq!(status.encryption, "off");
    assert_eq!(status.table_hash, "0000000000000abc");
    assert_eq!(status.overlay_mtu, 1450);
    assert_eq!(status.counts, Counts { nodes: 2, networks: 1, services: 1, tasks: 3 });
    assert_eq!(
        status.problems,
        [
            "member n3 (10.77.0.3): it has been down for 5 min, and no member can reach it; check its machine, its agent and its network"
        ]
    );
    let ports: Vec<_> =
        status.ports.iter().map(|p| (p.frontend.as_str(), p.active, p.draining)).collect();
    assert_eq!(ports, [("*:8080/tcp", 1, 1), ("*:9090/udp", 1, 0)]);
    assert!(status.ports.iter().all(|port| port.problem.is_none() && port.service == "web"));
    let planes: Vec<_> =
        status.planes.iter().map(|p| (p.plane.as_str(), p.serving, p.frontends)).collect();
    assert_eq!(planes, [("relay", true, 2), ("ebpf", false, 0)]);
}

#[test]
fn the_key_in_use_is_named() {
    let key = Key::generate().unwrap().id();
    let status = Facts { key: Some(key), ..facts() }.status();
    assert_eq!(status.encryption, format!("on, key {key}"));
}

#[test]
fn a_network_that_asks_for_encryption_has_a_problem() {
    let mut facts = facts();
    let snapshot = Arc::make_mut(&mut facts.cx.snapshot);
    let view = snapshot.networks.values_mut().next().unwrap();
    let mut asking = (*view.network).clone();
    asking.encrypted = true;
    view.network = asking.into();
    let told = facts.status().problems.join("\n");
    assert!(told.contains("its packets are not encrypted"), "{told}");
}

#[test]
fn a_second_machine_of_one_name_is_named() {
    let mut facts = facts();
    let view = Arc::make_mut(&mut facts.cx.view);
    let second = "10.77.0.9:7946".parse().unwrap();
    view.namesakes = [(NodeId::of_name("n2"), second)].into();
    let problems = facts.status().problems;
    assert!(
        problems[1].starts_with("member n2 (10.77.0.2): a second machine, 10.77.0.9, has the same"),
        "{problems:?}"
    );
}

#[test]
fn a_node_that_finds_nobody_to_join_says_so() {
    let mut facts = facts();
    let join = vec![Seed::Name("n9".to_owned(), 7946)];
    facts.cx.config = Arc::new(Config { join, ..portolan_fixtures::config() });
    let told = |facts: &Facts| {
        facts
            .status()
            .problems
            .iter()
            .any(|problem| problem.starts_with("none of the nodes to join (n9:7946) answers"))
    };
    assert!(!told(&facts));
    let me = facts.cx.view.me;
    Arc::make_mut(&mut facts.cx.view).members.retain(|node, _| *node == me);
    assert!(told(&facts));
}

#[test]
fn ports_that_fail_alike_are_one_problem() {
    let mut ranged = web();
    ranged.ports[0].count = 1000;
    let own = task("t1", Some("web"), 1, "10.208.1.2", TaskState::Healthy);
    let mut facts = facts_with(ranged, own);
    let planes = facts.components.forwarding.planes.as_mut().unwrap();
    planes.frontends = testing::served(&facts.cx.snapshot, PlaneKind::Relay);
    for (_, status) in planes.frontends.iter_mut().filter(|(frontend, _)| frontend.port >= 9000) {
        status.problem = Some("no room".to_owned());
    }
    let problems = facts.status().problems;
    assert_eq!(problems[0], "service web: 81 ports from *:9000/tcp to *:9090/udp: no room");
    let service = facts.services()[0].problems.join(", ");
    assert!(service.contains("ports from *:9000/tcp to"), "{service}");
}

/// Returns the status of the port 8080/tcp.
fn first_port(facts: &mut Facts) -> &mut FrontendStatus {
    facts.components.forwarding.planes.as_mut().unwrap().frontends.values_mut().next().unwrap()
}

#[test]
fn problems_stand_on_the_node_and_on_the_object() {
    let mut facts = facts();
    first_port(&mut facts).problem = Some("port 8080/tcp is held".to_owned());
    let subject = portolan_overlay::Subject::Network(portolan_model::NetworkName::ingress());
    facts.components.forwarding.overlay.failures =
        vec![OverlayFailure { subject, reason: "add route: EPERM".to_owned() }];
    facts.dns_problems = vec!["DNS of network ingress on 10.208.1.1: cannot listen".to_owned()];
    facts.reasons.problems = vec![Problem::of_node(Code::StateNotSaved, "write /state: disk full")];
    facts.reasons.tasks.insert("t1".parse().unwrap(), "no such process".to_owned());
    assert_eq!(
        facts.status().problems,
        [
            "service web: *:8080/tcp: port 8080/tcp is held",
            "overlay: ingress: add route: EPERM",
            "task web.1: no such process",
            "member n3 (10.77.0.3): it has been down for 5 min, and no member can reach it; check its machine, its agent and its network",
            "DNS of network ingress on 10.208.1.1: cannot listen",
            "write /state: disk full",
        ]
    );
    assert_eq!(facts.forwarding().ports()[0].problem.as_deref(), Some("port 8080/tcp is held"));
    assert_eq!(facts.services()[0].problems, ["*:8080/tcp on this node: port 8080/tcp is held"]);
    assert_eq!(facts.networks()[0].problems, ["add route: EPERM"]);
}

#[test]
fn a_plane_that_cannot_be_read_serves_nothing() {
    let mut facts = facts();
    facts.components.forwarding.planes.as_mut().unwrap().relay.unreadable =
        Some("no access".to_owned());
    let status = facts.status();
    assert_eq!((status.planes[0].serving, status.planes[0].reason.as_str()), (false, "no access"));
    assert!(status.problems.contains(&"plane relay: no access".to_owned()));
    assert!(status.ports.iter().all(|port| port.problem.is_some()));
    facts.components.forwarding.planes = None;
    assert!(!facts.status().planes[0].serving);
    assert!(facts.forwarding().ports().iter().all(|port| port.problem.is_some()));
}

#[test]
fn a_fast_path_that_serves_has_its_frontends_and_tells_which_it_has_not() {
    let mut facts = facts();
    let planes = facts.components.forwarding.planes.as_mut().unwrap();
    planes.fast.serves = true;
    planes.fast.pins = vec!["v1/flows".to_owned()];
    planes.frontends = testing::served(&facts.cx.snapshot, PlaneKind::Ebpf);
    let second = planes.frontends.values_mut().nth(1).unwrap();
    second.server = Server::Plane(PlaneKind::Relay);
    second.left_to_relay = Some("the fast path does not reach web.2".to_owned());
    let status = facts.status();
    let planes: Vec<_> =
        status.planes.iter().map(|p| (p.plane.as_str(), p.serving, p.frontends)).collect();
    assert_eq!(planes, [("relay", true, 2), ("ebpf", true, 1)]);
    assert_eq!(status.pins, ["v1/flows"]);
    let ports: Vec<_> =
        status.ports.iter().map(|p| (p.plane.as_str(), p.plane_reason.as_deref())).collect();
    assert_eq!(ports, [("ebpf", None), ("relay", Some("the fast path does not reach web.2"))]);
    assert_eq!(status.problems.len(), 1, "{:?}", status.problems);
}

#[test]
fn a_port_that_docker_serves_is_shown_as_its_own() {
    let mut facts = facts();
    let port = first_port(&mut facts);
    (port.server, port.behind) = (Server::Docker, Server::Docker);
    let first = facts.status().ports.swap_remove(0);
    let reason = first.plane_reason.unwrap_or_default();
    assert_eq!(
        (first.plane.as_str(), reason.as_str()),
        ("docker", "Swarm's own mesh serves the port")
    );
}

#[test]
fn ipv6_clients_are_the_fast_paths_once_every_task_has_an_address_for_them() {
    // Returns the port's plane for IPv6 clients and the reason. The arguments say whether the
    // service wants IPv6, whether the node assigns such addresses, and whether the task has a link.
    let said = |asked: bool, given: bool, linked: bool| {
        let ip = Ipv4Addr::new(10, 208, 1, 2);
        let mut own = task("t1", Some("web"), 1, &ip.to_string(), TaskState::Healthy);
        own.endpoints[0].mac = linked.then(|| MacAddress::of_address(ip));
        let mut facts = facts_with(Service { ipv6: asked, ..web() }, own);
        let snapshot = Arc::make_mut(&mut facts.cx.snapshot);
        for node in snapshot.nodes.values_mut() {
            Arc::make_mut(node).ipv6 = given;
        }
        let planes = facts.components.forwarding.planes.as_mut().unwrap();
        planes.frontends = testing::served(&facts.cx.snapshot, PlaneKind::Ebpf);
        let row = facts.forwarding().ports().remove(0);
        (row.ipv6.unwrap(), row.ipv6_reason)
    };
    let relay = |reason: Option<&str>| ("relay".to_owned(), reason.map(str::to_owned));
    assert_eq!(said(true, true, true), ("ebpf".to_owned(), None));
    assert_eq!(said(false, true, true), relay(None));
    assert_eq!(
        said(true, false, true),
        relay(Some("web.1 has no IPv6 address, because n1 does not assign any to its tasks"))
    );
    assert_eq!(
        said(true, true, false),
        relay(Some("web.1 has no IPv6 address, because it has no interface of its own"))
    );
}

#[test]
fn a_node_that_cannot_give_addresses_says_so_if_one_is_wanted() {
    let own = task("t1", Some("web"), 1, "10.208.1.2", TaskState::Healthy);
    let problem = |ipv6: bool| {
        let mut facts = facts_with(Service { ipv6, ..web() }, own.clone());
        facts.components.forwarding.overlay.no_ipv6 = Some("this kernel has no IPv6".to_owned());
        facts.status().problems.join("\n")
    };
    assert!(problem(true).contains("service web: it needs IPv6 addresses"));
    assert!(problem(true).contains("this kernel has no IPv6"));
    assert!(!problem(false).contains("IPv6"));
}

#[test]
fn a_fast_path_that_was_asked_for_and_is_not_there_is_a_problem() {
    let mut facts = facts();
    let fast = &mut facts.components.forwarding.planes.as_mut().unwrap().fast;
    fast.reason = Some("kernel 5.10 is too old".to_owned());
    let missing = "plane ebpf: kernel 5.10 is too old".to_owned();
    // If the fast path is only preferred, its absence is shown but is no problem.
    assert!(!facts.status().problems.contains(&missing));
    assert_eq!(facts.status().planes[1].reason, "kernel 5.10 is too old");
    facts.cx.config = Arc::new(Config { plane: PlaneChoice::Ebpf, ..portolan_fixtures::config() });
    assert!(facts.status().problems.contains(&missing));
}

#[test]
fn nodes_are_members_and_records_together() {
    let rows = facts().nodes();
    let short: Vec<_> = rows
        .iter()
        .map(|r| {
            (r.name.as_str(), r.address.as_str(), r.membership.as_str(), r.state.as_str(), r.tasks)
        })
        .collect();
    assert_eq!(
        short,
        [
            ("n1", "10.77.0.1", "alive", "up", 1),
            ("n2", "10.77.0.2", "alive", "draining", 2),
            ("n3", "10.77.0.3", "down", "", 0),
        ]
    );
    assert_eq!(rows.iter().map(|r| r.me).collect::<Vec<_>>(), [true, false, false]);
    assert_eq!(facts().own_node(), rows[0]);
}

/// Returns the facts of n1 in a Swarm. n1 is a manager if it knows the Swarm's nodes. n2 always is
/// one.
fn facts_in_swarm(observed: Observed) -> Facts {
    let manager = !observed.nodes.is_empty();
    let swarm = Swarm {
        node_id: "swarm-n1".to_owned(),
        manager,
        state: "active".to_owned(),
        error: String::new(),
        address: None,
        managers: vec!["10.77.0.2".parse().unwrap()],
        data_path_port: None,
    };
    let engine = Engine { swarm: Some(swarm), ..Engine::default() };
    let known =
        EngineState { observed: Observed { engine, ..observed }, wanted: DesiredState::default() };
    Facts {
        cx: Context {
            docker: Some(EngineView { link: EngineLink::Up, known: Some(Arc::new(known)) }),
            ..portolan_fixtures::context()
        },
        ..facts()
    }
}

#[test]
fn a_manager_knows_the_role_and_availability_of_each_node_and_all_images() {
    let node = |name: &str, address: Option<&str>, role: &str, availability: &str| SwarmNode {
        id: format!("swarm-{name}"),
        name: name.to_owned(),
        address: address.map(|address| address.parse().unwrap()),
        role: role.to_owned(),
        availability: availability.to_owned(),
        zone: None,
        ready: true,
        created_ms: 0,
        updated_ms: 0,
    };
    let task = SwarmTask {
        id: "t2".to_owned(),
        service: "web".to_owned(),
        node: "swarm-n2".to_owned(),
        slot: Some(2),
        state: Progress::Running,
        desired: Progress::Running,
        created_ms: 0,
        error: None,
        has_crashed: false,
        is_complete: false,
        image: "nginx:alpine@sha256:5c2b".to_owned(),
    };
    let facts = facts_in_swarm(Observed {
        nodes: vec![
            node("n1", None, "manager", "active"),
            node("n2", Some("10.77.0.2"), "worker", "drain"),
        ],
        tasks: vec![task],
        ..Observed::default()
    });
    let rows = facts.nodes();
    let parts: Vec<_> =
        rows.iter().map(|row| (row.swarm.as_str(), row.availability.as_str())).collect();
    assert_eq!(parts, [("manager", "active"), ("worker", "drain"), ("", "")]);
    let images: Vec<_> =
        facts.tasks().into_iter().filter_map(|task| Some((task.id, task.image?))).collect();
    assert_eq!(images, [("t2".to_owned(), "nginx:alpine".to_owned())]);
}

#[test]
fn a_worker_knows_the_managers() {
    let rows = facts_in_swarm(Observed::default()).nodes();
    let roles: Vec<_> = rows.iter().map(|row| row.swarm.as_str()).collect();
    assert_eq!(roles, ["worker", "manager", ""]);
    assert!(rows.iter().all(|row| row.availability.is_empty()));
}

#[test]
fn a_network_shows_who_is_on_it() {
    let row = facts().networks().remove(0);
    assert_eq!(
        (row.name.as_str(), row.vni, row.subnet.as_str()),
        ("ingress", 4096, "10.208.0.0/12")
    );
    let mut slices = row.slices;
    slices.sort();
    assert_eq!(
        slices,
        [
            ("n1".to_owned(), vec!["10.208.1.1/24".to_owned()]),
            ("n2".to_owned(), vec!["10.208.2.1/24".to_owned()]),
        ]
    );
    assert_eq!((row.endpoints, row.problems.len()), (3, 0));
}

#[test]
fn a_service_shows_its_ports_and_vips() {
    let mut service = web();
    let network = claims::ingress_network().name;
    service.networks = vec![ServiceNetwork {
        name: network,
        aliases: Vec::new(),
        vip: Some(Ipv4Addr::new(10, 9, 0, 2)),
    }];
    let row = facts_with(service, task("t1", Some("web"), 1, "10.208.1.2", TaskState::Healthy))
        .services()
        .remove(0);
    assert_eq!(row.ports, ["8080:80/tcp", "9090:90/udp (host)"]);
    assert_eq!(row.vips, [("ingress".to_owned(), Ipv4Addr::new(10, 9, 0, 2))]);
    assert_eq!((row.endpoint_mode.as_str(), row.healthy, row.tasks), ("vip", 1, 1));
    assert!(row.problems.is_empty());
}

#[test]
fn a_name_that_leads_nowhere_has_its_reason() {
    let mut redis = Service::new("redis".parse().unwrap());
    redis.docker_vips = vec![DockerAddress {
        network: "n7q7irht4zlejo3vmx80pxnqp".to_owned(),
        ip: Ipv4Addr::new(10, 0, 1, 2),
    }];
    let of_another = task("t1", Some("web"), 1, "10.208.1.2", TaskState::Healthy);
    let mut facts = facts_with(redis, of_another);
    let row = facts.services().remove(0);
    let vip = ("n7q7irht4zle".to_owned(), Ipv4Addr::new(10, 0, 1, 2));
    assert_eq!(row.vips, [vip]);
    let nowhere = "containers cannot reach it by name, because none of its tasks is running";
    assert_eq!(row.problems, [nowhere]);

    facts.components.forwarding.docker_vips =
        forwarding::VipsStatus::Lost("no cgroup2 is mounted".to_owned());
    let reason = "containers on this node cannot reach it by name: no cgroup2 is mounted";
    assert_eq!(facts.services().remove(0).problems, [reason]);
    let problems = facts.status().problems;
    let told = |problem: &String| problem.starts_with("docker: containers on this node");
    assert!(problems.iter().any(told), "{problems:?}");
}

#[test]
fn explain_shows_the_address_at_which_a_list_of_callers_refuses_all() {
    for from in [None, Some(Vec::new())] {
        let has_list = from.is_some();
        let mut db = Service::new("db".parse().unwrap());
        db.docker_vips = vec![DockerAddress { network: "net".into(), ip: [10, 0, 1, 2].into() }];
        db.rules = Some(portolan_model::Rules { from, ..portolan_model::Rules::default() });
        let mut facts = facts_with(db, task("t1", Some("db"), 1, "10.208.1.2", TaskState::Healthy));
        facts.components.forwarding.docker_vips = forwarding::VipsStatus::Failed("no eBPF".into());
        let explained = facts.node_service(
            &"db".parse().unwrap(),
            None,
            &forwarding::planes::PlanesStats::default(),
        );
        assert_eq!(explained.ports[0].problem.is_some(), has_list);
    }
}

#[test]
fn an_engine_that_never_answered_may_have_any_service() {
    let mut facts = facts();
    for (link, is_unread) in [
        (EngineLink::Down("no answer".into()), true),
        (EngineLink::Troubled("no answer".into()), true),
        (EngineLink::Up, false),
    ] {
        facts.cx.docker = Some(EngineView { link, known: None });
        assert_eq!(facts.unread_engine().is_some(), is_unread);
    }
}

#[test]
fn an_unreadable_table_of_ipvs_is_a_problem() {
    let mut facts = facts();
    for failure in [None, Some("lb_n7q7irht4: Permission denied".to_owned())] {
        let has_failed = failure.is_some();
        facts.components.forwarding.docker_vips =
            forwarding::VipsStatus::Beside { served: [].into(), failure };
        let problems = facts.problems();
        assert_eq!(
            problems.iter().any(|it| it.to_string().contains("lb_n7q7irht4")),
            has_failed,
            "{problems:?}"
        );
    }
}

#[test]
fn a_task_says_why_it_is_not_in_rotation() {
    let facts = facts();
    let rows = facts.tasks();
    let short: Vec<_> = rows
        .iter()
        .map(|r| (r.name.as_str(), r.node.as_str(), r.state.as_str(), r.reason.as_str(), r.weight))
        .collect();
    assert_eq!(
        short,
        [
            ("a1", "n2", "healthy", "", 1),
            ("web.1", "n1", "healthy", "", 3),
            ("web.2", "n2", "draining", "its node is draining", 1),
        ]
    );
    let known: TaskId = "t1".parse().unwrap();
    assert_eq!(facts.task(&known).as_ref(), Some(&rows[1]));
    assert_eq!(facts.task(&"none".parse().unwrap()), None);

    let reason = |service: &Service, state| {
        let own = task("t1", Some("web"), 1, "10.208.1.2", state);
        facts_with(service.clone(), own).tasks().remove(0).reason
    };
    assert_eq!(reason(&web(), TaskState::Starting), "not checked yet");
    assert_eq!(
        reason(&web(), TaskState::Unhealthy),
        "failing its health check; `portolan tasks` on its node says why"
    );
    assert_eq!(reason(&web(), TaskState::Draining), "draining");
    let unchecked = Service { health: None, ..web() };
    assert_eq!(reason(&unchecked, TaskState::Starting), "not attached yet");
    let other = Service::new("db".parse().unwrap());
    assert_eq!(reason(&other, TaskState::Healthy), "its service is not declared");
    let weightless =
        Task { weight: 0, ..task("t1", Some("web"), 1, "10.208.1.2", TaskState::Healthy) };
    assert_eq!(facts_with(web(), weightless).tasks()[0].reason, "its weight is 0");
    let mut local =
        facts_with(web(), task("t1", Some("web"), 1, "10.208.1.2", TaskState::Starting));
    local.reasons.tasks.insert(known, "no namespace /run/netns/x".to_owned());
    assert_eq!(local.tasks()[0].reason, "no namespace /run/netns/x");
}

#[test]
fn a_service_whose_tasks_all_fail_has_a_problem() {
    let failing = task("t1", Some("web"), 1, "10.208.1.2", TaskState::Unhealthy);
    let facts = facts_with(web(), failing);
    let line = "no available tasks for 8080/tcp, 9090/udp: web.1 on n1 (failing its health check; `portolan tasks` on its node says why)";
    assert_eq!(facts.services()[0].problems, [line]);
    assert!(facts.status().problems.contains(&format!("service web: {line}")));
}

#[test]
fn a_node_that_gossip_has_forgotten_is_down_unless_it_is_drained() {
    let mut facts = Facts { deployment: Deployment::Service, ..facts() };
    let n2 = NodeId::of_name("n2");
    let codes = |facts: &Facts| -> Vec<String> {
        let problems = facts.problems().into_iter();
        problems
            .filter(|problem| problem.subject.starts_with("member n2"))
            .map(|problem| problem.code)
            .collect()
    };
    Arc::make_mut(&mut facts.cx.view).members.remove(&n2);
    let snapshot = Arc::make_mut(&mut facts.cx.snapshot);
    snapshot.away.extend(snapshot.nodes.remove_entry(&n2));
    assert_eq!(codes(&facts), ["member_down"]);

    let placement = portolan_model::Placement { node: "n2".into(), zone: None, is_drained: true };
    Arc::make_mut(&mut facts.cx.snapshot).placements.insert(n2, placement.into());
    assert!(codes(&facts).is_empty());
    let view = &mut Arc::make_mut(&mut facts.cx.snapshot).services[&web().id];
    Arc::make_mut(&mut view.service).allow = vec!["192.0.2.0/24".parse().unwrap()];
    assert_eq!(codes(&facts), ["restriction_not_enforced"]);
}

#[test]
fn a_plain_container_at_dockers_port_is_not_down_while_its_node_is_drained() {
    let is_down = |service: &Service, standing, is_drained| {
        let mut facts = facts();
        let n2 = NodeId::of_name("n2");
        let snapshot = Arc::make_mut(&mut facts.cx.snapshot);
        let placement = portolan_model::Placement { node: "n2".into(), zone: None, is_drained };
        snapshot.placements.insert(n2, placement.into());

        let view = &mut snapshot.services[&service.id];
        view.service = service.clone().into();
        view.ports.retain(|_| !service.ports.is_empty());
        for id in &view.tasks {
            let task = &mut snapshot.tasks[id];
            (task.node, task.standing) = (n2, standing);
            task.state = TaskState::Unhealthy;
        }
        facts.is_down(&facts.cx.snapshot.services[&service.id])
    };
    let published = Service { spec_version: 1, stack: None, ..web() };
    let plain = Service { ports: Vec::new(), networks: Vec::new(), ..published.clone() };
    assert!(plain.is_of_labels());

    for standing in [Standing::Unattended, Standing::Silent, Standing::Lost] {
        assert!(!is_down(&plain, standing, true), "{standing:?}");
        assert!(is_down(&plain, standing, false), "{standing:?}");
        assert!(is_down(&published, standing, true), "{standing:?}");
    }
}

#[test]
fn a_member_without_capabilities_is_reported() {
    let mut facts = facts();
    let reported =
        |facts: &Facts| facts.problems().into_iter().find(|it| it.code == "member_unsupported");
    assert_eq!(reported(&facts), None);
    let nodes = &mut Arc::make_mut(&mut facts.cx.snapshot).nodes;
    Arc::make_mut(nodes.get_mut(&NodeId::of_name("n2")).unwrap()).capabilities = None;
    assert_eq!(reported(&facts).unwrap().subject, "node n2");
}
