//! Tests of the catalog beside a restricted worker that publishes anything.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that cannot set up has failed"
)]

use std::{net::Ipv4Addr, sync::Arc};

use portolan_model::{
    AddressDeclaration, AddressOptions, AddressPart, Catalog, Claim, DockerGoal, DockerPart,
    DockerSetting, Encryption, Endpoint, Floating, MacAddress, Network, Node, NodeId, NodeSlices,
    Placement, Protocol, PublishedPort, Record, RecordKey, Roles, Service, Setting, Slice,
    Snapshot, Stage, Task, TaskState, TunnelAddress, claims,
};
use proptest::{prelude::*, sample::Index};

/// A signer, two honest workers and the thief. The thief's id is the smallest, which wins ties.
fn names() -> [&'static str; 4] {
    let mut names = ["a", "b", "c", "d"];
    names.sort_by_key(|name| std::cmp::Reverse(NodeId::of_name(name)));
    names
}

fn id(node: usize) -> NodeId {
    NodeId::of_name(names()[node])
}

fn roles(signers: &[usize]) -> Arc<Roles> {
    Arc::new(Roles {
        restriction: Some(1),
        signers: signers.iter().map(|it| (id(*it), names()[*it].to_owned())).collect(),
        workers: (0..4).filter(|it| !signers.contains(it)).map(|it| (id(it), None)).collect(),
        ..Roles::default()
    })
}

const ON: Setting = Setting { round: 1, trial: u32::MAX, stage: Stage::On };

fn node(node: usize, setting: Setting, claimed_ms: u64) -> Node {
    let address =
        TunnelAddress { ip: Ipv4Addr::new(247, 0, 0, node as u8 + 1), claimed_ms, is_label: false };
    let docker = DockerPart {
        setting: DockerSetting { number: setting.round, goal: DockerGoal::On },
        ..DockerPart::default()
    };
    let encryption = Encryption {
        setting,
        address: Some(address),
        key: Some([node as u8; 32]),
        docker: Some(docker),
        // Forgeries have no claim.
        swarm_port: (claimed_ms == 0).then_some(7789),
        ..Encryption::default()
    };
    let json = serde_json::json!({
        "name": names()[node], "underlay": format!("10.0.0.{node}"), "state": "up", "version": "", "fast_path": false, "ipv6": false,
    });
    Node { encryption: Some(encryption), ..serde_json::from_value(json).unwrap() }
}

fn slice(node: usize, claimed_ms: u64) -> Slice {
    let first = claims::ingress_network().subnet.nth(256 * (node as u32 + 1)).unwrap();
    Slice { prefix: format!("{first}/24").parse().unwrap(), claimed_ms }
}

fn slices(slices: Vec<Slice>) -> Record {
    Record::NodeSlices(NodeSlices { network: "ingress".parse().unwrap(), slices })
}

fn task(name: &str, node: usize) -> Record {
    let ip = slice(node, 0).prefix.nth(20).unwrap();
    Record::Task(Task {
        id: name.parse().unwrap(),
        service: Some("web".parse().unwrap()),
        slot: 1,
        endpoints: vec![Endpoint {
            network: "ingress".parse().unwrap(),
            ip: ip.into(),
            mac: Some(MacAddress::of_address(ip)),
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

fn service(name: &str, spec_version: u64, port: u16) -> Service {
    let ports = vec![PublishedPort::new(port, 80, Protocol::Tcp)];
    Service {
        spec_version,
        ports,
        created_ms: 100 / spec_version,
        ..Service::new(name.parse().unwrap())
    }
}

fn floating(last: u8, version: u64, options: Option<AddressOptions>) -> Record {
    let declaration = Some(AddressDeclaration { version, options });
    Record::Floating(Floating {
        ip: Ipv4Addr::new(192, 0, 2, last).into(),
        declaration,
        part: AddressPart::default(),
    })
}

fn honest(at: usize) -> Vec<Record> {
    let mut records = vec![
        Record::Node(node(at, ON, 50)),
        slices(vec![slice(at, 50)]),
        task(&format!("t{at}"), at),
    ];
    records.push(floating(1, 5, Some(AddressOptions::default())));
    records.push(Record::Network(Network { spec_version: 1, ..claims::ingress_network() }));
    records.extend((at == 0).then(|| Record::Service(service("web", 5, 80))));
    records
}

/// Returns a record of any kind, which may be another node's.
fn forgery() -> impl Strategy<Value = Record> {
    let declaration =
        (prop::sample::select(vec!["web", "new"]), 1..10_u64, 80..82_u16, any::<[bool; 2]>())
            .prop_map(|(name, version, port, [removed, is_unserved])| {
                let service = Service { removed, ..service(name, version, port) };
                if is_unserved { Record::Unserved(service) } else { Record::Service(service) }
            });
    let off = Setting { round: u32::MAX, trial: u32::MAX, stage: Stage::Off };
    prop_oneof![
        declaration,
        (0..3_usize, any::<Index>()).prop_map(|(of, which)| which.get(&honest(of)).clone()),
        (0..4_usize).prop_map(move |of| Record::Node(Node {
            name: names()[3].to_owned(),
            ..node(of, off, 0)
        })),
        (0..4_usize).prop_map(|of| slices(vec![slice(3, 50), slice(of, 0)])),
        (0..4_usize, 0..4_usize).prop_map(|(name, of)| task(&format!("t{name}"), of)),
        (0..3_usize).prop_map(|of| Record::Ended(format!("t{of}").parse().unwrap())),
        (0..3_usize).prop_map(|of| Record::Overruled(id(of), slice(of, 0).prefix)),
        (0..3_usize).prop_map(|of| Record::Placement(Placement {
            node: names()[of].to_owned(),
            zone: None,
            is_drained: true
        })),
        (1..3_u8, prop::option::of(Just(AddressOptions::default())))
            .prop_map(|(last, options)| floating(last, 9, options)),
        any::<bool>().prop_map(|removed| Record::Network(Network {
            spec_version: 9,
            vni: 7,
            removed,
            ..claims::ingress_network()
        })),
        Just(Record::Repeat(RecordKey::Service("web".parse().unwrap()))),
    ]
}

fn catalog(viewer: usize) -> Catalog {
    let mut catalog = Catalog::new(id(viewer));
    catalog.set_roles(&roles(&[0]), false);
    for at in 0..4 {
        catalog.set_owner(id(at), true, honest(at));
    }
    catalog
}

/// Returns all that does not belong to the thief itself.
fn of_others(snapshot: &Snapshot) -> String {
    let is_other = |node: &NodeId| *node != id(3);
    let services = snapshot.services.values().map(|it| (&it.service, &it.ports, &it.declared_by));
    let networks = snapshot
        .networks
        .values()
        .map(|it| (&it.network, it.slices.iter().filter(|it| is_other(it.0)).collect::<Vec<_>>()));
    let addresses = snapshot.floating().map(|(ip, options, _)| (ip, options));
    let all = (
        (services.collect::<Vec<_>>(), &snapshot.removed_services, &snapshot.unserved_services),
        (
            networks.collect::<Vec<_>>(),
            &snapshot.removed_networks,
            addresses.collect::<Vec<_>>(),
            &snapshot.placements,
        ),
        snapshot.tasks.values().filter(|it| is_other(&it.node)).collect::<Vec<_>>(),
        snapshot.nodes.iter().filter(|it| is_other(it.0)).collect::<Vec<_>>(),
        snapshot.tunnel_ends().into_iter().filter(|it| is_other(&it.0)).collect::<Vec<_>>(),
        (snapshot.encryption(), snapshot.docker_setting(), snapshot.swarm_ports()),
    );
    format!("{all:#?}")
}

proptest! {
    #[test]
    fn a_restricted_worker_changes_nothing_but_its_own_records(
        viewer in 0..3_usize,
        changes in prop::collection::vec((forgery(), prop::bool::weighted(0.8)), 1..25),
    ) {
        let mut catalog = catalog(viewer);
        let expected = of_others(&catalog.snapshot(true));
        for (record, is_added) in changes {
            catalog.change_owner(id(3), true, [(record.key(), is_added.then_some(record))]);
            let snapshot = catalog.snapshot(true);
            prop_assert_eq!(of_others(&snapshot), expected.as_str());
            if let Some(thief) = snapshot.node(&id(3)) {
                prop_assert!(thief.encryption.unwrap().key.is_none_or(|key| key == [3; 32]));
            }
            let own = snapshot.tasks.values().filter(|it| it.node == id(3));
            for ip in own.flat_map(|it| &it.task.endpoints).map(|it| it.ip) {
                prop_assert_eq!(ip, slice(3, 0).prefix.nth(20).unwrap());
            }
        }
        let mut untouched = self::catalog(viewer);
        for catalog in [&mut catalog, &mut untouched] {
            catalog.remove_owner(&id(3));
        }
        prop_assert_eq!(catalog.snapshot(true), untouched.snapshot(true));
    }
}

#[test]
fn a_promotion_and_a_demotion_take_effect_at_once() {
    let mut catalog = catalog(1);
    let new = Record::Service(service("new", 1, 81));
    catalog.change_owner(id(3), true, [(new.key(), Some(new))]);
    let services = [&[0][..], &[0, 3], &[3]].map(|signers| {
        catalog.set_roles(&roles(signers), false);
        catalog
            .snapshot(true)
            .services
            .keys()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    });
    assert_eq!(services, ["web", "new web", "new"]);
}

#[test]
fn an_excluded_worker_can_hand_an_address_over_but_cannot_claim_it() {
    let claim =
        Claim { term: 1, since_ms: 1, reason: String::new(), from: None, is_pending: false };
    let ip = Ipv4Addr::new(192, 0, 2, 1).into();
    let part = AddressPart { claim: Some(claim), ..AddressPart::default() };
    let claims = Record::Floating(Floating { ip, declaration: None, part });
    let excludes = floating(
        1,
        6,
        Some(AddressOptions { nodes: vec![names()[1].to_owned()], ..AddressOptions::default() }),
    );
    let is_seen = |changes: [(usize, &Record); 2]| {
        let mut catalog = catalog(1);
        for (node, record) in changes {
            catalog.change_owner(id(node), true, [(record.key(), Some(record.clone()))]);
            catalog.snapshot(true);
        }
        let other = Record::Service(service("new", 1, 81));
        catalog.change_owner(id(0), true, [(other.key(), Some(other))]);
        !catalog.snapshot(true).addresses[&ip].claims().is_empty()
    };
    assert!(is_seen([(3, &claims), (0, &excludes)]));
    assert!(!is_seen([(0, &excludes), (3, &claims)]));
}

#[test]
fn a_signer_decides_between_claims_that_nodes_have_seen_in_different_orders() {
    let mut catalog = catalog(1);
    catalog.snapshot(true);
    let holder = |catalog: &mut Catalog| {
        catalog
            .snapshot(true)
            .networks
            .values()
            .next()
            .unwrap()
            .slice_owner(slice(1, 0).prefix.ip())
    };
    let rival = slices(vec![slice(1, 0)]);
    catalog.change_owner(id(2), true, [(rival.key(), Some(rival))]);
    assert_eq!(holder(&mut catalog), Some(id(1)));
    let ruling = Record::Overruled(id(1), slice(1, 0).prefix);
    catalog.change_owner(id(0), true, [(ruling.key(), Some(ruling))]);
    assert_eq!(holder(&mut catalog), Some(id(2)));
}

#[test]
fn only_a_signer_that_has_lost_its_state_believes_most_workers() {
    let thief = Setting { round: 9, ..ON };
    let seen = [false, true].map(|is_new| {
        let mut catalog = catalog(0);
        catalog.set_roles(&roles(&[0]), is_new);
        catalog.set_owner(id(0), true, [Record::Node(node(0, Setting::default(), 50))]);
        catalog.set_owner(
            id(3),
            true,
            [Record::Node(node(3, thief, 50)), floating(2, 9, Some(AddressOptions::default()))],
        );
        let snapshot = catalog.snapshot(true);
        (
            snapshot.encryption(),
            snapshot.floating().map(|(ip, ..)| ip.to_string()).collect::<String>(),
        )
    });
    assert_eq!(seen, [(Setting::default(), String::new()), (ON, "192.0.2.1".to_owned())]);
}

#[test]
fn a_renamed_machine_keeps_its_key() {
    let mut catalog = catalog(0);
    catalog.snapshot(true);
    let mut renamed = node(3, ON, 50);
    renamed.encryption.as_mut().unwrap().key = Some([2; 32]);
    catalog.change_owner(id(2), false, []);
    catalog.change_owner(id(3), true, [(RecordKey::Node, Some(Record::Node(renamed)))]);
    let ends = catalog.snapshot(true).tunnel_ends();
    assert_eq!([2, 3].map(|it| ends[&id(it)].key), [None, Some([2; 32])]);
}
