use proptest::prelude::*;

use super::*;
use crate::{Catalog, Container, NodeId, Record, Scope};

fn container(name: &str, last: u8, started_ms: u64) -> Container {
    Container {
        id: format!("{name}{started_ms}").parse().unwrap(),
        names: vec![name.to_owned()],
        project: name.rsplit_once('_').map(|(project, _)| project.to_owned()),
        service: None,
        started_ms,
        addresses: vec![(Scope::of_docker("back"), [10, 0, 1, last].into())],
        rules: None,
        has_own_kernel: false,
        is_internal: false,
        private_ports: Vec::new(),
        first_check: None,
        project_services: Vec::new(),
    }
}

fn directory(containers: impl IntoIterator<Item = Container>) -> Directory {
    let mut catalog = Catalog::new(NodeId::of_name("n1"));
    catalog.set_owner(NodeId::of_name("n1"), true, containers.into_iter().map(Record::Container));
    Directory::of(&catalog.snapshot(true))
}

#[test]
fn rules_are_written_as_they_are_read() {
    for text in [
        "db",
        "db:5432",
        "shop_*:8000-8010/tcp",
        "*:53/udp",
        "internet:443",
        "10.0.0.0/8",
        "10.1.2.3:80",
        "fd00::/8",
        "[fd00::/8]:443",
        "[fd00::1]:443/tcp",
    ] {
        assert_eq!(text.parse::<Rule>().unwrap().to_string(), text);
    }
    for text in [
        "",
        ":80",
        "5432",
        "db:",
        "db:0",
        "db:65536",
        "db:9-8",
        "db:80/sctp",
        "db:80 api:80",
        "10.1.2.3/8",
        "10/8",
        "10.0.*.*",
        "10.0.0.256",
        "[fd00::1",
        "[fd00::1]80",
        "(outside)",
        "a\"; flush",
    ] {
        assert!(text.parse::<Rule>().is_err(), "{text}");
    }
}

#[test]
fn a_name_means_the_own_projects_service_first() {
    let names = ["api", "shop_api", "blog_api", "shop_old_db", "traefik"];
    let all = directory(names.iter().zip(1..).map(|(name, last)| container(name, last, 1)));
    let named =
        |project, name| all.named(project, name).iter().map(|it| it.name()).collect::<Vec<_>>();
    assert_eq!(named(Some("shop"), "api"), ["shop_api"]);
    assert_eq!(named(Some("shop"), "traefik"), ["traefik"]);
    assert_eq!(named(Some("shop"), "blog_api"), ["blog_api"]);
    assert_eq!(named(None, "api"), ["api"]);
    assert!(named(Some("shop"), "old_db").is_empty());
    assert_eq!(named(None, "*_a*i"), ["blog_api", "shop_api"]);
    assert!(named(None, "api*api").is_empty());
}

#[test]
fn an_address_belongs_to_its_latest_container() {
    let all =
        directory([container("db", 1, 1), container("api", 2, 1), container("stranger", 2, 2)]);
    let db = all.named(None, "db")[0];
    assert_eq!(all.at(db, [10, 0, 1, 2].into()).unwrap().name(), "stranger");
    assert!(all.meant(db, &Peer::Name("api".into())).is_empty());
}

#[test]
fn a_range_allows_only_known_addresses_between_nodes() {
    let rules =
        Rules { from: Some(vec!["10.0.0.0/8".into(), "a later form".into()]), ..Rules::default() };
    let all = directory([
        Container { rules: Some(rules), ..container("db", 1, 1) },
        container("api", 2, 1),
    ]);
    let address = "10.0.1.1/24".parse().unwrap();
    let subnet =
        Subnet { scope: Scope::of_docker("back"), address, gateway: None, is_ingress: false };
    let network = NetworkContext { subnets: vec![subnet], published: Vec::new() };
    let snapshot = crate::Snapshot::empty(NodeId::of_name("n1"));
    let policy = CompiledPolicy::of((&snapshot, &all), all.named(None, "db")[0], &network).unwrap();
    assert_eq!(policy.overlays, ["10.0.1.0/24".parse().unwrap()].into());
    let known: Vec<_> = policy.from.unwrap().into_iter().flat_map(|it| it.known).collect();
    assert_eq!(known, [IpAddr::from([10, 0, 1, 1]), [10, 0, 1, 2].into()]);
}

#[test]
fn a_record_of_any_container_fits() {
    let long = Container {
        names: vec!["n".repeat(63); 40],
        addresses: vec![(Scope::of_docker("0123456789abcdef"), "fd00::1".parse().unwrap()); 60],
        ..container("db", 1, 1)
    };
    let record = Record::Container(long.shortened());
    assert_eq!(Record::decode(&record.key(), &record.encode().unwrap()).unwrap(), record);
}

proptest! {
    #[test]
    fn a_rule_means_the_same_after_it_is_written(text in r"[\[\]a-c0-3*:./-]{0,14}(:[0-9]{1,5})?") {
        if let Ok(rule) = text.parse::<Rule>() {
            prop_assert_eq!(rule.to_string().parse::<Rule>(), Ok(rule));
        }
    }
}

#[test]
fn the_internet_has_no_cloud_service_and_few_ports_of_nodes() {
    let node = serde_json::json!({
        "name": "n1", "underlay": "10.0.0.1", "state": "up", "version": "", "fast_path": false, "ipv6": false,
        "addresses": ["203.0.113.9/24"],
    });
    let mut catalog = Catalog::new(NodeId::of_name("n1"));
    catalog.set_owner(
        NodeId::of_name("n1"),
        true,
        [Record::Node(serde_json::from_value(node).unwrap())],
    );
    let snapshot = catalog.snapshot(true);
    let allows = |rule: &str, ip: &str, port| {
        let rules = Rules { to: Some(vec![rule.to_owned()]), ..Rules::default() };
        let workload = Workload { rules: Some(rules), ..Workload::default() };
        let cluster = (&snapshot, &Directory::default());
        let policy = CompiledPolicy::of(cluster, &workload, &NetworkContext::default()).unwrap();
        policy.allows(Side::To, ip.parse().unwrap(), Target::Port(Protocol::Tcp, port))
    };
    assert!(allows("internet", "203.0.113.8", 22) && !allows("internet", "168.63.129.16", 80));
    assert!(allows("internet", "203.0.113.9", 443) && !allows("internet", "203.0.113.9", 22));
    assert!(
        allows("internet:22", "203.0.113.9", 22) && !allows("internet:20-30", "203.0.113.9", 80)
    );
}
