//! Tests forms that Compose accepts: each gives the same stack here, or an error that says why not.
#![expect(
    clippy::unwrap_used,
    reason = "what a test calls fails the test, as the test itself would"
)]

use portolan_provider::{Stack, parse};

fn stack(text: &str) -> Stack {
    parse(text, "stack.yml", None).unwrap()
}

/// Returns the problems of a file, without their lines and columns.
fn wrong(text: &str) -> Vec<String> {
    let wrong = parse(text, "stack.yml", None).unwrap_err();
    wrong.iter().map(|it| it.to_string().split_once(": ").unwrap().1.to_owned()).collect()
}

#[test]
fn extensions_may_be_named_after_any_key() {
    let extended = "
x-networks: &networks [app]
x-services: {}
x-version: 1
services:
  web:
    x-deploy: {}
    x-networks: []
    x-extends: a
    networks: *networks
    ports: [{target: 80, published: 80, x-published: 1}]
    deploy: {x-replicas: 2}
    x-portolan: {x-balancing: a}
networks:
  app: {x-driver: a, ipam: {x-config: a}}
";
    let plain = "services: {web: {networks: [app], ports: ['80:80']}}\nnetworks: {app: }";
    assert_eq!(stack(extended), stack(plain));
}

#[test]
fn a_port_for_both_families_is_one_port() {
    let service = |ports: &str| format!("services: {{web: {{ports: [{ports}]}}}}");
    for ports in [
        "'0.0.0.0:80:80', '[::]:80:80'",
        "'80:80', '80:80/tcp'",
        "{host_ip: 0.0.0.0, published: 80, target: 80}, {host_ip: '::', published: 80, target: 80}",
    ] {
        assert_eq!(stack(&service(ports)), stack(&service("'80:80'")), "{ports}");
    }
    let two_targets = wrong(&service("'0.0.0.0:80:80', '[::]:80:81'"));
    assert!(two_targets[0].contains("already published by this service"), "{two_targets:?}");
}

#[test]
fn the_plugin_is_a_driver_under_each_of_its_names() {
    let network = |driver: &str| format!("networks: {{app: {{driver: '{driver}'}}}}");
    for driver in ["portolan", "portolan:latest", "example.org:5000/net/portolan@sha256:00"] {
        assert_eq!(stack(&network(driver)), stack(&network("overlay")), "{driver}");
    }
    assert!(wrong(&network("portolan/weave:latest"))[0].contains("is not supported"));
}

#[test]
fn one_anchor_serves_many_services() {
    let services: Vec<_> = (0..10_001).map(|i| format!("  s{i}: {{<<: *all}}\n")).collect();
    let all = "x-all: &all {x-portolan: {allow: [10.0.0.0/8]}}";
    let stack = stack(&format!("{all}\nservices:\n{}", services.concat()));
    assert_eq!(stack.services.iter().filter(|it| it.allow.len() == 1).count(), 10_001);
}

#[test]
fn extends_loses_no_setting_of_the_network() {
    for (base, lost) in [
        ("x-portolan: {allow: [10.0.0.0/8]}", "x-portolan"),
        ("ports: [80]", "ports"),
        ("networks: [default]", "networks"),
        ("deploy: {endpoint_mode: dnsrr}", "deploy.endpoint_mode"),
    ] {
        for extends in ["base", "{service: base}"] {
            let services =
                format!("top: {{extends: web}}, web: {{extends: {extends}}}, base: {{{base}}}");
            assert_eq!(
                wrong(&format!("services: {{{services}}}")),
                [format!(
                    "services.web.extends: `extends` is not followed, so `{lost}` of service 'base' would be lost; \
                     share the settings with an anchor and `<<`, or use the output of `docker compose config`"
                )]
            );
        }
    }
    let harmless =
        stack("services: {web: {extends: base}, base: {image: a, deploy: {replicas: 2}}}");
    assert_eq!(harmless.ignored, ["extends", "image"]);
}

#[test]
fn what_is_not_in_the_file_is_not_passed_over() {
    for (text, expected) in [
        (
            "services: {web: {extends: bsae}, base: }",
            "service 'bsae' is not declared; did you mean base?",
        ),
        ("services: {web: {extends: {}}}", "`extends` names no service"),
        ("services: {web: {extend: base}}", "did you mean extends?"),
    ] {
        let wrong = wrong(text);
        assert!(matches!(&wrong[..], [only] if only.contains(expected)), "{wrong:?}");
    }
    for text in [
        "services: {web: {extends: {file: a.yml, service: web}}}",
        "include: [{path: a.yml}]\nservices: {web: }",
    ] {
        let warnings = stack(text).warnings;
        assert!(matches!(&warnings[..], [only] if only.contains("not read")), "{warnings:?}");
    }
    assert_eq!(stack("include: []\nservices: {web: }"), stack("services: {web: }"));
}

#[test]
fn text_from_a_web_page_gets_a_remedy() {
    for (text, remedy) in [
        ("```yaml\nservices: {web: }\n```", "which are Markdown"),
        ("services:\n  web:\n    image:\u{a0}a\n    ports: [80]", "non-breaking spaces"),
    ] {
        assert!(wrong(text)[0].contains(remedy), "{:?}", wrong(text));
    }
}
