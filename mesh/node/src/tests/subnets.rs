//! Tests of the ingress network's subnet, and of networks that move to another subnet.

use ipnetwork::Ipv4Network;

use super::*;

fn net(text: &str) -> Ipv4Network {
    text.parse().unwrap()
}

fn ingress(node: &Node) -> Ipv4Network {
    let view = &node.snapshot().networks[&NetworkName::ingress()];
    let slices = view.slices.values().flatten();
    let subnet = view.network.subnet;
    assert!(slices.into_iter().all(|slice| subnet.contains(slice.prefix.ip())));
    subnet
}

/// Returns a node that starts now, is configured with this subnet, and uses these ranges.
fn told(name: &str, subnet: &str, ranges: &[&str], now_ms: u64) -> Node {
    let identity = Identity {
        id: NodeId::of_name(name),
        name: name.to_owned(),
        underlay: Ipv4Addr::new(192, 0, 2, 1).into(),
        version: "test".to_owned(),
    };
    let settings = Settings { ingress_subnet: subnet.parse().ok(), ..Settings::default() };
    let mut node = Node::new(identity, settings, LocalState::default());
    node.observed.ranges = ranges.iter().map(|range| net(range)).collect();
    node.set_synced(now_ms);
    node.refresh(now_ms);
    node
}

#[test]
fn the_first_node_chooses_and_the_others_take_over() {
    let first = told("n1", "", &["10.208.0.0/16"], NOW);
    assert_eq!(ingress(&first), net("10.176.0.0/12"));
    let late = told("n0", "10.96.0.0/16", &[], NOW + 70_000);
    assert_eq!(ingress(&late), net("10.96.0.0/16"));
    let mut nodes = [first, late];
    exchange(&mut nodes, NOW + 70_001);
    for node in &nodes {
        assert_eq!(ingress(node), net("10.176.0.0/12"));
        assert_eq!(node.snapshot().networks[&NetworkName::ingress()].slices.len(), 2);
    }
    let again = restarted("n1", nodes[0].state().clone());
    assert_eq!(again.state().networks, nodes[0].state().networks);
}

#[test]
fn the_oldest_choice_counts_if_several_nodes_make_one() {
    // Two new nodes met each other before they met the cluster.
    let mut nodes = [
        told("n3", "", &["10.208.0.0/16"], NOW),
        told("n1", "10.96.0.0/16", &[], NOW + 2000),
        told("n2", "", &[], NOW + 1000),
    ];
    exchange(&mut nodes, NOW + 2001);
    for node in &nodes {
        assert_eq!(ingress(node), net("10.176.0.0/12"));
    }
}

#[test]
fn a_cluster_of_before_keeps_its_subnet() {
    let mut old = node("n1");
    old.state.networks.clear();
    let records: Vec<Record> = old.records(NOW);
    let records = records.into_iter().filter(|r| !matches!(r, Record::Network(_)));
    let mut new = told("n2", "", &[], NOW + 5);
    new.state = LocalState::default();
    new.settings.ingress_subnet = Some(net("10.96.0.0/16"));
    new.catalog().set_owner(old.identity.id, true, records);
    new.refresh(NOW + 5);
    assert_eq!(ingress(&new), net("10.208.0.0/12"));
}

#[test]
fn a_network_moves_with_all_its_addresses() {
    let mut nodes = [node("n1"), node("n2")];
    exchange(&mut nodes, NOW);
    nodes[0].apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
    exchange(&mut nodes, NOW);
    for (node, task) in nodes.iter_mut().zip(["t1", "t2"]) {
        add(node, task, "web");
    }
    exchange(&mut nodes, NOW);
    let moved = |nodes: &mut [Node; 2], network: &str, subnet: Ipv4Network, now_ms| {
        exchange(nodes, now_ms);
        for node in nodes {
            let view = &node.snapshot().networks[&network.parse::<NetworkName>().unwrap()];
            assert_eq!((view.network.subnet, view.slices.len()), (subnet, 2));
            let inside = |ip: IpAddr| matches!(ip, IpAddr::V4(ip) if subnet.contains(ip));
            for task in node.snapshot().tasks.values() {
                let ip = task.endpoint(network).unwrap().ip;
                assert!(
                    inside(ip)
                        && view.slice_owner(match ip {
                            IpAddr::V4(ip) => ip,
                            IpAddr::V6(_) => unreachable!(),
                        }) == Some(task.node)
                );
            }
            let service = &node.snapshot().find_service("web").unwrap().service;
            let on = service.networks.iter().filter(|on| on.name.as_str() == network);
            assert!(on.into_iter().all(|on| inside(on.vip.unwrap().into())));
        }
    };
    let subnet = nodes[1].move_network("ingress", Some(net("10.96.0.0/16")), NOW + 1);
    moved(&mut nodes, "ingress", subnet.unwrap(), NOW + 2);
    // The new subnet is part of the old one, so some of the old slices are in the range for VIPs
    // now.
    let mut file = stack(&[("web", 8080)]);
    file.networks[0].subnet = Some(net("10.97.0.0/16"));
    nodes[0].apply(&file, false, NOW + 3).unwrap();
    moved(&mut nodes, "app", net("10.97.0.0/16"), NOW + 4);
    for third in [0, 64, 128, 192] {
        let quarter = net(&format!("10.97.{third}.0/18"));
        nodes[0].move_network("app", Some(quarter), NOW + 5).unwrap();
        moved(&mut nodes, "app", quarter, NOW + 6);
    }
    // A chosen subnet avoids the ranges that the nodes use.
    nodes[1].observed.ranges = vec![net("10.0.0.0/8")];
    exchange(&mut nodes, NOW + 7);
    let chosen = nodes[0].move_network("app", None, NOW + 8).unwrap();
    assert!(net("172.16.0.0/12").contains(chosen.ip()));
    moved(&mut nodes, "app", chosen, NOW + 9);
    let refused = nodes[0].move_network("none", None, NOW + 9).unwrap_err();
    assert!(refused.to_string().contains("there is no network 'none'"));
}

#[test]
fn an_empty_node_that_ran_alone_takes_the_subnet_of_the_cluster() {
    let alone = told("n0", "10.96.0.0/16", &[], NOW);
    // An earlier version has saved the real times.
    let mut state = alone.state().clone();
    state.networks.values_mut().for_each(|network| network.created_ms = 1);
    for alone in [alone, restarted("n0", state)] {
        let mut cluster =
            [told("n1", "10.112.0.0/16", &[], NOW + 1000), told("n2", "", &[], NOW + 2000)];
        exchange(&mut cluster, NOW + 2000);
        let slices = cluster[0].state().slices.clone();
        let [n1, n2] = cluster;
        let mut nodes = [n1, n2, alone];
        exchange(&mut nodes, NOW + 9000);
        assert!(nodes.iter().all(|node| ingress(node) == net("10.112.0.0/16")));
        assert_eq!(nodes[0].state().slices, slices);
    }
}

#[test]
fn a_task_with_a_new_address_gets_no_clients_until_it_has_it() {
    let mut nodes =
        [told("n1", "10.96.0.0/16", &[], NOW), told("n2", "10.97.0.0/16", &[], NOW + 1)];
    for (node, id) in nodes.iter_mut().zip(["t1", "t2"]) {
        node.apply(&stack(&[("web", 8080)]), false, NOW).unwrap();
        node.refresh(NOW + 1);
        add(node, id, "web");
    }
    exchange(&mut nodes, NOW + 2);
    let states =
        |node: &Node| node.snapshot().tasks.values().map(|it| it.state).collect::<Vec<_>>();
    assert_eq!(states(&nodes[1]), [TaskState::Starting, TaskState::Healthy]);
    nodes[0].set_attached(&"t1".parse().unwrap(), AttachState::Attached);
    exchange(&mut nodes, NOW + 2);
    assert_eq!(states(&nodes[0]), [TaskState::Healthy; 2]);
}
