//! Tests the node's own address with queries from its processes, its containers and from outside.

use std::{collections::BTreeSet, time::Duration};

use super::{
    harness::{Namespace, Running, config, eventually, ip, run},
    *,
};
use portolan_dns::NodeClients;
use tokio::time::timeout;

const NODE: &str = "169.254.77.53";

fn world_with_web() -> World {
    let mut world = World::default();
    world
        .node()
        .network("prod", "10.255.77.0/24", false)
        .service(service("web", &[("prod", Some([10, 255, 77, 100]), &[])]));
    world
}

/// Adds the node's and the clients' addresses to the current namespace, and starts a server there.
async fn start(world: &World, clients: &[&str]) -> Running {
    ip("link set lo up").await;
    for address in [NODE].iter().chain(clients) {
        ip(&format!("addr add {address}/32 dev lo")).await;
    }

    let with_address = DnsConfig { node_address: Some(NODE.parse().unwrap()), ..config() };
    let running = Running::start_unbound(7, with_address, world);
    eventually("both addresses are bound", || running.server.stats().listeners == 2).await;
    running
}

/// Returns the output of dig for queries from an address.
async fn dig(from: &str, arguments: &str) -> String {
    let fixed = format!("@{NODE} -b {from} -p 5377 -r +tries=1");
    run("dig", &format!("{fixed} {arguments}")).await
}

#[test]
fn who_asks_decides_and_outside_is_not_answered() {
    let world = world_with_web();
    Namespace::new("node").run(async || {
        let running = start(&world, &["172.17.0.2", "172.17.0.9", "203.0.113.9"]).await;
        // The server only knows the node itself yet.
        let from_node = dig(NODE, "+short web +time=8").await;
        assert_eq!(from_node, "10.255.77.100\n");
        running.server.set_node_clients(NodeClients {
            local: BTreeSet::from(["172.17.0.0/16".parse().unwrap()]),
            tasks: [("172.17.0.2".parse().unwrap(), BTreeSet::from(["prod".parse().unwrap()]))]
                .into(),
            ..NodeClients::default()
        });
        for transport in ["+notcp", "+tcp"] {
            let task = dig("172.17.0.2", &format!("+short web +time=8 {transport}")).await;
            assert_eq!(task, "10.255.77.100\n", "{transport}");
            // The query is forwarded and fails, because there is no upstream.
            let stranger = dig("172.17.0.9", &format!("web +time=8 {transport}")).await;
            assert!(stranger.contains("status: SERVFAIL"), "{stranger}");
            let outside = dig("203.0.113.9", &format!("web +time=1 {transport}")).await;
            assert!(!outside.contains("status:"), "{outside}");
        }
        running.stop().await;
    });
}

#[test]
fn a_new_container_in_a_tasks_namespace_finds_its_names_at_once() {
    let world = world_with_web();
    let on_networks = |names: &[&str]| {
        let networks = names.iter().map(|name| name.parse().unwrap()).collect();
        let tasks = [("172.17.0.2".parse().unwrap(), networks)].into();
        NodeClients { tasks, ..NodeClients::default() }
    };

    Namespace::new("shared").run(async || {
        let running = start(&world, &["172.17.0.2"]).await;

        let mut pending_queries = running.server.pending_queries();
        for name in ["web", "web.prod"] {
            running.server.set_node_clients(on_networks(&[]));
            let attach = async { running.server.set_node_clients(on_networks(&["prod"])) };
            let release = timeout(Duration::from_secs(8), pending_queries.release_after(attach));

            let query = format!("+short {name} +time=8");
            let (answer, _) = tokio::join!(dig("172.17.0.2", &query), release);
            assert_eq!(answer, "10.255.77.100\n", "{name}");
        }
        running.stop().await;
    });
}

#[test]
fn a_caller_that_compose_starts_before_its_database_gets_the_name() {
    let client = "172.17.0.2".parse().unwrap();
    let mut world = World::default();
    world.node().network("prod", "10.255.77.0/24", false).container(portolan_model::Container {
        project: Some("shop".to_owned()),
        addresses: vec![(portolan_model::Scope::Node, client)],
        ..portolan_model::Container::new("app".parse().unwrap())
    });

    Namespace::new("early").run(async || {
        let running = start(&world, &["172.17.0.2"]).await;
        running.server.set_node_clients(NodeClients {
            tasks: [(client, ["prod".parse().unwrap()].into())].into(),
            compose_services: [("shop".to_owned(), "db".to_owned())].into(),
            starting_projects: ["shop".to_owned()].into(),
            ..NodeClients::default()
        });

        let mut pending_queries = running.server.pending_queries();
        let starting = async {
            for _ in 0..3 {
                pending_queries.release_after(async {}).await;
            }
            world.service(service("db", &[("prod", Some([10, 255, 77, 100]), &[])]));
            running.set(&world);
            loop {
                pending_queries.release_after(tokio::task::yield_now()).await;
            }
        };
        let answer = tokio::select! {
            answer = dig("172.17.0.2", "+short db.prod +time=8") => answer,
            never = starting => never,
        };
        assert_eq!(answer, "10.255.77.100\n");
        running.stop().await;
    });
}

#[test]
fn the_first_containers_of_a_network_find_each_other_at_once() {
    let on_bridge = || NodeClients {
        local: BTreeSet::from(["172.17.0.0/16".parse().unwrap()]),
        ..NodeClients::default()
    };
    let mut empty = World::default();
    empty.node();

    Namespace::new("first").run(async || {
        let running = start(&world_with_web(), &["172.17.0.2"]).await;
        running.set(&empty);
        running.server.set_node_clients(on_bridge());
        eventually("the network is gone", || running.server.stats().listeners == 1).await;

        let mut pending_queries = running.server.pending_queries();
        let attach = async {
            running.set(&world_with_web());
            eventually("the network is back", || running.server.stats().listeners == 2).await;
            let tasks = [("172.17.0.2".parse().unwrap(), ["prod".parse().unwrap()].into())].into();
            running.server.set_node_clients(NodeClients { tasks, ..on_bridge() });
        };
        let release = timeout(Duration::from_secs(8), pending_queries.release_after(attach));
        let (answer, _) = tokio::join!(dig("172.17.0.2", "+short web.prod +time=8"), release);
        assert_eq!(answer, "10.255.77.100\n");
        running.stop().await;
    });
}

#[test]
fn ordinary_failed_lookups_do_not_depend_on_the_engine() {
    Namespace::new("misses").run(async || {
        let running = start(&world_with_web(), &["172.17.0.1", "172.17.0.9"]).await;
        running.server.set_node_clients(NodeClients {
            own: BTreeSet::from(["172.17.0.1".parse().unwrap()]),
            local: BTreeSet::from(["172.17.0.0/16".parse().unwrap()]),
            ..NodeClients::default()
        });
        let mut pending_queries = running.server.pending_queries();
        let release = timeout(Duration::from_secs(8), pending_queries.release_after(async {}));
        let (_, released) = tokio::join!(dig("172.17.0.9", "first.lan +time=8"), release);
        released.unwrap();

        // From here on the engine is silent. The lookups fail because there is no upstream.
        for client in [NODE, "127.0.0.1", "172.17.0.1", "172.17.0.9"] {
            for name in ["db.lan", "example.com.lan"] {
                let answer = dig(client, &format!("{name} +time=2")).await;
                assert!(answer.contains("SERVFAIL"), "{client}, {name}: {answer}");
            }
        }
        running.stop().await;
    });
}
