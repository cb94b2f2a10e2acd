//! Tests that records survive encoding, and that the catalog resolves conflicts the same way in any
//! order.
#![expect(clippy::unwrap_used, reason = "a test that cannot set up has failed")]

use std::net::Ipv4Addr;

use portolan_model::{
    Capability, Catalog, Endpoint, MAX_RECORD_BYTES, Node, NodeId, NodeState, Protocol,
    PublishedPort, Record, RecordKey, Service, ServiceNetwork, Task, TaskState,
};
use proptest::prelude::*;

fn service(id: &str, version: u64, created_ms: u64, port: u16) -> Service {
    let mut service = Service::new(id.parse().unwrap());
    service.spec_version = version;
    service.created_ms = created_ms;
    service.ports = vec![PublishedPort::new(port, 80, Protocol::Tcp)];
    service
}

fn node(name: &str, state: NodeState) -> Record {
    Record::Node(Node {
        name: name.into(),
        underlay: Ipv4Addr::LOCALHOST.into(),
        state,
        version: "1".into(),
        fast_path: false,
        ipv6: false,
        ranges: Vec::new(),
        peers: Vec::new(),
        max_records: None,
        capabilities: None,
        boot: None,
        is_cordoned: false,
        ingress_calls: None,
        addresses: Vec::new(),
        unserved: Vec::new(),
        local: None,
        encryption: None,
        zone: None,
    })
}

fn task(id: &str, service: &str) -> Record {
    Record::Task(Task {
        id: id.parse().unwrap(),
        service: service.parse().ok(),
        slot: 1,
        endpoints: vec![Endpoint {
            network: "ingress".parse().unwrap(),
            ip: Ipv4Addr::new(10, 208, 1, 2).into(),
            mac: None,
        }],
        state: TaskState::Healthy,
        weight: 1,
        docker: Vec::new(),
        closed: Vec::new(),
        labels: None,
        listeners: None,
        awaits_port: false,
        open_ports: None,
    })
}

#[test]
fn records_come_back_as_they_went() {
    let mut full = service("shop_web", 3, 7, 8080);
    full.allow = vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()];
    full.ipv6 = true;
    full.tcp_idle_ms = Some(900_000);
    full.networks = vec![ServiceNetwork {
        name: "shop".parse().unwrap(),
        aliases: vec!["web".into()],
        vip: Some(Ipv4Addr::new(10, 1, 2, 200)),
    }];
    for record in [node("n1", NodeState::Draining), Record::Service(full), task("t1", "web")] {
        let key = record.key();
        let decoded = RecordKey::decode(&key.encode()).unwrap().unwrap();
        assert_eq!(decoded, key);
        assert_eq!(Record::decode(&decoded, &record.encode().unwrap()).unwrap(), record);
    }
}

#[test]
fn a_node_with_many_addresses_still_has_a_record() {
    let Record::Node(mut own) = node("n1", NodeState::Up) else { unreachable!() };
    let long = "2001:db80:1111:2222:3333:4444:5555:6666/64".parse().unwrap();
    own.addresses = vec![long; Node::MAX_ADDRESSES];
    let record = Record::of_node(own);
    assert!(
        record.encode().is_ok() && matches!(record, Record::Node(it) if it.addresses.len() > 8)
    );
}

#[test]
fn a_node_of_an_older_version_has_what_it_knew() {
    let Record::Node(mut record) = node("n1", NodeState::Up) else { unreachable!() };
    (record.fast_path, record.ipv6) = (true, true);
    record.ranges = vec!["10.0.5.0/24".parse().unwrap()];
    record.peers = record.ranges.clone();
    let new = Record::Node(record.clone()).encode().unwrap();
    // The record is an array of ten fields. Older versions wrote four, five, six or eight of them.
    let ranges = [0x81, 0x82, 0x1a, 10, 0, 5, 0, 0x18, 24];
    assert_eq!(new[0], 0x8a);
    let new = new.strip_suffix(&[0xf6, 0x80]).expect("no limit of records, no unserved ports");
    let (before, last) = new.split_at(new.len() - 2 * ranges.len());
    assert_eq!(last, [ranges, ranges].concat());
    assert!(before.ends_with(&[0xf5, 0xf5]));
    let decoded = |fields: usize| {
        let mut value = before[..before.len() + fields.min(6) - 6].to_vec();
        value.extend(last.iter().filter(|_| fields == 8));
        value[0] = 0x80 + fields as u8;
        match Record::decode(&RecordKey::Node, &value).unwrap() {
            Record::Node(node) => (node.fast_path, node.ipv6, node.ranges == record.ranges),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(decoded(8), (true, true, true));
    assert_eq!(decoded(6), (true, true, false));
    assert_eq!(decoded(5), (true, false, false));
    assert_eq!(decoded(4), (false, false, false));
}

#[test]
fn a_node_has_the_capabilities_that_it_lists() {
    let Record::Node(unlisted) = node("n1", NodeState::Up) else { unreachable!() };
    let own = Node { capabilities: Some(Capability::own()), ..unlisted.clone() };
    let later = Node { capabilities: Some(vec![1, 70_000]), ..unlisted.clone() };
    let received = |node: &Node| {
        let sent = Record::Node(node.clone());
        let bytes = sent.encode().unwrap();
        let record = Record::decode(&RecordKey::Node, &bytes).unwrap();
        assert_eq!((&record, record.encode().unwrap()), (&sent, bytes));
        let Record::Node(node) = record else { unreachable!() };
        [Capability::RepliesThroughGate, Capability::Probes, Capability::HeaderInEveryDatagram]
            .map(|capability| node.has(capability))
    };
    assert_eq!(received(&unlisted), [false; 3]);
    assert!(own.is_supported() && !unlisted.is_supported());
    assert!(
        Capability::own().starts_with(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]),
        "agents of 0.8 list these"
    );
    for (version, last, is_supported) in [("0.7.0", 13, false), ("0.8.0", 15, true)] {
        let capabilities = Some((0..=last).collect());
        let released = Node { version: version.into(), capabilities, ..unlisted.clone() };
        assert_eq!(released.is_supported(), is_supported, "{version}");
    }
    assert_eq!(received(&own), [true; 3]);
    assert_eq!(received(&later), [false, true, false]);
}

#[test]
fn a_service_of_an_older_version_has_no_ipv6_and_no_operator() {
    let mut record = service("web", 1, 1, 8080);
    (record.ipv6, record.turn) = (true, 1);
    let new = Record::Service(record).encode().unwrap();
    // The record is an array of 21 fields. Older versions wrote 18, 19 or 20 of them.
    assert_eq!((new[0], &new[new.len() - 3..]), (0x95, &[0xf5, 1, 0x80][..]));
    let decoded = |fields: usize| {
        let mut value = new[..new.len() + fields - 21].to_vec();
        value[0] = 0x80 + fields as u8;
        let key = RecordKey::Service("web".parse().unwrap());
        match Record::decode(&key, &value).unwrap() {
            Record::Service(service) => (service.ipv6, service.is_operators()),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(decoded(20), (true, true));
    assert_eq!(decoded(19), (true, false));
    assert_eq!(decoded(18), (false, false));
}

#[test]
fn an_unknown_kind_is_none_and_a_wrong_key_an_error() {
    assert_eq!(RecordKey::decode(b"zfuture").unwrap(), None);
    let record = task("t1", "web");
    let other = RecordKey::Task("t2".parse().unwrap());
    assert!(Record::decode(&other, &record.encode().unwrap()).is_err());
}

#[test]
fn a_record_that_is_too_long_is_refused_with_its_name() {
    let mut long = service("web", 1, 1, 8080);
    long.ports = (0..200).map(|i| PublishedPort::new(8000 + i, 80, Protocol::Tcp)).collect();
    let error = Record::Service(long).encode().unwrap_err();
    assert!(error.bytes > MAX_RECORD_BYTES && error.to_string().contains("web"));
}

#[test]
fn the_older_service_keeps_a_contested_port() {
    let (a, b) = (NodeId::of_name("a"), NodeId::of_name("b"));
    let mut catalog = Catalog::new(a);
    catalog.set_owner(a, true, [Record::Service(service("late", 1, 20, 8080))]);
    catalog.set_owner(b, true, [Record::Service(service("web", 1, 10, 8080))]);
    let snapshot = catalog.snapshot(true);
    let late = snapshot.find_service("late").unwrap();
    assert!(late.ports.is_empty());
    assert_eq!(
        late.problems[0].to_string(),
        "port 8080/tcp is already published by service web; publish another one, or remove web"
    );
    assert!(snapshot.find_service("web").unwrap().problems.is_empty());
}

#[test]
fn names_that_differ_only_in_case_are_reported() {
    let a = NodeId::of_name("a");
    let on = |id: &str, created_ms: u64, port: u16, network: &str| {
        let mut service = service(id, 1, created_ms, port);
        let name = network.parse().unwrap();
        service.networks = vec![ServiceNetwork { name, aliases: Vec::new(), vip: None }];
        Record::Service(service)
    };
    let mut catalog = Catalog::new(a);
    let services = [on("api", 10, 1, "shop"), on("Api", 20, 2, "shop"), on("API", 30, 3, "bank")];
    catalog.set_owner(a, true, services);
    let snapshot = catalog.snapshot(true);
    let reported = |name: &str| {
        let view = snapshot.find_service(name).unwrap();
        view.problems.iter().any(|problem| problem.to_string().contains("DNS cannot tell"))
    };
    assert_eq!(["api", "Api", "API"].map(reported), [false, true, false]);
}

#[test]
fn a_removal_outranks_what_it_removes() {
    let (a, b) = (NodeId::of_name("a"), NodeId::of_name("b"));
    let mut catalog = Catalog::new(a);
    let gone = Service { removed: true, ..service("web", 2, 10, 8080) };
    catalog.set_owner(a, true, [Record::Service(gone)]);
    catalog.set_owner(b, true, [Record::Service(service("web", 1, 10, 8080))]);
    let snapshot = catalog.snapshot(true);
    assert!(snapshot.services.is_empty() && snapshot.removed_services.len() == 1);
    assert!(catalog.repeats_older_service(a, &service("web", 2, 10, 8080)));
}

#[test]
fn an_operators_declaration_goes_before_later_labels() {
    let (a, b) = (NodeId::of_name("a"), NodeId::of_name("b"));
    let mut catalog = Catalog::new(a);
    let of_file = Service { turn: 1, ..service("web", 1, 10, 8080) };
    catalog.set_owner(a, true, [Record::Service(of_file)]);
    catalog.set_owner(b, true, [Record::Service(service("web", 9, 10, 9090))]);
    let snapshot = catalog.snapshot(true);
    let web = snapshot.find_service("web").unwrap();
    assert_eq!(web.ports[0].published, 8080);
}

#[test]
fn on_a_draining_node_every_task_drains_and_on_an_absent_one_they_stay_until_it_leaves() {
    let (a, b) = (NodeId::of_name("a"), NodeId::of_name("b"));
    let mut catalog = Catalog::new(a);
    catalog.set_owner(b, true, [node("b", NodeState::Draining), task("t1", "web")]);
    let state =
        |c: &mut Catalog| c.snapshot(true).tasks.values().map(|t| t.state).collect::<Vec<_>>();
    assert_eq!(state(&mut catalog), [TaskState::Draining]);
    catalog.set_owner(b, false, [node("b", NodeState::Up), task("t1", "web")]);
    let snapshot = catalog.snapshot(true);
    assert!(snapshot.away.contains_key(&b) && !snapshot.nodes.contains_key(&b));
    assert_eq!(state(&mut catalog), [TaskState::Healthy]);
    catalog.set_owner(b, false, [node("b", NodeState::Leaving), task("t1", "web")]);
    assert_eq!(state(&mut catalog), []);
}

proptest! {
    #[test]
    fn bytes_from_anywhere_do_not_panic(key: Vec<u8>, value: Vec<u8>) {
        if let Ok(Some(key)) = RecordKey::decode(&key) {
            let _ = Record::decode(&key, &value);
        }
        for key in [RecordKey::Node, RecordKey::Service("web".parse().unwrap()), RecordKey::Task("t".parse().unwrap())] {
            let _ = Record::decode(&key, &value);
        }
    }

    #[test]
    fn the_order_of_arrival_does_not_matter(declarations in proptest::collection::vec((0_u8..4, 1_u64..4, 0_u64..3, 8080_u16..8083), 1..12), seed: usize) {
        // Each node makes one declaration per service, because it has one record per key.
        let mut records = std::collections::BTreeMap::new();
        for (i, (owner, version, created, port)) in declarations.into_iter().enumerate() {
            records.insert((owner, i % 3), service(&format!("s{}", i % 3), version, created, port));
        }
        let of_owner = |owner: u8| records.iter().filter(move |((o, _), _)| *o == owner).map(|(_, s)| Record::Service(s.clone()));
        let build = |order: &[u8]| {
            let mut catalog = Catalog::new(NodeId::of_name("0"));
            for owner in order {
                catalog.set_owner(NodeId::of_name(&owner.to_string()), true, of_owner(*owner));
            }
            catalog.snapshot(true)
        };
        let mut order = [0, 1, 2, 3];
        order.rotate_left(seed % 4);
        prop_assert_eq!(build(&[0, 1, 2, 3]), build(&order));
    }
}
