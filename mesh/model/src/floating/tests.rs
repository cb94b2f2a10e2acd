use super::*;
use crate::{Catalog, Node, NodeState, Record, Service};

fn node(name: &str) -> Record {
    Record::Node(Node {
        name: name.to_owned(),
        underlay: format!("10.77.0.1{}", &name[1..]).parse().unwrap(),
        state: NodeState::Up,
        version: String::new(),
        fast_path: true,
        ipv6: true,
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

fn ip(last: u8) -> IpAddr {
    [10, 77, 0, last].into()
}

fn part(fitness: Fitness, term: Option<u64>) -> AddressPart {
    let claim =
        |term| Claim { term, since_ms: 0, reason: "new".into(), from: None, is_pending: false };
    AddressPart {
        candidate: Some(Candidate {
            fitness,
            is_doubtful: false,
            ip: None,
            mac: None,
            lacks_route: false,
            link: None,
        }),
        claim: term.map(claim),
        ..AddressPart::default()
    }
}

fn record(ip: IpAddr, part: AddressPart) -> Record {
    let declaration = AddressDeclaration { version: 1, options: Some(AddressOptions::default()) };
    Record::Floating(Floating { ip, declaration: Some(declaration), part })
}

fn snapshot(records: impl Fn(&str) -> Vec<Record>) -> Snapshot {
    let mut catalog = Catalog::new(NodeId::of_name("n1"));
    for name in ["n1", "n2", "n3"] {
        catalog.set_owner(
            NodeId::of_name(name),
            true,
            records(name).into_iter().chain([node(name)]),
        );
    }
    catalog.snapshot(true)
}

fn firsts(snapshot: &Snapshot, dead: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for order in snapshot.successors(|node| *node != NodeId::of_name(dead)).values() {
        *counts.entry(snapshot.node_name(&order[0])).or_default() += 1;
    }
    counts
}

#[test]
fn addresses_spread_evenly_at_first_and_after_a_failure() {
    let each =
        |names: &[&str], count| names.iter().map(|name| ((*name).to_owned(), count)).collect();
    let new = snapshot(|_| (100..106).map(|n| record(ip(n), part(Fitness::Ready, None))).collect());
    assert_eq!(firsts(&new, ""), each(&["n1", "n2", "n3"], 2));
    let held = snapshot(|name| {
        let term = (name == "n1").then_some(1);
        (100..106).map(|n| record(ip(n), part(Fitness::Ready, term))).collect()
    });
    assert_eq!(firsts(&held, "n1"), each(&["n2", "n3"], 3));
}

#[test]
fn the_later_term_keeps_an_address_unless_its_node_is_doubtful() {
    let holder = |is_doubtful| {
        let snapshot = snapshot(|name| {
            let mut part = part(Fitness::Ready, Some(if name == "n2" { 2 } else { 1 }));
            part.candidate.as_mut().unwrap().is_doubtful = is_doubtful && name != "n3";
            vec![record(ip(100), part)]
        });
        snapshot.node_name(&snapshot.holders(&snapshot.addresses[&ip(100)])[0].0)
    };
    assert_eq!([holder(false), holder(true)], ["n2", "n3"]);
}

#[test]
fn a_removal_wins_over_the_copies_of_a_declaration_but_not_over_a_service() {
    let mut service = Service::new("web".parse().unwrap());
    service.floating = Some(ServiceAddresses { ips: vec![ip(101)], ..ServiceAddresses::default() });
    let snapshot = snapshot(|name| {
        let version = if name == "n2" { 2 } else { 1 };
        let options = (version == 1).then(AddressOptions::default);
        let declaration = Some(AddressDeclaration { version, options });
        let floating =
            |ip| Floating { ip, declaration: declaration.clone(), part: AddressPart::default() };
        let records = [100, 101].map(|last| Record::Floating(floating(ip(last))));
        records.into_iter().chain([Record::Service(service.clone())]).collect()
    });
    assert_eq!(snapshot.floating().map(|(ip, ..)| ip).collect::<Vec<_>>(), [ip(101)]);
}

#[test]
fn addresses_of_the_cluster_itself_and_beyond_the_limit_have_an_obstacle() {
    let wrong = [ip(12), "10.208.0.9".parse().unwrap(), "fd70:6f72:746f:10::1".parse().unwrap()];
    let obstacles = |ips: &[IpAddr]| -> Vec<String> {
        let all = snapshot(|_| ips.iter().map(|ip| record(*ip, AddressPart::default())).collect());
        all.addresses.into_values().filter_map(|view| view.obstacle).collect()
    };
    let found = obstacles(&wrong);
    assert!(found[0].contains("node n2") && found[1..].iter().all(|it| it.contains("ingress")));
    assert_eq!(found.len(), 3);
    assert_eq!(obstacles(&(100..134).map(ip).collect::<Vec<_>>()).len(), 2);
    for text in ["10.0.0.1/24", "127.0.0.1", "::", "fe80::1", "224.0.0.18", "::ffff:169.254.0.1"] {
        assert!(parse_floating(text).is_err(), "{text}");
    }
}

#[test]
fn the_largest_records_survive_their_encoding() {
    let longest = "n".repeat(63);
    let nodes = vec![longest.clone(); AddressOptions::MAX_NODES];
    let options = AddressOptions { nodes, ..AddressOptions::default() };
    let v6: IpAddr = "2001:db8::100".parse().unwrap();
    let mut part =
        AddressPart { problem: Some("x".repeat(250)), ..part(Fitness::Ready, Some(u64::MAX)) };
    part.claim.as_mut().unwrap().from = Some(longest);
    part.offered_to = Some(NodeId::of_name("n2"));
    part.delay = Some(MoveDelay { node: NodeId::of_name("n2"), reason: "other_service".into() });
    let declaration =
        Some(AddressDeclaration { version: u64::MAX, options: Some(options.clone()) });
    let service = Service::new("web".parse().unwrap());
    let floating = Some(ServiceAddresses { ips: vec![v6], options });
    for record in [
        Record::Floating(Floating { ip: v6, declaration, part }),
        Record::Service(Service { floating, ..service.clone() }),
        Record::Service(Service { zone_first: true, ..service }),
    ] {
        let key = crate::RecordKey::decode(&record.key().encode()).unwrap().unwrap();
        assert_eq!(Record::decode(&key, &record.encode().unwrap()).unwrap(), record);
    }
}
