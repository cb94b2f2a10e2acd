use super::*;
use crate::{Catalog, Node, NodeSlices, Protocol, Record, Service, ServiceNetwork};

fn name(text: &str) -> NetworkName {
    text.parse().unwrap()
}

fn net(text: &str, subnet: &str) -> Record {
    Record::Network(Network {
        name: name(text),
        vni: 5000,
        subnet: subnet.parse().unwrap(),
        internal: false,
        encrypted: false,
        spec_version: 1,
        created_ms: 1,
        removed: false,
        stack: None,
        own_range: None,
    })
}

/// Claims slices for `count` nodes. Each node sees the claims of those before it.
fn claim_in_turn(subnet: &str, count: usize) -> Vec<Result<Slice, Exhausted>> {
    let mut catalog = Catalog::new(NodeId::of_name("n0"));
    (0..count)
        .map(|i| {
            let node = NodeId::of_name(&format!("n{i}"));
            let declared = (i == 0).then(|| net("app", subnet));
            catalog.set_owner(node, true, declared.clone());
            let slice = slice(&catalog.snapshot(true), node, &name("app"), i as u64);
            if let Ok(slice) = slice {
                let attach =
                    Record::NodeSlices(NodeSlices { network: name("app"), slices: vec![slice] });
                catalog.set_owner(node, true, declared.into_iter().chain([attach]));
            }
            slice
        })
        .collect()
}

#[test]
fn slices_do_not_meet_and_keep_off_the_vips() {
    let slices: Vec<Slice> =
        claim_in_turn("10.1.2.0/24", 47).into_iter().map(Result::unwrap).collect();
    let vips = vip_range("10.1.2.0/24".parse().unwrap());
    assert_eq!(vips.to_string(), "10.1.2.192/26");
    for (i, a) in slices.iter().enumerate() {
        assert_eq!(a.prefix.prefix(), 30);
        assert!(!a.prefix.overlaps(vips));
        assert!(slices.iter().skip(i + 1).all(|b| !a.prefix.overlaps(b.prefix)));
    }
    let full = claim_in_turn("10.1.2.0/24", 48);
    assert!(matches!(full.last(), Some(Err(Exhausted::Slices { .. }))));
}

#[test]
fn a_network_of_the_usual_size_holds_many_nodes() {
    assert!(claim_in_turn("10.224.16.0/20", 191).iter().all(Result::is_ok));
}

#[test]
fn each_further_slice_of_a_node_doubles_what_it_has_until_the_network_is_full() {
    let mut catalog = Catalog::new(NodeId::of_name("a"));
    let me = NodeId::of_name("a");
    let mut slices: Vec<Slice> = Vec::new();
    let (full, lengths) = loop {
        let attach =
            Record::NodeSlices(NodeSlices { network: name("app"), slices: slices.clone() });
        catalog.set_owner(me, true, [net("app", "10.1.2.0/24"), attach]);
        match slice(&catalog.snapshot(true), me, &name("app"), 1) {
            Ok(next) => slices.push(next),
            Err(error) => {
                let lengths: Vec<u8> = slices.iter().map(|s| s.prefix.prefix()).collect();
                break (error, lengths);
            }
        }
    };
    assert!(matches!(full, Exhausted::Slices { .. }));
    assert_eq!(lengths[..4], [30, 30, 29, 28]);
    let addresses: u32 = slices.iter().map(|s| s.prefix.size()).sum();
    assert_eq!(addresses, 256 - 64 - 4, "all but the VIPs and the first block");
}

#[test]
fn a_contested_slice_stays_with_the_older_claim() {
    let (a, b) = (NodeId::of_name("a"), NodeId::of_name("b"));
    let prefix = "10.1.2.16/28".parse().unwrap();
    let attach = |claimed_ms| {
        Record::NodeSlices(NodeSlices {
            network: name("app"),
            slices: vec![Slice { prefix, claimed_ms }],
        })
    };
    let mut catalog = Catalog::new(a);
    catalog.set_owner(a, true, [net("app", "10.1.2.0/24"), attach(20)]);
    catalog.set_owner(b, true, [attach(10)]);
    let snapshot = catalog.snapshot(true);
    let slices = &snapshot.networks[&name("app")].slices;
    assert!(slices.contains_key(&b) && !slices.contains_key(&a));
    // An absent node keeps its claim and its routes.
    catalog.set_owner(b, false, [attach(10)]);
    let snapshot = catalog.snapshot(true);
    assert_eq!(snapshot.networks[&name("app")].slices.keys().collect::<Vec<_>>(), [&b]);
    let next = slice(&snapshot, a, &name("app"), 30).unwrap();
    assert!(!next.prefix.overlaps(prefix));
}

#[test]
fn vips_and_ports_keep_off_those_of_other_services() {
    let me = NodeId::of_name("a");
    let service = |id: &str, vip, published| {
        let mut service = Service::new(id.parse().unwrap());
        service.networks = vec![ServiceNetwork { name: name("app"), aliases: vec![], vip }];
        service.ports = vec![PublishedPort::new(published, 80, Protocol::Tcp)];
        service
    };
    let mut catalog = Catalog::new(me);
    let mut records = vec![net("app", "10.1.2.0/24")];
    for i in 0..40 {
        let id = format!("s{i}");
        catalog.set_owner(me, true, records.clone());
        let snapshot = catalog.snapshot(true);
        let open = PublishedPort::new(0, 80, Protocol::Tcp);
        let taken = Taken::new(&snapshot);
        let vip = vip(&snapshot, &taken, &id.parse().unwrap(), &name("app")).unwrap();
        let published = published_port(&taken, &id.parse().unwrap(), &open, &[]).unwrap();
        assert!(PORT_RANGE.contains(&published));
        records.push(Record::Service(service(&id, Some(vip), published)));
    }
    catalog.set_owner(me, true, records);
    let snapshot = catalog.snapshot(true);
    let mut vips: Vec<_> = snapshot.services.values().map(|v| v.service.networks[0].vip).collect();
    vips.sort();
    vips.dedup();
    assert_eq!(vips.len(), 40);
    assert!(snapshot.services.values().all(|v| v.problems.is_empty() && v.ports.len() == 1));
}

#[test]
fn nodes_that_claim_at_once_beside_a_subnet_that_others_hand_out_do_not_meet() {
    let mut catalog = Catalog::new(NodeId::of_name("n0"));
    let nodes: Vec<NodeId> = (0..200).map(|i| NodeId::of_name(&format!("n{i}"))).collect();
    for node in &nodes {
        let snapshot = catalog.snapshot(true);
        let slices = vec![slice(&snapshot, *node, &NetworkName::ingress(), 1).unwrap()];
        let attach = NodeSlices { network: NetworkName::ingress(), slices };
        catalog.set_owner(*node, true, [Record::NodeSlices(attach)]);
    }
    let subnet = "10.10.3.0/24".parse().unwrap();
    let range = own_range(&catalog.snapshot(true), &name("app"), subnet).unwrap();
    let Record::Network(app) = net("app", "10.10.3.0/24") else { unreachable!() };
    let app = Network { own_range: Some(range), ..app };
    catalog.set_owner(NodeId::of_name("declares"), true, [Record::Network(app.clone())]);
    let snapshot = catalog.snapshot(true);
    let mut claimed = BTreeSet::new();
    for node in nodes {
        let slice = slice(&snapshot, node, &app.name, 1).unwrap().prefix;
        assert!(range.contains(slice.ip()) && slice.prefix() == 32);
        assert!(!vip_range(range).overlaps(slice), "{slice}");
        assert!(claimed.insert(slice), "{slice} is claimed twice");
    }
    let id = "web".parse().unwrap();
    assert!(
        vip_range(range).contains(
            vip(&snapshot, &Taken::new(&Snapshot::empty(NodeId::of_name("n1"))), &id, &app.name)
                .unwrap()
        )
    );
    // No other network may use addresses of this range.
    let other = Network {
        name: name("other"),
        vni: 5001,
        subnet: range,
        created_ms: 2,
        own_range: None,
        ..app
    };
    catalog.set_owner(NodeId::of_name("late"), true, [Record::Network(other)]);
    let problems = &catalog.snapshot(true).networks[&name("other")].problems;
    assert!(!problems.is_empty());
}

/// Returns a snapshot of nodes that use these ranges.
fn used(ranges: &[&str]) -> Snapshot {
    let mut catalog = Catalog::new(NodeId::of_name("n0"));
    for (i, range) in ranges.iter().enumerate() {
        let node = Record::Node(Node {
            name: format!("n{i}"),
            underlay: Ipv4Addr::new(192, 0, 2, 1).into(),
            state: crate::NodeState::Up,
            version: String::new(),
            fast_path: false,
            ipv6: false,
            ranges: vec![range.parse().unwrap()],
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
        });
        catalog.set_owner(NodeId::of_name(&format!("n{i}")), true, [node]);
    }
    catalog.snapshot(true)
}

#[test]
fn subnets_are_chosen_where_no_node_has_a_route() {
    let ingress = |ranges: &[&str]| {
        let chosen = subnet(&used(ranges), &NetworkName::ingress());
        chosen.map(|subnet| subnet.to_string()).unwrap_or_default()
    };
    assert_eq!(ingress(&["10.0.0.0/24"]), "10.208.0.0/12");
    assert_eq!(ingress(&["10.0.0.0/24", "10.210.5.0/24"]), "10.176.0.0/12");
    assert_eq!(ingress(&["10.0.0.0/8"]), "172.30.0.0/16");
    assert_eq!(ingress(&["10.0.0.0/8", "172.16.0.0/12"]), "100.64.0.0/11");
    assert_eq!(ingress(&["10.0.0.0/8", "172.16.0.0/12", "100.64.0.0/10"]), "");

    let all = used(&["10.224.0.0/12"]);
    let elsewhere = subnet(&all, &name("app")).unwrap();
    assert!("10.160.0.0/12".parse::<Ipv4Network>().unwrap().contains(elsewhere.ip()));
    assert_eq!(elsewhere.prefix(), 20);
}

#[test]
fn slices_keep_off_the_nodes_routes_as_long_as_others_are_left() {
    let claim = |ranges: &[&str]| {
        let snapshot = used(ranges);
        slice(&snapshot, snapshot.me, &NetworkName::ingress(), 1)
    };
    let usual = claim(&[]).unwrap().prefix;
    let lan = usual.to_string();
    let beside = claim(&[&lan]).unwrap().prefix;
    assert!(!beside.overlaps(usual));
    // A wide route leads to few hosts, the route of a link to many.
    assert_eq!(claim(&["10.0.0.0/8"]).unwrap().prefix, usual);
    assert_eq!(claim(&["10.0.0.0/8", &lan]).unwrap().prefix, beside);

    let talking = |peers: &[Ipv4Network]| {
        let mut snapshot = used(&["10.0.0.0/24"]);
        let node = snapshot.nodes.values_mut().next().unwrap();
        Arc::make_mut(node).peers = peers.to_vec();
        slice(&snapshot, snapshot.me, &NetworkName::ingress(), 1)
    };
    assert_eq!(talking(&[usual]).unwrap().prefix, beside);
    let all = ingress_network().subnet;
    assert_eq!(talking(&[all]).unwrap().prefix, usual);
}
