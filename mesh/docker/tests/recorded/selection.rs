//! Tests what each label does to a service that `portolan swarm install --only` does not name.

use portolan_docker::ONLY_LABEL;
use portolan_provider::label_names;
use serde_json::json;

use crate::recording::{manager, service, wanted};

const TAKE_IT_OVER: [&str; 3] = ["canary_of=udp", "enable=true", "publish=8099:80"];
const ARE_REPORTED: [&str; 3] = ["address=192.0.2.100", "networks=mesh", "proxy_protocol=v2"];
/// These apply without Portolan serving the service, or are reported by the part that enforces them.
const RESTRICTIONS: &str = "allow client_address client_connections client_rate from policy to";
/// Without these, the service works as it did with Docker alone.
const REFINEMENTS: &str = "address_exclusive address_link address_mode address_nodes balancing \
    delivery drain endpoint_mode health hold idle_timeout image_labels ipv6 local_first node_timeout \
    plane service share slot stop_signal tasks udp_idle_timeout weight zone_first";

/// Returns whether Portolan serves `web` with a label, and whether it reports that label.
fn outcome(label: &str) -> (bool, bool) {
    let (key, value) = label.split_once('=').unwrap();
    let key = format!("portolan.{key}");
    let mut engine = manager();
    service(&mut engine, "web")["Spec"]["Labels"] = json!({&key: value});
    let agents = &mut service(&mut engine, "idle")["Spec"];
    agents["Name"] = json!("portolan_agent");
    agents["Labels"] = json!({ONLY_LABEL: "udp"});

    let wanted = wanted(&engine);
    let is_served = wanted.services.iter().any(|declared| declared.service.name == "web");
    let mut diagnostics = wanted.diagnostics.iter().map(|finding| &finding.diagnostic);
    (is_served, diagnostics.any(|found| found.source == "service web" && found.path == key))
}

#[test]
fn no_label_that_a_service_needs_is_ignored_in_silence() {
    for label in TAKE_IT_OVER {
        assert!(outcome(label).0, "{label}");
    }
    for label in ARE_REPORTED {
        assert_eq!(outcome(label), (false, true), "{label}");
    }
    assert_eq!(outcome("hold=30s"), (false, false));

    let tried =
        TAKE_IT_OVER.iter().chain(&ARE_REPORTED).filter_map(|label| label.split('=').next());
    let others = RESTRICTIONS.split(' ').chain(REFINEMENTS.split(' '));
    let known: Vec<&str> = tried.chain(others).collect();
    for name in label_names() {
        assert!(known.contains(&name), "decide what portolan.{name} does under --only");
    }
}
