//! Tests of Docker's requests to its network driver.

use std::{collections::BTreeSet, path::PathBuf};

use portolan_model::{MacAddress, Network};

use super::*;
use crate::{DriverChange, plugin_networks::DockerDriverError, state::DriverNetwork};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 10, 3, 5);

/// Returns a node that knows the network `shop`, whose addresses Docker assigns.
fn on_shop() -> Node {
    let mut node = node("n1");
    let shop = Network {
        name: "shop".parse().unwrap(),
        vni: 5000,
        subnet: "10.10.3.0/24".parse().unwrap(),
        own_range: Some("10.224.16.0/20".parse().unwrap()),
        created_ms: NOW,
        spec_version: NOW,
        ..portolan_model::claims::ingress_network()
    };
    let records = [Record::Network(shop)];
    node.catalog().set_owner(NodeId::of_name("n2"), true, records);
    node.refresh(NOW);
    node
}

fn network(subnet: &str, vni: Option<u32>) -> DriverNetwork {
    DriverNetwork { subnet: subnet.parse().unwrap(), vni }
}

fn id() -> TaskId {
    "0123456789ab".parse().unwrap()
}

fn do_it(node: &mut Node, change: DriverChange) {
    node.driver(change, NOW).unwrap();
    node.refresh(NOW);
}

/// Returns a node with a container of Docker's on `shop`.
fn joined() -> Node {
    let mut node = on_shop();
    let shop = network("10.10.3.0/24", Some(5000));
    do_it(&mut node, DriverChange::AddNetwork("c9".to_owned(), shop));
    let endpoint = DriverChange::AddEndpoint {
        id: id(),
        network: "c9".to_owned(),
        address: ADDRESS,
        mac: MacAddress::of_address(ADDRESS),
    };
    do_it(&mut node, endpoint);
    node.join_driver_endpoint(&id(), PathBuf::from("/run/docker/netns/a")).unwrap();
    node.refresh(NOW);
    node
}

#[test]
fn a_joined_container_is_told_to_the_others_and_its_node_is_on_the_network() {
    let mut node = joined();
    let view = &node.snapshot().tasks[&id()];
    assert_eq!(view.endpoint("shop").unwrap().ip, IpAddr::V4(ADDRESS));
    let gateway = node.snapshot().networks[&"shop".parse().unwrap()].gateway(&node.identity.id);
    let range: Ipv4Network = "10.224.16.0/20".parse().unwrap();
    assert!(range.contains(gateway.unwrap()));
    // Only Docker attaches it.
    assert!(node.wanted_attachments().is_empty());

    do_it(&mut node, DriverChange::Leave(id()));
    assert!(!node.snapshot().tasks.contains_key(&id()));
    do_it(&mut node, DriverChange::Leave(id()));
    do_it(&mut node, DriverChange::RemoveEndpoint(id()));
    do_it(&mut node, DriverChange::RemoveNetwork("c9".to_owned()));
    assert_eq!(node.state().driver, state::DockerDriverState::default());
}

#[test]
fn a_network_without_a_vni_is_the_one_with_the_subnet() {
    let mut node = on_shop();
    let shop = network("10.10.3.0/24", None);
    do_it(&mut node, DriverChange::AddNetwork("c9".to_owned(), shop));
    let unknown = network("10.10.9.0/24", None);
    do_it(&mut node, DriverChange::AddNetwork("d0".to_owned(), unknown));
    for (docker, ours) in [("c9", Some("shop")), ("d0", None)] {
        let subnet = node.state().driver.networks[docker].subnet;
        let endpoint = DriverChange::AddEndpoint {
            id: id(),
            network: docker.to_owned(),
            address: subnet.nth(5).unwrap(),
            mac: MacAddress::of_address(ADDRESS),
        };
        do_it(&mut node, endpoint);
        let joined = node.join_driver_endpoint(&id(), "/run/docker/netns/a".into());
        match ours {
            Some(name) => assert_eq!(joined.unwrap().network.as_str(), name),
            None => assert!(matches!(joined, Err(DockerDriverError::NotDeclared { .. }))),
        }
    }
}

#[test]
fn refused_driver_calls_change_nothing() {
    let mut node = on_shop();
    let before = node.state().clone();
    for (subnet, vni, word) in [
        ("10.10.0.0/16", None, "overlaps 10.10.3.0/24 of network shop"),
        ("10.224.17.0/24", None, "overlaps 10.224.16.0/20"),
        ("10.10.3.0/24", Some(6000), "overlaps"),
        ("10.11.0.0/16", Some(5000), "already used by network shop"),
        ("10.77.0.0/24", None, "the address of node n1"),
    ] {
        let change = DriverChange::AddNetwork("x".to_owned(), network(subnet, vni));
        let error = node.driver(change, NOW).unwrap_err().to_string();
        assert!(error.contains(word), "{subnet}: {error}");
    }
    let unknown = DriverChange::AddEndpoint {
        id: id(),
        network: "never".to_owned(),
        address: ADDRESS,
        mac: MacAddress::of_address(ADDRESS),
    };
    assert!(matches!(node.driver(unknown, NOW), Err(DockerDriverError::NoNetwork(_))));
    let join = node.join_driver_endpoint(&id(), "/run/docker/netns/a".into());
    assert!(matches!(join, Err(DockerDriverError::NoEndpoint(_))));
    assert_eq!(*node.state(), before);
}

#[test]
fn after_a_restart_only_what_the_kernel_has_is_still_joined() {
    let mut again = restarted("n1", joined().state().clone());
    assert!(again.is_driver_endpoint(&id()));
    again.retain_driver_endpoints(&BTreeSet::from([id()]), &BTreeSet::new(), NOW);
    assert!(again.is_driver_endpoint(&id()));
    again.retain_driver_endpoints(&BTreeSet::new(), &BTreeSet::new(), NOW);
    assert!(again.state().driver.endpoints.is_empty());

    // Docker takes the link out of a container that ends.
    let mut ended = restarted("n1", joined().state().clone());
    let all = BTreeSet::from([id()]);
    ended.retain_driver_endpoints(&all, &all, NOW + 1000);
    assert!(ended.is_driver_endpoint(&id()), "the link may be on its way into the container");
    ended.retain_driver_endpoints(&all, &all, NOW + 600_000);
    assert!(!ended.is_driver_endpoint(&id()));

    let mut gone = joined();
    gone.namespace_gone(&id());
    gone.refresh(NOW);
    assert!(gone.snapshot().tasks.is_empty());
}
