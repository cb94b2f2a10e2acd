use std::sync::Arc;

use forwarding::{VipsStatus, planes::PlanesStats};
use portolan_docker::{EngineLink, EngineState, EngineView, LabelPolicy, Observed, observed::read};
use portolan_model::{Canary, Catalog, DockerAddress, NodeState, Record, Service};
use serde_json::{Value, json};

use super::*;
use crate::views::{Subject, testing};

/// Ten seconds before the time of [`testing::facts`].
const JUST_NOW: &str = "1970-01-01T00:04:50Z";

fn node(number: u8) -> Value {
    json!({
        "ID": format!("id{number}"), "Description": {"Hostname": format!("n{number}")},
        "Spec": {"Availability": "active"}, "Status": {"State": "ready", "Addr": format!("10.77.0.{number}")},
    })
}

fn web(replicas: u32, running: u32) -> Value {
    let port = json!({"PublishedPort": 8082, "TargetPort": 80, "PublishMode": "host"});
    let mode = json!({"Replicated": {"Replicas": replicas}});
    json!({
        "ID": "web", "Spec": {"Name": "web", "Mode": mode, "EndpointSpec": {"Ports": [port]}},
        "ServiceStatus": {"RunningTasks": running},
    })
}

/// Makes n1 the manager of a Swarm that has n1 to n3, these other nodes, and one service.
fn manager(mut facts: Facts, others: &[Value], service: Value, failure: Option<&str>) -> Facts {
    let swarm = json!({"NodeID": "id1", "LocalNodeState": "active", "ControlAvailable": true});
    let nodes = (1..=3).map(node).chain(others.iter().cloned());
    let mut observed = Observed {
        engine: read(json!({"Swarm": swarm})).unwrap(),
        nodes: nodes.map(|node| read(node).unwrap()).collect(),
        services: vec![read(service).unwrap()],
        ..Observed::default()
    };
    observed.services[0].failure = failure.map(str::to_owned);
    let wanted = portolan_docker::translate(&observed, &LabelPolicy::default());
    let known = Some(Arc::new(EngineState { observed, wanted }));
    facts.cx.docker = Some(EngineView { link: EngineLink::Up, known });
    facts.swarm = facts.swarm_report();
    facts
}

/// Returns facts in which `web` has only a name on a network of Docker, and at most one task.
fn named(task: Option<TaskState>) -> Facts {
    let facts = testing::facts();
    let mut web = Service::new("web".parse().unwrap());
    web.docker_vips = vec![DockerAddress { network: "net".to_owned(), ip: [10, 0, 1, 2].into() }];
    let task = task.map(|state| {
        Record::Task(portolan_fixtures::task("t1", Some("web"), 1, "10.208.1.2", state))
    });
    let records = [portolan_fixtures::node("n1", NodeState::Up), Record::Service(web)];
    let mut catalog = Catalog::new(facts.cx.snapshot.me);
    catalog.set_owner(facts.cx.snapshot.me, true, records.into_iter().chain(task));
    let mut facts = facts.with_catalog(&mut catalog);
    facts.components.forwarding.docker_vips = VipsStatus::Served;
    facts
}

#[test]
fn a_node_without_an_agent_is_reported_with_its_tasks() {
    let facts = manager(testing::facts(), &[node(4)], web(3, 3), None);
    let problems = facts.status().problems.join("\n");
    assert!(problems.contains("Swarm node n4 (10.77.0.4): it has no agent"), "{problems}");
    assert!(problems.contains("service web: no agent reports 1 of its 3"), "{problems}");
    assert_eq!((facts.services()[0].tasks, facts.services()[0].wanted), (2, Some(3)));
    assert_eq!(facts.missing_agents(), ["10.77.0.4:7946".parse().unwrap()]);
}

#[test]
fn nodes_that_are_new_drained_down_or_renamed_are_no_problem() {
    let mut nodes = [4, 5, 6].map(node);
    nodes[0]["CreatedAt"] = json!(JUST_NOW);
    nodes[1]["Spec"]["Availability"] = json!("drain");
    nodes[2]["Status"]["State"] = json!("down");
    let usual = manager(testing::facts(), &[], web(2, 2), None).status().problems;
    assert_eq!(manager(testing::facts(), &nodes, web(3, 3), None).status().problems, usual);

    let started = Facts { uptime: Duration::from_secs(1), ..testing::facts() };
    assert_eq!(manager(started, &[node(4)], web(3, 3), None).status().problems, usual);

    let mut renamed = testing::facts();
    let mut members = Arc::make_mut(&mut renamed.cx.view).members.values_mut();
    let member = members.find(|member| member.name == "n2").unwrap();
    (member.name, member.addr) = ("other".to_owned(), "192.0.2.2:7946".parse().unwrap());
    assert_eq!(manager(renamed, &[], web(3, 3), None).swarm_problems().count(), 0);
}

#[test]
fn a_service_that_is_only_called_by_name_is_down_if_it_cannot_run_whatever_its_canary_does() {
    let is_down = |facts: &Facts| facts.is_down(facts.cx.snapshot.find_service("web").unwrap());
    assert!(is_down(&manager(named(None), &[], web(1, 0), Some("no suitable node"))));
    assert!(!is_down(&manager(named(None), &[], web(1, 0), None)), "it has finished");
    let mut job = web(1, 0);
    job["Spec"]["Mode"] = json!({"ReplicatedJob": {}});
    assert!(!is_down(&manager(named(None), &[], job, Some("exit (1)"))));
    let mut migration = web(1, 0);
    migration["Spec"]["TaskTemplate"] = json!({"RestartPolicy": {"Condition": "none"}});
    assert!(!is_down(&manager(named(None), &[], migration, Some("exit (1)"))));

    let canary = Some(Canary { of: "web".to_owned(), share: 0 });
    let task = portolan_fixtures::task("t1", Some("next"), 1, "10.208.1.2", TaskState::Healthy);
    let records = [
        portolan_fixtures::node("n1", NodeState::Up),
        Record::Service(Service::new("web".parse().unwrap())),
        Record::Service(Service { canary, ..Service::new("next".parse().unwrap()) }),
        Record::Task(task),
    ];
    let facts = testing::facts();
    let mut catalog = Catalog::new(facts.cx.snapshot.me);
    catalog.set_owner(facts.cx.snapshot.me, true, records);
    let facts = manager(facts.with_catalog(&mut catalog), &[], web(1, 0), Some("exit (3)"));
    let view = facts.cx.snapshot.find_service("web").unwrap();
    assert_eq!(facts.cx.snapshot.sides(view).count(), 2);
    assert!(is_down(&facts));
    assert!(facts.outage(view).unwrap().is_error());
}

#[test]
fn a_service_without_tasks_is_a_problem_only_if_they_fail() {
    let problems = |task, service, failure| {
        manager(named(task), &[], service, failure).services().remove(0).problems.join("\n")
    };
    let failing = problems(None, web(1, 0), Some("exit (1)"));
    assert!(
        failing.starts_with("none of its tasks is running: exit (1); see `docker"),
        "{failing}"
    );
    let again = problems(Some(TaskState::Starting), web(1, 0), Some("exit (1)"));
    assert!(again.starts_with("its last task failed, and the next one is not ready"), "{again}");
    assert_eq!(problems(None, web(1, 0), None), "");
    assert_eq!(problems(Some(TaskState::Draining), web(0, 1), None), "");
    let mut new = web(1, 1);
    new["UpdatedAt"] = json!(JUST_NOW);
    assert_eq!(problems(Some(TaskState::Starting), new, None), "");
    let never_listens = named(Some(TaskState::Starting)).with_long_downtime("web");
    assert_eq!(
        manager(never_listens, &[], web(1, 1), None).services()[0].problems,
        ["no available tasks: web.1 on n1 (not attached yet)"]
    );
}

#[test]
fn ports_and_names_that_docker_has_are_explained() {
    let facts = manager(named(Some(TaskState::Healthy)), &[], web(1, 1), None);
    let id: ServiceId = "web".parse().unwrap();
    let port = Some("8082".parse().unwrap());
    assert_eq!(facts.subject("8082"), Subject::Services(vec![id.clone()], port));
    assert_eq!(facts.subject("10.0.1.2"), Subject::Services(vec![id.clone()], None));
    let mut node = facts.node_service(&id, None, &PlanesStats::default());
    facts.add_host_ports(&id, None, &mut node);
    let rows = node.ports.iter().map(|row| (row.frontend.as_str(), row.plane.as_str(), row.active));
    assert_eq!(rows.collect::<Vec<_>>(), [("10.0.1.2:*", "ebpf", 1), ("*:8082/tcp", "docker", 1)]);
    assert_eq!(node.problems, Vec::<String>::new());
}

#[test]
fn swarms_reason_for_a_missing_agent_is_quoted() {
    let agents = json!({"ID": "agents", "Spec": {"Name": SERVICE}});
    let mut facts = manager(testing::facts(), &[node(4)], agents, None);
    assert_eq!(facts.incomplete_agent_service(), Some("agents"));
    facts.set_start_errors(
        &["id3", "id4"].map(|id| (id.to_owned(), "No such image".to_owned())).into(),
    );
    // A worker gets the report from the manager.
    let swarm = serde_json::from_value(json!(facts.swarm)).unwrap();
    let problems = Facts { swarm, ..testing::facts() }.status().problems;
    let quoting =
        problems.iter().filter(|it| it.contains("cannot start its agent: \"No such image\""));
    let subjects: Vec<_> = quoting.filter_map(|it| it.split(':').next()).collect();
    assert_eq!(subjects, ["member n3 (10.77.0.3)", "Swarm node n4 (10.77.0.4)"]);
}

#[test]
fn a_worker_says_if_no_manager_has_an_agent() {
    let says = |managers: &[u8]| {
        let managers: Vec<_> =
            managers.iter().map(|n| json!({"Addr": format!("10.77.0.{n}:2377")})).collect();
        let swarm =
            json!({"NodeID": "id1", "LocalNodeState": "active", "RemoteManagers": managers});
        let observed =
            Observed { engine: read(json!({"Swarm": swarm})).unwrap(), ..Observed::default() };
        let wanted = portolan_docker::translate(&observed, &LabelPolicy::default());
        let known = Some(Arc::new(EngineState { observed, wanted }));
        let mut facts = Facts { deployment: Deployment::Service, ..testing::facts() };
        facts.cx.docker = Some(EngineView { link: EngineLink::Up, known });
        facts
            .status()
            .problems
            .concat()
            .contains("new services and service updates are not picked up")
    };
    // n2 is alive, n3 is down, and n4 is no member.
    assert_eq!(
        [says(&[2, 3, 4]), says(&[3]), says(&[3, 4]), says(&[4])],
        [false, true, true, true]
    );
}

#[test]
fn advice_fits_an_agent_that_is_a_service() {
    let mut facts = Facts { deployment: Deployment::Service, ..testing::facts() };
    let (clone, at) = (portolan_model::NodeId::of_name("n2"), "10.77.0.9:7946".parse().unwrap());
    Arc::make_mut(&mut facts.cx.view).namesakes.insert(clone, at);
    assert!(facts.status().problems[1].ends_with("give it a unique host name"));
}

#[test]
fn a_node_expects_members_only_with_a_seed_a_larger_swarm_or_a_silent_engine() {
    use portolan_config::{Config, DockerChoice, Seed};
    use tokio::sync::watch;

    let engine = |swarm: Value, nodes: u8| {
        let observed = Observed {
            engine: read(json!({"Swarm": swarm})).unwrap(),
            nodes: (1..=nodes).map(|number| read(node(number)).unwrap()).collect(),
            ..Observed::default()
        };
        let wanted = portolan_docker::DesiredState::default();
        EngineView { link: EngineLink::Up, known: Some(Arc::new(EngineState { observed, wanted })) }
    };
    let swarm = |is_manager| json!({"NodeID": "id1", "LocalNodeState": "active", "ControlAvailable": is_manager});
    let absent = || EngineView { link: EngineLink::Absent(String::new()), known: None };
    let down = EngineView { link: EngineLink::Down(String::new()), known: None };

    for (case, seed, engine, expected) in [
        ("no engine", None, absent(), false),
        ("itself as a seed", Some(1), absent(), false),
        ("another seed", Some(2), absent(), true),
        ("a silent engine", None, down, true),
        ("no Swarm", None, engine(json!({"LocalNodeState": "inactive"}), 0), false),
        ("a Swarm of one", None, engine(swarm(true), 1), false),
        ("a Swarm of two", None, engine(swarm(true), 2), true),
        ("a worker", None, engine(swarm(false), 0), true),
    ] {
        let cx = portolan_fixtures::context();
        let join = seed.map(|node: u8| Seed::Address(([10, 77, 0, node], 7946).into()));
        let join = join.into_iter().collect();
        let config = Config { join, docker: DockerChoice::Auto, ..portolan_fixtures::config() };
        let inputs = base::Inputs {
            config: Arc::new(config),
            snapshots: watch::channel(cx.snapshot).1,
            members: watch::channel(cx.view).1,
            docker: Some(watch::channel(engine).1),
        };
        assert_eq!(inputs.expects_members(), expected, "{case}");
    }
}
