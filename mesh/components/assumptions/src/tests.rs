use std::collections::BTreeSet;

use portolan_api::Code;
use portolan_docker::{
    Observed, OverlayEndpoints,
    observed::{Readable, read},
};
use portolan_firewall::{DockerRules, Family, Rules};
use portolan_overlay::{Balancer, ForeignBridge, OverlayLinks};
use serde_json::{Value, json};

use crate::{
    Findings,
    disagreement::Disagreement,
    evidence::Evidence,
    node::NodeEvidence,
    overlays::{Kernel, Overlay, Table},
};

const TASK: [u8; 4] = [10, 0, 1, 5];
const FILTER: &str = "*filter\n:FORWARD DROP [0:0]\n:DOCKER-USER - [0:0]\n:DOCKER-FORWARD - [0:0]\n\
                      -A FORWARD -j DOCKER-USER\n-A FORWARD -j DOCKER-FORWARD\nCOMMIT\n";
const NAT: &str = "*nat\n:DOCKER - [0:0]\n\
                   -A DOCKER -p tcp -m tcp --dport 80 -j DNAT --to-destination 172.18.0.2:80\n\
                   -A DOCKER -p tcp -m tcp --dport 81 -j DNAT --to-destination 172.17.0.2:8080\nCOMMIT\n";

/// A manager with a task on an overlay network that another node shares, and with a container that publishes a port.
struct World {
    observed: Observed,
    evidence: Evidence,
}

type Change = fn(&mut World);

fn parse<T: Readable>(json: Value) -> T {
    read(json).unwrap()
}

impl World {
    fn new() -> Self {
        let network = |name: &str, driver: &str, subnet: &str, bridge: &str| {
            parse(json!({
                "Id": name, "Name": name, "Driver": driver, "IPAM": {"Config": [{"Subnet": subnet}]},
                "Options": {"com.docker.network.bridge.name": bridge},
            }))
        };
        let observed = Observed {
            networks: vec![
                network("back", "overlay", "10.0.1.0/24", ""),
                network("bridge", "bridge", "172.17.0.0/16", "docker0"),
                network("docker_gwbridge", "bridge", "172.18.0.0/16", "docker_gwbridge"),
            ],
            services: vec![parse(json!({
                "ID": "web", "Spec": {"Name": "web"},
                "Endpoint": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 80}]},
            }))],
            containers: vec![parse(json!({
                "Id": "plain", "State": {"Status": "running", "Running": true},
                "NetworkSettings": {
                    "Ports": {"8080/tcp": [{"HostIp": "0.0.0.0", "HostPort": "81"}]},
                    "Networks": {"bridge": {"NetworkID": "bridge"}},
                },
            }))],
            ..Observed::default()
        };
        let bridge = |name: &str, address: &str| ForeignBridge {
            name: name.to_owned(),
            addresses: vec![address.parse().unwrap()],
            has_only_containers: true,
        };
        let node = NodeEvidence {
            bridges: vec![
                bridge("docker0", "172.17.0.1/16"),
                bridge("docker_gwbridge", "172.18.0.1/16"),
            ],
            own_cgroups: vec![true, true],
            ..NodeEvidence::default()
        };
        let overlays = vec![overlay(&observed)];

        let mut world =
            Self { observed, evidence: Evidence { node, overlays, ..Evidence::default() } };
        world.set_engine("iptables", 7789);
        world.set_rules(&[FILTER, NAT].concat());
        world
    }

    fn set_engine(&mut self, firewall: &str, port: u16) {
        self.observed.engine = parse(json!({
            "FirewallBackend": {"Driver": firewall},
            "Swarm": {"LocalNodeState": "active", "Cluster": {"DataPathPort": port}},
        }));
    }

    fn set_rules(&mut self, output: &str) {
        let mut rules = Rules::default();
        rules.add_iptables_nft(Family::V4, output);
        self.evidence.node.rules = DockerRules::in_iptables(&rules, [output].into_iter());
    }

    fn edit_rules(&mut self, from: &str, to: &str) {
        self.set_rules(&[FILTER, NAT].concat().replace(from, to));
    }

    fn overlay(&mut self) -> &mut Overlay {
        &mut self.evidence.overlays[0]
    }

    fn kernel(&mut self) -> &mut Kernel {
        self.overlay().kernel.as_mut().unwrap()
    }

    fn links(&mut self) -> &mut OverlayLinks {
        self.kernel().links.as_mut().unwrap()
    }

    fn set_table(&mut self, table: Table) {
        self.kernel().table = Some((Balancer::Ipvs, table));
    }

    /// Judges as an agent does, which asks for the endpoints only if it needs them.
    fn judge(mut self) -> BTreeSet<Disagreement> {
        if !self.overlay().needs_endpoints() {
            self.overlay().endpoints = OverlayEndpoints::default();
        }
        self.evidence.judge(&self.observed)
    }
}

fn overlay(observed: &Observed) -> Overlay {
    let links = OverlayLinks {
        ports: [7789].into(),
        remotes: [[192, 0, 2, 2].into()].into(),
        subnets: vec!["10.0.1.1/24".parse().unwrap()],
    };
    let kernel = Kernel {
        links: Some(links),
        linked: ["task".into(), "lb".into()].into(),
        has_neighbours: true,
        table: Some((Balancer::Ipvs, Table::Read(vec![[TASK.into()].into()]))),
    };
    Overlay {
        network: observed.networks[0].clone(),
        has_peers: true,
        sandboxes: ["task".into()].into(),
        tasks: [TASK.into()].into(),
        endpoints: OverlayEndpoints {
            balanced: [TASK.into()].into(),
            nodes: [[192, 0, 2, 1].into(), [192, 0, 2, 2].into()].into(),
        },
        kernel: Some(kernel),
    }
}

/// Each change breaks the assumption with this name.
const BREAKS: &[(&str, Change)] = &[
    ("namespace directory", |world| world.overlay().kernel = None),
    ("overlay namespaces", |world| world.kernel().links = None),
    ("container links", |world| world.kernel().linked = ["lb".into()].into()),
    ("VXLAN links", |world| world.links().ports.clear()),
    ("data path port", |world| world.links().ports = [4789].into()),
    ("data path port", |world| {
        world.set_engine("iptables", 0);
        world.evidence.swarm_ports = [4789].into();
    }),
    ("overlay bridges", |world| world.links().subnets.clear()),
    ("forwarding entries", |world| world.links().remotes.clear()),
    ("neighbour entries", |world| world.kernel().has_neighbours = false),
    ("balancer namespaces", |world| world.set_table(Table::NoNamespace)),
    ("balancer tables", |world| world.set_table(Table::Read(Vec::new()))),
    ("balancer tables", |world| world.set_table(Table::Read(vec![[[10, 0, 1, 9].into()].into()]))),
    ("firewall back end", |world| world.set_engine("ebpf+firewalld", 7789)),
    ("filter rules", |world| world.edit_rules("DOCKER-FORWARD", "MOBY-FORWARD")),
    ("NAT rules", |world| world.edit_rules("-m tcp --dport 81", "-m multiport --dports 81")),
    ("NAT rules", |world| world.edit_rules("172.18.0.2:80", "172.18.0.2")),
    ("mesh rules", |world| world.edit_rules("172.18.0.2", "169.254.9.2")),
    ("bridge names", |world| world.evidence.node.bridges[0].name = "moby0".into()),
    ("bridge names", |world| world.evidence.node.bridges[1].name = "br-0123456789ab".into()),
    ("cgroups", |world| world.evidence.node.own_cgroups = vec![false, false]),
];

/// States in which Docker is understood, although something is missing.
const HEALTHY: &[(&str, Change)] = &[
    ("nothing special", |_| {}),
    ("a flush, or `iptables: false`", |world| world.set_rules("")),
    ("a flush of the filter table", |world| world.set_rules(NAT)),
    ("a flush of the nat table", |world| world.set_rules(FILTER)),
    ("a user's chain after a flush", |world| {
        world.edit_rules("DOCKER-FORWARD", "DOCKER-USER-DENY");
    }),
    ("a user's own NAT", |world| {
        world.set_rules(&NAT.replace("DOCKER", "MINE").replace("172.18", "10.9"));
    }),
    ("SCTP", |world| world.edit_rules("-p tcp -m tcp --dport 80", "-p sctp -m sctp --dport 80")),
    ("a container has the mesh's port", |world| {
        world.edit_rules("172.18.0.2:80", "172.17.0.3:8080");
    }),
    ("firewalld", |world| world.set_engine("nftables+firewalld", 7789)),
    ("an old engine", |world| world.set_engine("", 0)),
    ("an engine in another namespace", |world| world.evidence.node.bridges.clear()),
    ("a user's own chain for Docker", |world| world.edit_rules("DOCKER-FORWARD", "docker_forward")),
    ("no IPVS", |world| world.kernel().table = None),
    ("the balancer does not answer", |world| world.set_table(Table::Unknown)),
    ("the only task is stopping", |world| world.set_table(Table::Read(vec![BTreeSet::new()]))),
    ("dnsrr, or a first health check", |world| {
        world.set_table(Table::Read(Vec::new()));
        world.overlay().endpoints.balanced.clear();
    }),
    ("a drained node, or a service scaled to 0", |world| {
        world.set_table(Table::Read(Vec::new()));
        world.overlay().tasks.clear();
        world.overlay().sandboxes.clear();
    }),
    ("Docker's gossip is slow", |world| {
        world.links().remotes.clear();
        world.kernel().has_neighbours = false;
        world.overlay().endpoints.nodes.pop_last();
    }),
    ("a container has moved its interface", |world| {
        world.overlay().sandboxes.extend(["vpn".into()]);
    }),
    ("a container has left its cgroup", |world| {
        world.evidence.node.own_cgroups = vec![false, true];
    }),
];

fn judged(change: Change) -> BTreeSet<Disagreement> {
    let mut world = World::new();
    change(&mut world);
    world.judge()
}

#[test]
fn each_broken_assumption_is_one_error_with_a_row_in_the_table() {
    let page = include_str!("../README.md");
    for (name, change) in BREAKS {
        let mut findings = Findings::default();
        for _ in 0..3 {
            assert_eq!(findings.problems(true), [], "{name}");
            findings.record("30.0.1", judged(*change));
        }

        let problems = findings.problems(true);
        let [problem] = &problems[..] else { panic!("{name}: {problems:?}") };
        assert!(problem.is(Code::EngineNotUnderstood) && problem.is_error());
        assert_eq!(problem.subject, format!("Docker's {name}"));
        assert!(problem.observed.contains("30.0.1"), "{problem}");
        assert!(page.contains(&format!("| {name} |")), "README.md lacks {name}");
    }
}

#[test]
fn a_healthy_engine_raises_nothing() {
    for (name, change) in HEALTHY {
        assert_eq!(judged(*change), BTreeSet::new(), "{name}");
    }
}

#[test]
fn hidden_namespaces_matter_only_to_encryption() {
    let mut findings = Findings::default();
    (0..3).for_each(|_| findings.record("", judged(|world| world.overlay().kernel = None)));
    assert!(findings.problems(false).is_empty() && !findings.permit_encryption());
}

#[test]
fn only_consecutive_checks_confirm_a_disagreement() {
    let lost = || judged(|world| world.kernel().links = None);
    let mut findings = Findings::default();
    assert!(!findings.permit_encryption(), "nothing has been checked");

    for interruption in
        [Findings::interrupt, |findings: &mut Findings| findings.record("", [].into())]
    {
        findings.record("", lost());
        findings.record("", lost());
        assert!(findings.problems(true).is_empty() && !findings.permit_encryption());
        interruption(&mut findings);
    }

    (0..3).for_each(|_| findings.record("", lost()));
    findings.interrupt();
    assert_eq!(findings.problems(true).len(), 1, "a silent engine clears nothing");
    findings.record("", judged(|world| world.evidence.node.own_cgroups = vec![false]));
    assert!(findings.problems(true).is_empty() && findings.permit_encryption());
}

#[test]
fn an_empty_listing_is_no_private_data_path() {
    let peers = |change: Change| {
        let mut world = World::new();
        change(&mut world);
        world.evidence.data_path_peers().map(|peers| peers.len())
    };
    assert_eq!(peers(|_| {}), Some(1));
    assert_eq!(peers(|world| world.kernel().links = None), Some(2), "the engine lists them too");
    let unknown: Change = |world| {
        world.overlay().kernel = None;
        world.overlay().endpoints.nodes.clear();
    };
    assert_eq!(peers(unknown), None);
}
