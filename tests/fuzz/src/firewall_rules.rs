//! The outputs of `iptables-save` and `nft -j`, their evaluation, and the plan of exceptions.

use portolan_firewall::{Clients, Family, Firewall, GATE, Link, Node, Rules, Traffic};
use portolan_model::Protocol;

pub(crate) fn run(data: &[u8]) {
    let Ok(output) = std::str::from_utf8(data) else { return };
    let mut rules = Rules::default();
    if rules.add_nft(output).is_err() {
        rules.add_legacy(Family::V4, output);
    }
    let set = |prefix: &str| prefix.parse::<Clients>().unwrap();
    let link = |name: &str, clients| Link { name: name.to_owned(), clients };
    let containers = vec![link("docker_gwbridge", set("172.18.0.0/16"))];
    drop(rules.exceptions(&Traffic {
        resolver: Some([169, 254, 77, 53].into()),
        networks: Some(vec![set("10.208.0.0/16")]),
        has_gate: true,
        containers: containers.clone(),
    }));
    let node = Node {
        links: vec![link("eth0", Clients::all()), link("eth1", set("10.0.0.0/8"))],
        own: set("192.0.2.1"),
        containers,
        gate: Some(link(GATE, set("10.208.0.128/26"))),
        forwarding: [("eth0".to_owned(), Clients::all())].into(),
    };
    let firewall = Firewall::new(rules, node);
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let verdict = firewall.verdict(protocol, 8080);
        assert!(verdict.open.less(&verdict.relayed).is_empty());
        for closed in
            [&verdict.by_docker_user, &verdict.dropped_early, &verdict.closed_beside_docker]
        {
            assert!(!verdict.open.meets(closed));
        }
    }
}
