use std::{collections::BTreeSet, net::IpAddr};

use base::Context;
use portolan_api::Code;
use portolan_docker::observed::FirewallBackend;
use portolan_firewall::Family;
use portolan_model::{
    ClientLimits, DirectPort, PortBinding, Protocol, PublishMode, PublishedPort, Restrictions,
    Rules as Policy, Scope, Service, ServiceView, Subnet,
};
use portolan_plane::{FakePlane, PlaneKind, Planes, Server};
use sandboxes::{NetnsError, Sandbox};

use super::{filter::Rules, linger::LINGER_PERIOD, *};

const STRANGER: &str = "203.0.113.9";
const STRANGER_V6: &str = "2001:db8::9";

/// A node whose fast path serves the fixtures' service `web`, at port 8080.
struct Node {
    cx: Context,
    sandboxes: Vec<Sandbox>,
    containers: ContainerPorts,
    behind: Server,
    translated: BTreeSet<(Family, (Protocol, u16))>,
    gateway_targets: BTreeSet<((Protocol, u16), IpAddr)>,
    filter: FilterState,
    firewall: FirewallBackend,
    now: Instant,
}

impl Node {
    fn new() -> Self {
        Self {
            cx: portolan_fixtures::context(),
            sandboxes: Vec::new(),
            containers: ContainerPorts::default(),
            behind: Server::Plane(PlaneKind::Relay),
            translated: BTreeSet::new(),
            gateway_targets: BTreeSet::new(),
            filter: FilterState::Current,
            firewall: FirewallBackend::Iptables,
            now: Instant::now(),
        }
    }

    fn change_web(&mut self, change: impl FnOnce(&mut Service)) {
        let services = &mut Arc::make_mut(&mut self.cx.snapshot).services;
        change(Arc::make_mut(
            &mut services
                .get_mut(&"web".parse::<portolan_model::ServiceId>().unwrap())
                .unwrap()
                .service,
        ));
    }

    /// Declares a Swarm's service `db` with an allow list and the port 5432 in host mode.
    fn declare_db(&mut self) {
        let port = PublishedPort::new(5432, 5432, Protocol::Tcp);
        let db = Service {
            allow: vec!["192.0.2.0/24".parse().unwrap()],
            docker_ports: vec![PublishedPort { mode: PublishMode::Host, ..port }],
            spec_version: Service::FIRST_OF_SWARM,
            ..Service::new("db".parse().unwrap())
        };
        let services = &mut Arc::make_mut(&mut self.cx.snapshot).services;
        services.insert(db.id.clone(), ServiceView::unserved(Arc::new(db), BTreeSet::new()));
    }

    /// Starts a task of `db`, for which Docker has a NAT rule for IPv4 only.
    fn start_db(&mut self) {
        let mut task = portolan_fixtures::sandbox("db", 2, None);
        task.record.as_mut().unwrap().service = Some("db".parse().unwrap());
        task.swarm_rules = Some(Policy::default());
        task.bindings.on_node = Vec::from(["0.0.0.0", "::"].map(|ip| PortBinding {
            protocol: Protocol::Tcp,
            port: 5432,
            address: ip.parse().ok(),
            has_listener: true,
        }));
        self.sandboxes = vec![task];
        self.translated.insert((Family::V4, (Protocol::Tcp, 5432)));
    }

    fn step(&mut self) -> (forwarding::Status, Status) {
        let all = Arc::new(self.sandboxes.clone());
        let inventory =
            Inventory { all, is_complete: true, is_current: true, firewall: self.firewall.clone() };
        self.containers.update(&inventory, &self.cx.snapshot, self.now);
        let mut fake = Planes::<_, FakePlane>::new(FakePlane::default(), &self.cx.snapshot);
        fake.step();
        let mut planes =
            PlanesStatus { translated: self.translated.clone(), ..PlanesStatus::default() };
        planes.gateway_targets.clone_from(&self.gateway_targets);
        planes.fast.serves = true;
        planes.frontends = fake.frontends();
        planes.frontends.retain(|frontend, _| frontend.port == 8080);
        for status in planes.frontends.values_mut() {
            status.server = Server::Plane(PlaneKind::Ebpf);
            status.behind = self.behind;
        }
        let status = Status {
            is_pending: false,
            containers: Containers::Listed,
            list: list::entrances(&planes, &self.cx.snapshot, &inventory, &mut self.containers),
            on_host_network: containers::on_host_network(&inventory, &self.cx.snapshot),
            unknown_ports: self.containers.unknown(),
            bridge_subnets: containers::bridge_subnets(&inventory),
            filter: self.filter.clone(),
        };
        (forwarding::Status { planes: Some(planes), ..forwarding::Status::default() }, status)
    }

    fn report<T>(&mut self, read: impl FnOnce(Report<'_>) -> T) -> T {
        let (forwarding, status) = self.step();
        let forwarding = forwarding::Report { cx: &self.cx, status: &forwarding };
        read(Report { forwarding, status: &status, bans: BanStatus::default() })
    }

    fn script(&mut self) -> String {
        let (forwarding, status) = self.step();
        let chains =
            Rules::new(&status.list, &forwarding.planes.unwrap(), None, "docker0".into()).chains();
        chains.iter().map(ToString::to_string).collect()
    }

    fn problems(&mut self, code: Code) -> Vec<String> {
        let all = self.report(|it| it.problems());
        let own = all.iter().filter(|it| it.is(code));
        own.map(|it| format!("{}: {}", it.subject, it.observed)).collect()
    }

    fn closed_to(&mut self, client: &str) -> Vec<String> {
        let client: IpAddr = client.parse().unwrap();
        let closed = self.report(|it| it.client(client, Vec::new())).closed;
        closed.iter().map(|line| line.split(": ").next().unwrap().to_owned()).collect()
    }
}

#[test]
fn a_node_without_restrictions_has_no_table() {
    let mut node = Node::new();
    node.start_db();
    assert_eq!(node.script(), "");
    assert_eq!(node.closed_to(STRANGER), [""; 0]);
}

#[test]
fn a_starting_agent_does_not_claim_that_restrictions_hold() {
    let mut node = Node::new();
    let warns = |node: &Node| {
        let forwarding =
            forwarding::Report { cx: &node.cx, status: &forwarding::Status::default() };
        let report = Report { forwarding, status: &Status::pending(), bans: BanStatus::default() };
        report.problems().iter().any(|it| it.observed.contains("still starting"))
    };
    assert!(!warns(&node));
    node.declare_db();
    assert!(warns(&node));
}

#[test]
fn an_allow_list_covers_a_port_in_host_mode_before_during_and_after_its_task() {
    let mut node = Node::new();
    node.declare_db();
    let forwarded = "ct original proto-dst 5432 ip saddr != { 192.0.2.0/24 } counter drop";
    assert!(node.script().contains(forwarded) && !node.script().contains("tcp dport"));

    node.start_db();
    let rules = [
        "meta nfproto ipv4 tcp dport { 5432 } ip saddr != { 192.0.2.0/24 } counter drop",
        "meta nfproto ipv6 tcp dport { 5432 } counter drop",
    ];
    let has_rules = |node: &mut Node| rules.iter().all(|rule| node.script().contains(rule));
    assert!(has_rules(&mut node), "{}", node.script());
    assert_eq!(node.closed_to(STRANGER_V6), ["*:5432/tcp of db"]);
    assert_eq!(node.closed_to("192.0.2.7"), [""; 0]);

    // `docker service rm` removes the declaration before the task ends.
    Arc::make_mut(&mut node.cx.snapshot)
        .services
        .remove(&"db".parse::<portolan_model::ServiceId>().unwrap());
    assert!(has_rules(&mut node));
    node.containers = serde_json::from_value(serde_json::json!(node.containers)).unwrap();
    node.sandboxes.clear();
    assert!(has_rules(&mut node));
    assert_eq!(node.closed_to(STRANGER), [""; 0], "the port is gone");
    node.now += LINGER_PERIOD;
    assert_eq!(node.script(), "");
}

#[test]
fn an_allow_list_covers_the_own_address_of_a_container_until_another_has_it() {
    let mut node = Node::new();
    node.declare_db();
    node.start_db();
    let direct = |address: &str, is_open| DirectPort {
        protocol: Protocol::Tcp,
        port: 5432,
        address: address.parse().unwrap(),
        is_open,
    };
    node.sandboxes[0].bindings.on_node.clear();
    node.sandboxes[0].bindings.direct = vec![direct("172.18.0.2", false), direct("fd83::2", true)];
    let covered = |node: &mut Node| {
        let script = node.script();
        ["ip daddr 172.18.0.2 tcp dport { 5432 }", "ip6 daddr fd83::2 tcp dport { 5432 }"]
            .map(|rule| script.contains(rule))
    };
    assert_eq!(covered(&mut node), [true, true]);
    assert_eq!(node.closed_to(STRANGER_V6), ["[fd83::2]:5432/tcp of db"]);
    assert_eq!(node.closed_to(STRANGER), [""; 0], "Docker may keep that way closed");
    let address = "fd83::2/64".parse().unwrap();
    node.sandboxes[0].network.subnets =
        vec![Subnet { scope: Scope::Node, address, gateway: None, is_ingress: false }];
    assert_eq!(node.closed_to("fd83::3"), [""; 0], "a neighbour");

    node.containers = serde_json::from_value(serde_json::json!(node.containers)).unwrap();
    let mut next = portolan_fixtures::sandbox("next", 3, None);
    next.network.subnets = vec![Subnet {
        scope: Scope::Node,
        address: "172.18.0.2/16".parse().unwrap(),
        gateway: None,
        is_ingress: false,
    }];
    node.sandboxes = vec![next];
    assert_eq!(covered(&mut node), [false, true]);
}

#[test]
fn an_allow_list_covers_the_address_that_docker_does_not_report() {
    let mut node = Node::new();
    node.declare_db();
    node.start_db();
    let task = &mut node.sandboxes[0];
    let on_overlay = "10.0.1.5/24".parse().unwrap();
    task.network.published = vec![PublishedPort::new(5432, 5433, Protocol::Tcp)];
    task.network.subnets = vec![Subnet {
        scope: Scope::of_docker("back"),
        address: on_overlay,
        gateway: None,
        is_ingress: false,
    }];
    task.netns.as_mut().unwrap().addresses = vec![on_overlay, "172.18.0.4/16".parse().unwrap()];
    let script = node.script();
    assert!(script.contains("ip daddr 172.18.0.4 tcp dport { 5433 }"), "{script}");
    assert!(!script.contains("10.0.1.5"), "{script}");
}

#[test]
fn an_allow_list_covers_the_address_of_swarms_balancer_until_a_container_has_it() {
    let mut node = Node::new();
    node.behind = Server::Docker;
    node.change_web(|web| web.allow = vec!["192.0.2.0/24".parse().unwrap()]);
    node.gateway_targets = BTreeSet::from([
        ((Protocol::Tcp, 8080), "172.18.0.2".parse().unwrap()),
        // This is a container's port in host mode.
        ((Protocol::Tcp, 5432), "172.18.0.4".parse().unwrap()),
    ]);
    let rule = "ip daddr 172.18.0.2 tcp dport { 8080 } ip saddr != { 192.0.2.0/24 } counter drop";
    assert!(node.script().contains(rule), "{}", node.script());
    assert!(!node.script().contains("172.18.0.4"));
    assert_eq!(node.closed_to(STRANGER), ["*:8080/tcp of web"]);

    // The next agent starts before Docker has written its rules.
    node.containers = serde_json::from_value(serde_json::json!(node.containers)).unwrap();
    node.gateway_targets.clear();
    assert!(node.script().contains(rule));

    let mut next = portolan_fixtures::sandbox("next", 3, None);
    next.network.subnets = vec![Subnet {
        scope: Scope::Node,
        address: "172.18.0.2/16".parse().unwrap(),
        gateway: None,
        is_ingress: false,
    }];
    node.sandboxes = vec![next];
    assert!(!node.script().contains("172.18.0.2"));

    // A container that only claims the address does not take it from Docker's rules.
    node.gateway_targets = BTreeSet::from([((Protocol::Tcp, 8080), "172.18.0.2".parse().unwrap())]);
    assert!(node.script().contains(rule));
}

#[test]
fn a_binding_that_no_filter_covers_is_reported() {
    let mut node = Node::new();
    node.declare_db();
    node.start_db();
    node.sandboxes[0].bindings.on_node.clear();
    node.sandboxes[0].bindings.unknown = vec!["5000/sctp".to_owned()];
    let problems = node.problems(Code::RestrictionNotEnforced);
    assert!(
        problems[0]
            .starts_with("service db: its restrictions may not be enforced on its port 5000/sctp")
    );
    let client = node.report(|report| report.client(STRANGER.parse().unwrap(), Vec::new()));
    assert!(client.not_enforced[0].starts_with("port 5000/sctp of service db: allow not enforced"));
    node.sandboxes.clear();
    assert_eq!(node.problems(Code::RestrictionNotEnforced), [""; 0]);
}

#[test]
fn a_restriction_that_does_not_hold_is_reported() {
    let mut node = Node::new();
    node.start_db();
    assert!(node.problems(Code::RestrictionNotEnforced)[0].contains("has not got the service"));
    node.declare_db();
    assert_eq!(node.problems(Code::RestrictionNotEnforced), [""; 0]);

    node.filter = FilterState::Failed("no nft".to_owned());
    let problem = "service db: `allow` may not be enforced on *:5432/tcp: no nft";
    assert_eq!(node.problems(Code::RestrictionNotEnforced), [problem]);
    let client = node.report(|it| it.client(STRANGER.parse().unwrap(), Vec::new()));
    assert_eq!((client.closed.len(), client.not_enforced.len()), (0, 1));

    let mut on_host = portolan_fixtures::sandbox("redis", 3, None);
    on_host.netns = Err(NetnsError::HostNetwork);
    on_host.restrictions.allow = Restrictions::nobody();
    (node.sandboxes, node.filter) = (vec![on_host], FilterState::Current);
    assert!(node.problems(Code::RestrictionNotEnforced)[0].starts_with("container redis: "));
}

#[test]
fn limits_are_reported_where_docker_carries_clients_all_the_time() {
    let mut node = Node::new();
    let limits = ClientLimits { connections: Some(1), rate: None };
    node.change_web(|web| web.limits = limits);
    node.behind = Server::Docker;
    assert_eq!(node.problems(Code::LimitsNotEnforced), [""; 0]);
    node.start_db();
    node.sandboxes[0].restrictions.limits = limits;
    assert_eq!(node.problems(Code::LimitsNotEnforced).len(), 2, "by NAT and by the proxy");
}

#[test]
fn entrances_that_hide_clients_are_named_and_can_be_closed() {
    let mut node = Node::new();
    node.behind = Server::Docker;
    node.start_db();
    let hidden = |node: &mut Node| -> Vec<(String, bool, bool)> {
        let all = node.report(|it| it.hidden_clients());
        all.iter().map(|it| (it.ports.join(", "), it.is_fallback, it.is_closed)).collect()
    };
    let proxied = ("*:5432/tcp (IPv6)".to_owned(), false, false);
    let relayed = |is_closed| ("*:8080/tcp (IPv6)".to_owned(), false, is_closed);
    let fallback = ("*:8080/tcp".to_owned(), true, false);
    assert_eq!(hidden(&mut node), [proxied.clone(), relayed(false), fallback]);

    node.change_web(|web| web.requires_client_address = true);
    assert_eq!(hidden(&mut node), [proxied, relayed(true)]);
    assert_eq!(node.closed_to(STRANGER_V6), ["*:8080/tcp of web"]);
    assert_eq!(node.closed_to(STRANGER), [""; 0]);
    assert_eq!(node.problems(Code::ClientAddressUnavailable), [""; 0]);
    for rule in [
        "meta nfproto ipv4 meta l4proto tcp ct original proto-dst 8080 counter drop",
        "meta nfproto ipv4 tcp dport { 8080 } counter drop",
        "meta nfproto ipv6 tcp dport { 8080 } counter goto refuse",
    ] {
        assert!(node.script().contains(rule), "{}", node.script());
    }
}

#[test]
fn a_mesh_that_needs_no_ipvs_is_restricted_before_docker_opens_its_port() {
    for (firewall, has_mesh) in [
        (FirewallBackend::Iptables, false),
        (FirewallBackend::Nftables, true),
        (FirewallBackend::Other("ebpf".to_owned()), true),
    ] {
        let mut node = Node { firewall, ..Node::new() };
        node.change_web(|web| {
            web.allow = vec!["192.0.2.0/24".parse().unwrap()];
            web.docker_ports = vec![PublishedPort::new(9090, 80, Protocol::Tcp)];
        });
        assert_eq!(node.script().contains("9090"), has_mesh, "{:?}", node.firewall);
    }
}

#[test]
fn bans_cover_the_proxy_that_takes_ipv6_clients_to_swarms_mesh() {
    let mut node = Node { firewall: FirewallBackend::Nftables, ..Node::new() };
    node.change_web(|web| web.docker_ports = vec![PublishedPort::new(9090, 80, Protocol::Tcp)]);
    let chains = ban_scope::chains(&node.step().1.list, &[]);
    let script: String = chains.iter().map(ToString::to_string).collect();
    let is_for_ipv6 = |rule: &str| rule.contains("9090") && rule.contains("ipv6");
    assert!(script.lines().any(is_for_ipv6), "{script}");
}

#[test]
fn the_meshs_proxy_is_closed_if_only_the_relay_passes_a_required_address() {
    for (is_required, has_mesh) in [(true, true), (true, false), (false, true)] {
        let mut node = Node::new();
        if has_mesh {
            node.behind = Server::Docker;
        }
        node.change_web(|web| {
            web.proxy_protocol = Some(portolan_model::ProxyProtocol::V2);
            web.requires_client_address = is_required;
        });
        let script = node.script();
        let closes_proxy = |rule: &str| rule.contains("8080") && rule.contains("transparent 0");
        assert_eq!(script.lines().any(closes_proxy), is_required && has_mesh, "{script}");
    }
}

#[test]
fn a_swarms_port_is_restricted_before_the_planes_serve_it() {
    let mut node = Node::new();
    node.change_web(|web| {
        web.spec_version = Service::FIRST_OF_SWARM;
        web.allow = vec!["192.0.2.0/24".parse().unwrap()];
    });
    let planes = PlanesStatus { is_synced: true, has_ipvs: true, ..PlanesStatus::default() };
    let all =
        list::entrances(&planes, &node.cx.snapshot, &Inventory::default(), &mut node.containers);
    let chains = Rules::new(&all, &planes, None, "docker0".into()).chains();
    assert!(chains.iter().flat_map(|chain| &chain.rules).any(|rule| rule.contains("8080")));
}

#[test]
fn only_a_restricted_port_that_gets_another_list_is_a_switch() {
    let with = |lists: Option<&[&str]>| {
        let mut node = Node::new();
        node.change_web(|web| {
            web.allow = Vec::from_iter(lists.map(|_| "192.0.2.0/24".parse().unwrap()));
            web.allow_lists = lists.into_iter().flatten().map(|name| (*name).to_owned()).collect();
        });
        node.step().1.list
    };
    let choices: [Option<&[&str]>; 4] = [None, Some(&[]), Some(&["old"]), Some(&["new"])];
    let switches = choices.map(|before| list::switches_lists(&with(before), &with(Some(&["new"]))));
    assert_eq!(switches, [false, true, true, false]);
}
