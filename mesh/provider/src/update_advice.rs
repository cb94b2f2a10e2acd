//! Finds the services of a Compose file whose updates make clients wait for a health check, or lose a proxy's requests.

use std::time::Duration;

use portolan_model::{CheckTimes, PublishMode, Service};

use crate::{
    BehindProxy, Deployed, Labels, Stack,
    file_labels::{all_labels, entries, get, labels_of, text},
    parse_nanoseconds,
    yaml::{Node, Value},
};

/// Returns a warning for each such service in the text from which `stack` was parsed.
pub fn slow_update_warnings(text: &str, stack: &Stack) -> Vec<String> {
    let root = text.contains("healthcheck").then(|| Node::parse(text).ok()).flatten();
    let services = root.iter().filter_map(|root| get(root, "services")).flat_map(entries);
    services
        .zip(&stack.services)
        .filter_map(|((_, node), declared)| warning(node, declared))
        .collect()
}

/// Returns the advice for each service of that text that is behind a proxy.
pub fn proxy_advice(text: &str, stack: &Stack) -> Vec<String> {
    let root = Node::parse(text).ok();
    let nodes = root.iter().filter_map(|root| get(root, "services")).flat_map(entries);
    let nodes: Vec<&Node> = nodes.map(|(_, node)| node).collect();
    // Without any `deploy`, the file is not meant for a Swarm.
    if nodes.iter().all(|node| get(node, "deploy").is_none()) {
        return Vec::new();
    }

    let services = nodes.iter().zip(&stack.services);
    let deployed: Vec<Deployed> =
        services.map(|(node, declared)| deployed(node, declared)).collect();
    let found = BehindProxy::find(&deployed).into_iter().zip(&deployed).zip(nodes);
    found
        .filter_map(|((behind, service), node)| {
            behind?.advice(&service.name, has_health_check(node))
        })
        .collect()
}

fn deployed(node: &Node, declared: &Service) -> Deployed {
    let labels = find(node, "deploy.labels").map(all_labels).unwrap_or_default();
    let is = |path, value: &str| find(node, path).is_some_and(|found| text(found) == value);
    Deployed {
        name: declared.name.clone(),
        labels: labels.into_iter().map(|label| (label.name.to_owned(), label.text)).collect(),
        networks: declared.networks.iter().map(|network| network.name.to_string()).collect(),
        targets: declared.ports.iter().map(|port| port.target).collect(),
        is_job: is("deploy.mode", "replicated-job")
            || is("deploy.mode", "global-job")
            || is("deploy.replicas", "0")
            || is("deploy.restart_policy.condition", "none"),
        is_dnsrr: is("deploy.endpoint_mode", "dnsrr"),
        stops_all_tasks: stops_all_tasks(node),
        may_lack_room: find(node, "deploy.placement.max_replicas_per_node").is_some()
            || declared.ports.iter().any(|port| port.mode == PublishMode::Host),
        has_writable_volume: has_writable_volume(node),
    }
}

fn find<'a>(service: &'a Node, path: &str) -> Option<&'a Node> {
    path.split('.').try_fold(service, get)
}

fn is_default(service: &Node, path: &str, default: &str) -> bool {
    find(service, path).is_none_or(|value| text(value) == default)
}

/// A file does not tell how many tasks a global service has.
fn stops_all_tasks(service: &Node) -> bool {
    let number =
        |path| find(service, path).map_or(Some(1), |value| text(value).parse::<u32>().ok());
    let replicas =
        number("deploy.replicas").filter(|_| is_default(service, "deploy.mode", "replicated"));
    let stops_all = number("deploy.update_config.parallelism")
        .is_some_and(|at_once| at_once == 0 || replicas.is_some_and(|all| all <= at_once));

    stops_all && is_default(service, "deploy.update_config.order", "stop-first")
}

fn stops_only_replica(service: &Node) -> bool {
    is_default(service, "deploy.mode", "replicated")
        && is_default(service, "deploy.replicas", "1")
        && is_default(service, "scale", "1")
        && is_default(service, "deploy.update_config.order", "stop-first")
}

/// Returns `None` if the file leaves it to the image.
fn has_health_check(service: &Node) -> Option<bool> {
    let test = get(get(service, "healthcheck")?, "test").and_then(|test| match &test.value {
        Value::List(words) => words.first(),
        _ => Some(test),
    });
    Some(
        is_default(service, "healthcheck.disable", "false")
            && test.is_none_or(|kind| text(kind) != "NONE"),
    )
}

/// Returns true unless each volume is certainly read-only, anonymous or in memory.
fn has_writable_volume(service: &Node) -> bool {
    let is_writable = |volume: &Node| match &volume.value {
        Value::Text(short) => {
            let options = short.rsplit(':').next().unwrap_or_default();
            short.contains([':', '$']) && !options.split(',').any(|option| option == "ro")
        }
        _ => {
            get(volume, "source").is_some()
                && get(volume, "read_only").is_none_or(|flag| text(flag) != "true")
        }
    };
    let volumes = get(service, "volumes").map(|volumes| &volumes.value);
    matches!(volumes, Some(Value::List(all)) if all.iter().any(is_writable))
        || get(service, "extends").is_some()
}

/// Returns `None` also if a variable hides a value that matters.
fn warning(node: &Node, declared: &Service) -> Option<String> {
    let time = |path| match find(node, path) {
        Some(value) => {
            Some(Duration::from_nanos(parse_nanoseconds(&text(value))?.try_into().ok()?))
        }
        None => Some(Duration::ZERO),
    };

    let is_checked = has_health_check(node)?;
    let times = CheckTimes {
        interval: time("healthcheck.interval")?,
        start_period: time("healthcheck.start_period")?,
        start_interval: time("healthcheck.start_interval")?,
    };

    // A label may publish the port. `FileLabels` reports the mistakes.
    let mut service = declared.clone();
    Labels::apply(labels_of(node).iter().map(|label| (label.name, &*label.text)), "", &mut service);
    service
        .slow_update_warning(times.first_delay_s(""), has_writable_volume(node))
        .filter(|_| stops_only_replica(node) && is_checked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_behind_a_proxy_is_told_what_it_lacks() {
        let traefik = "labels: [traefik.enable=true]";
        let lbswarm = "labels: {traefik.enable: true, traefik.swarm.lbswarm: true}";
        let first = "update_config: {order: start-first}";
        let checked = "healthcheck: {test: 'true'}";
        for (app, expected) in [
            (
                format!("deploy: {{{traefik}}}"),
                "give it the update order `start-first`, a health check (unless its image has one) and the label `traefik.swarm.lbswarm=true` (",
            ),
            (format!("{checked}, deploy: {{{traefik}, {first}}}"), "give it the label"),
            (
                format!("{checked}, deploy: {{{traefik}}}, volumes: ['data:/data']"),
                "give it the label `traefik.swarm.lbswarm=true`. A short gap remains",
            ),
            (
                format!("{checked}, deploy: {{{lbswarm}}}, volumes: ['data:/data:ro', /cache]"),
                "give it the update order `start-first` (",
            ),
            (format!("{checked}, deploy: {{{lbswarm}, {first}}}"), ""),
            (format!("{checked}, deploy: {{{lbswarm}, replicas: 2}}"), ""),
            (
                format!(
                    "{checked}, deploy: {{{lbswarm}, replicas: 2, update_config: {{parallelism: 2}}}}"
                ),
                "`start-first`",
            ),
            (
                format!(
                    "{checked}, deploy: {{{lbswarm}, placement: {{max_replicas_per_node: 1}}}}"
                ),
                "",
            ),
            (
                format!(
                    "{checked}, deploy: {{{first}, labels: [traefik.http.services.a.loadbalancer.sticky.cookie=true]}}"
                ),
                "",
            ),
            (
                "deploy: {labels: [traefik.docker.network=a, traefik.swarm.lbswarm=true]}"
                    .to_owned(),
                "use only one kind",
            ),
            (format!("{checked}, deploy: {{}}"), "if proxy forwards requests to service app"),
            ("deploy: {}, volumes: [{type: volume, source: data, target: /data}]".to_owned(), ""),
            ("deploy: {restart_policy: {condition: none}}".to_owned(), ""),
        ] {
            let text = format!("services: {{proxy: {{ports: ['443:443']}}, app: {{{app}}}}}");
            let advice = proxy_advice(&text, &crate::parse(&text, "s.yml", None).unwrap()).concat();
            assert!(
                advice.contains(expected) && advice.is_empty() == expected.is_empty(),
                "{app}: {advice}"
            );
        }
    }

    #[test]
    fn a_service_with_a_writable_volume_is_not_told_to_start_first() {
        let text = "services: {db: {ports: ['80:80'], healthcheck: {test: 'true'}, volumes: ['data:/data']}}";
        let warnings = slow_update_warnings(text, &crate::parse(text, "s.yml", None).unwrap());
        assert!(!warnings[0].contains("start-first"), "{warnings:?}");
    }

    #[test]
    fn only_a_single_replica_that_stops_first_has_the_warning() {
        for (web, is_slow) in [
            ("ports: ['80:80'], healthcheck: {test: 'true'}", true),
            (
                "labels: [portolan.publish=80:80], healthcheck: {interval: 1m, start_interval: 1s}",
                true,
            ),
            ("healthcheck: {test: 'true'}", false),
            ("ports: ['80:80']", false),
            ("ports: ['80:80'], healthcheck: {test: [NONE]}", false),
            ("ports: ['80:80'], healthcheck: {disable: true}", false),
            ("ports: ['80:80'], healthcheck: {interval: 2s}", false),
            ("ports: ['80:80'], healthcheck: {interval: '${TIME}'}", false),
            ("ports: ['80:80'], healthcheck: {start_period: 1m}", false),
            ("ports: ['80:80'], healthcheck: {test: 'true'}, deploy: {replicas: 2}", false),
            (
                "ports: ['80:80'], healthcheck: {test: 'true'}, deploy: {update_config: {order: start-first}}",
                false,
            ),
        ] {
            let text = format!("services: {{db: {{}}, web: {{{web}}}}}");
            let warnings =
                slow_update_warnings(&text, &crate::parse(&text, "s.yml", None).unwrap());
            assert_eq!(warnings.len(), usize::from(is_slow), "{web}");
        }
    }
}
