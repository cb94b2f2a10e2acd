use portolan_model::{Balancing, HealthProbe, PlaneChoice, ProxyProtocol, Service};
use proptest::prelude::*;

use super::Labels;

fn read(labels: &[(&str, &str)]) -> (Service, Labels) {
    let mut service = Service::new("web".parse().unwrap());
    let labels = Labels::apply(labels.iter().copied(), "service web", &mut service);
    (service, labels)
}

fn wrong(labels: &[(&str, &str)]) -> Vec<String> {
    let (_, labels) = read(labels);
    labels.wrong.iter().map(ToString::to_string).collect()
}

#[test]
fn every_word_of_a_stack_file_is_a_label() {
    let (service, labels) = read(&[
        ("portolan.publish", "8080:80/tcp, 8000-8001:90-91/udp,81"),
        ("portolan.networks", "front,back"),
        ("portolan.endpoint-mode", "dnsrr"),
        ("portolan.service", "shop_web"),
        ("portolan.weight", "3"),
        ("portolan.slot", "2"),
        ("portolan.drain", "1m30s"),
        ("portolan.idle_timeout", "15m"),
        ("portolan.udp-idle-timeout", "5s"),
        ("portolan.balancing", "source-hash"),
        ("portolan.local_first", "true"),
        ("portolan.ipv6", "true"),
        ("portolan.plane", "relay"),
        ("portolan.proxy-protocol", "v2"),
        ("portolan.allow", "10.0.0.0/8,192.168.0.0/16"),
        ("portolan.health.http", "/health"),
        ("portolan.health.host", "shop.example"),
        ("portolan.health.port", "8081"),
        ("com.example.other", "80"),
    ]);
    assert_eq!(labels.wrong, []);
    let ports: Vec<String> = service.ports.iter().map(ToString::to_string).collect();
    assert_eq!(
        ports,
        ["8080:80/tcp", "8000-8001:90-91/udp", "0:81/tcp"],
        "81 leaves the published port open"
    );
    let networks: Vec<&str> = service.networks.iter().map(|n| n.name.as_str()).collect();
    assert_eq!(networks, ["front", "back"]);
    assert_eq!(service.endpoint_mode, portolan_model::EndpointMode::Dnsrr);
    assert_eq!(
        (service.drain_ms, service.tcp_idle_ms, service.udp_idle_ms),
        (90_000, Some(900_000), 5000)
    );
    assert_eq!(service.balancing, Balancing::SourceHash);
    assert!(service.local_first && service.ipv6);
    assert_eq!(service.plane, PlaneChoice::Relay);
    assert_eq!(service.proxy_protocol, Some(ProxyProtocol::V2));
    assert_eq!(service.allow.len(), 2);
    let probe = HealthProbe::Http {
        port: 8081,
        path: "/health".into(),
        status: 0,
        host: Some("shop.example".into()),
    };
    assert_eq!(service.health.unwrap().probe, probe);
    assert_eq!(labels.service.unwrap().as_str(), "shop_web");
    assert_eq!((labels.weight, labels.slot), (Some(3), Some(2)));
    assert!(labels.enabled && labels.declares && labels.fits);
}

#[test]
fn labels_of_a_task_alone_declare_nothing() {
    let (service, labels) = read(&[("portolan.service", "web"), ("portolan.weight", "0")]);
    assert!(!labels.declares);
    assert_eq!(service, Service::new("web".parse().unwrap()));
    assert!(!read(&[]).1.declares);
}

#[test]
fn invalid_labels_are_ignored_and_the_others_count() {
    let (service, labels) = read(&[
        ("portolan.publish", "80x,8083:80,8083:81"),
        ("portolan.balancing", "roundrobin"),
        ("portolan.drain", "3s"),
    ]);
    assert_eq!(service.ports.len(), 1);
    assert_eq!(service.drain_ms, 3000);
    assert!(labels.fits);
    let wrong: Vec<String> = labels.wrong.iter().map(ToString::to_string).collect();
    assert_eq!(
        wrong,
        [
            "service web: portolan.publish[0]: '80x' is not a port number; write a number from 1 to 65535",
            "service web: portolan.publish[2]: 8083:81/tcp is already published by this service, as 8083:80/tcp; remove one of the two",
            "service web: portolan.balancing: 'roundrobin' is not a valid value; did you mean round-robin?",
        ]
    );
}

#[test]
fn each_fault_has_its_remedy() {
    for (label, text, expected) in [
        ("publsh", "80", "portolan.publsh: unknown label; did you mean publish?"),
        ("helth.http", "/", "portolan.helth: unknown label; did you mean health?"),
        (
            "health",
            "/",
            "portolan.health: the health check has neither `tcp` nor `http`; write portolan.health.http=/path or portolan.health.tcp=PORT",
        ),
        (
            "health.http",
            "x",
            "portolan.health.http: 'x' is not a path; write a path that starts with / and has only printable ASCII characters, such as /health",
        ),
        (
            "health.tcp",
            "true",
            "portolan: the health check has no port, and the service publishes no tcp port that the check could use; give `health` a port",
        ),
        ("publish", "", "portolan.publish: no port is given; write a port, such as 8080:80/tcp"),
        (
            "networks",
            "ingress",
            "portolan.networks[0]: the ingress network is built in; remove it: every service with published ports is on it",
        ),
        ("tasks", "x", "portolan.tasks: a container is already a task; remove it"),
        (
            "slot",
            "0",
            "portolan.slot: 0 is out of range; write a whole number from 1 to 4294967295",
        ),
        ("enable", "perhaps", "portolan.enable: found a string; write true or false"),
    ] {
        let name = format!("portolan.{label}");
        assert_eq!(wrong(&[(&name, text)]), [format!("service web: {expected}")]);
    }
}

#[test]
fn a_contradiction_is_reported_and_mended() {
    let (service, labels) = read(&[
        ("portolan.publish", "53:53/udp"),
        ("portolan.proxy_protocol", "v1"),
        ("portolan.health.tcp", "true"),
    ]);
    assert_eq!(labels.wrong.len(), 2);
    assert_eq!((service.proxy_protocol, service.health), (None, None));
    assert_eq!(service.ports.len(), 1);
}

#[test]
fn a_service_that_is_no_record_says_so() {
    let ports: Vec<String> = (0..200).map(|i| format!("{}:80", 8000 + 2 * i)).collect();
    let (_, labels) = read(&[("portolan.publish", &ports.join(","))]);
    assert!(!labels.fits);
    assert!(labels.wrong[0].message.contains("bytes, more than the maximum of"));
}

#[test]
fn only_a_clear_no_keeps_a_service_from_being_served_except_in_doubt() {
    assert!(!read(&[("portolan.enable", "false")]).1.enabled);
    assert!(!read(&[("portolan.enable", "nope")]).1.enabled);
    assert!(read(&[("portolan.enable", "true")]).1.enabled);
}

proptest! {
    #[test]
    fn no_label_makes_it_panic(
        labels in prop::collection::vec(
            ("portolan\\.[a-z._-]{0,12}|portolan\\.(publish|networks|allow|health\\.http|health)|.{0,8}", ".{0,20}|[0-9:/.,-]{0,20}"),
            0..8,
        ),
    ) {
        let labels: Vec<(&str, &str)> = labels.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        let (service, labels) = read(&labels);
        prop_assert!(!labels.fits || portolan_model::Record::Service(service).encode().is_ok());
    }
}

#[test]
fn a_header_in_every_datagram_is_a_form_of_v2() {
    for (value, every) in [("v2", false), ("v2-every-datagram", true)] {
        let mut service = Service::new("dns".parse().unwrap());
        let labels = Labels::apply([("portolan.proxy_protocol", value)], "dns", &mut service);
        assert_eq!(labels.wrong, []);
        assert_eq!(service.proxy_protocol, Some(ProxyProtocol::V2));
        assert_eq!(service.proxy_every_datagram, every);
    }
}

#[test]
fn a_wrong_restriction_shuts_clients_out_and_says_so() {
    let nobody = "255.255.255.255/32";
    let all = "so every client of the published ports is blocked";
    for (name, text, allowed, said) in [
        ("portolan.allow", "192.0.2.10/24", nobody, all),
        ("portolan.allow", "office.example.com", nobody, all),
        ("portolan.allow", "", nobody, all),
        ("portolan.allow", "${OFFICE}", nobody, all),
        ("portolan.allow.office", "192.0.2.0/24", nobody, all),
        (
            "portolan.allow",
            "192.0.2.0/24,x",
            "192.0.2.0/24",
            "the clients it was meant to allow are blocked",
        ),
        ("portolan.alow", "192.0.2.0/24", "192.0.2.0/24", "treated as portolan.allow"),
        ("portolan.Allowed-IPs", "192.0.2.0/24", "192.0.2.0/24", "treated as portolan.allow"),
        ("portolan.allow_from", "192.0.2.0/24", "192.0.2.0/24", "treated as portolan.allow"),
        ("portolan.client_connections", "ten", nobody, all),
        ("portolan.client_rate", "20", nobody, all),
        ("portolan.client_conections", "10", "", "treated as portolan.client_connections"),
        ("portolan.client_address", "true", "", "whose addresses would be hidden are blocked"),
    ] {
        let (service, labels) = read(&[(name, text)]);
        let listed: Vec<String> = service.allow.iter().map(ToString::to_string).collect();
        assert_eq!(listed.join(","), allowed, "{name}={text}");
        assert!(!service.restrictions().is_none(), "{name}={text}");
        let [problem] = &labels.wrong[..] else { panic!("{name}={text}: {:?}", labels.wrong) };
        assert!(problem.shuts_out && problem.message.contains(said), "{problem}");
    }
}

#[test]
fn a_list_name_without_its_at_sign_gets_a_hint() {
    for (entry, has_hint) in [("cdn", true), ("office.example.com", false), ("10.0.0.300", false)] {
        let (service, labels) = read(&[("portolan.allow", entry)]);
        assert!(service.allow_lists.is_empty(), "{entry}");

        let [problem] = &labels.wrong[..] else { panic!("{entry}: {:?}", labels.wrong) };
        assert_eq!(problem.to_string().contains(&format!("@{entry}")), has_hint, "{problem}");
    }
}

#[test]
fn ipv4_mapped_entries_allow_ipv4_clients() {
    let (service, _) =
        read(&[("portolan.allow", "::ffff:192.0.2.1, ::ffff:198.51.100.0/120, ::/0")]);
    let listed: Vec<String> = service.allow.iter().map(ToString::to_string).collect();
    assert_eq!(listed, ["192.0.2.1/32", "198.51.100.0/24", "::/0"]);
}

#[test]
fn an_unknown_label_does_not_widen_a_restriction() {
    let (service, _) = read(&[
        ("portolan.allow", "192.0.2.0/24"),
        ("portolan.allow_old", "0.0.0.0/0"),
        ("portolan.client_address", "required"),
        ("portolan.client_address_old", "preferred"),
    ]);
    assert!(service.allow.len() == 1 && service.requires_client_address);
}

#[test]
fn an_allow_list_may_have_spaces_or_nobody() {
    for (text, count) in [("192.0.2.0/24 198.51.100.7,\n2001:db8::/32", 3), ("none", 1)] {
        let (service, labels) = read(&[("portolan.allow", text)]);
        assert_eq!((service.allow.len(), labels.wrong), (count, vec![]));
        assert!(!service.restrictions().allows([203, 0, 113, 9].into()));
    }
}

#[test]
fn named_lists_leave_the_ports_closed_for_an_agent_that_ignores_them() {
    let nobody = portolan_model::Restrictions::nobody();
    let (service, labels) = read(&[("portolan.allow", "@office, @cdn @office")]);
    assert_eq!((&service.allow, labels.wrong), (&nobody, vec![]));
    assert_eq!(service.allow_lists, ["cdn", "office"]);

    let (service, labels) = read(&[("portolan.allow", "@cdn, @, @a/b, 192.0.2.0/24")]);
    assert_eq!(service.allow, ["192.0.2.0/24".parse().unwrap()]);
    assert!(service.allow_lists == ["cdn"] && !labels.wrong.is_empty());

    let many: Vec<String> = (0..300).map(|index| format!("@{index:060}")).collect();
    let (service, labels) =
        read(&[("portolan.allow", &many.join(",")), ("portolan.publish", "80:80")]);
    assert!(labels.fits && service.allow == nobody && !labels.wrong.is_empty());
}

#[test]
fn an_unreadable_limit_closes_the_ports_to_named_lists_too() {
    let (allow, limit) = (("portolan.allow", "@cdn, 192.0.2.1"), ("portolan.client_rate", "fast"));
    for labels in [[allow, limit], [limit, allow]] {
        let (service, _) = read(&labels);
        assert_eq!(service.allow, portolan_model::Restrictions::nobody());
        assert!(service.allow_lists.is_empty());
    }
}

#[test]
fn an_allow_list_that_is_too_long_loses_its_end_and_stays_in_force() {
    let long: Vec<String> = (0..5000).map(|at| format!("10.{}.{}.1", at / 256, at % 256)).collect();
    let (service, labels) =
        read(&[("portolan.allow", &long.join(",")), ("portolan.publish", "80:80")]);
    assert!(labels.fits && service.allow.len() > 50, "{}", service.allow.len());
    let first_dropped = &long[service.allow.len()];
    assert!(labels.wrong[0].message.contains(&format!("in {first_dropped}/32 and all later")));
}

#[test]
fn a_wrong_rule_is_named_and_opens_nothing() {
    let long = (0..100).map(|at| format!("service{at}")).collect::<Vec<_>>().join(",");
    for (name, text, kept, said) in [
        ("portolan.from", "api:80, db:port", 1, "'db:port' allows nothing"),
        ("portolan.from", " , ", 0, "the list is empty"),
        ("portolan.from", "true", 0, "write a string"),
        ("portolan.from", "${CALLERS}", 0, "variable"),
        ("portolan.from", &long, 52, "more than 512 characters"),
        ("portolan.from.api", "80", 0, "write a string"),
        ("portolan.form", "api", 1, "did you mean from?"),
        ("portolan.FROM", "api", 1, "unknown label, so it is treated as portolan.from"),
        ("portolan.allow-from", "api", 1, "unknown label"),
    ] {
        let labels = [(name, text), ("portolan.policy", "audti")];
        let rules = read(&labels).0.rules.unwrap();
        assert_eq!(
            (rules.from.map(|it| it.len()), rules.audit),
            (Some(kept), false),
            "{name}={text}"
        );
        let wrong = wrong(&labels);
        assert!(wrong.len() == 2 && wrong.concat().contains(said), "{wrong:?}");
        assert!(super::is_rule_label(name));
    }
    assert_eq!(
        super::label_names().filter(|it| super::is_rule_label(&format!("portolan.{it}"))).count(),
        3
    );
}
