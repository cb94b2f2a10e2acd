//! Names all containers, and reads their own rules.

use std::collections::BTreeMap;

use portolan_model::{
    Container as Record, FirstCheck, NetworkContext, PortBindings, Restrictions, Rules, Scope,
    Service, Side, Subnet, is_workload_name,
};
use portolan_provider::{Labels, is_rule_label};

use super::{
    Finding, NetnsLocation, bindings, network::Networks, plain, service::STACK_LABEL, task,
};
use crate::observed::{Container, ContainerState, Health, Observed};

/// Parts of the names of runtimes whose containers have a kernel of their own.
const OWN_KERNELS: [&str; 3] = ["runsc", "gvisor", "kata"];

/// A container that runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedContainer {
    /// The container's record.
    pub record: Record,
    /// The container's network namespace.
    pub place: NetnsLocation,
    /// The container's subnets and published ports.
    pub network: NetworkContext,
    /// True if it only holds the network namespace of a pod, or of a group in Nomad.
    pub is_placeholder: bool,
    /// Set for a task of a Swarm: the rules in the container's own labels, which count while its service is unknown.
    pub swarm_rules: Option<Rules>,
    /// The ports that the engine publishes for the container.
    pub bindings: PortBindings,
    /// The restrictions in the container's own labels, which count while no node declares its service.
    pub restrictions: Restrictions,
}

/// Reads the labels of rules. Outside a Swarm it also removes them, because a container with only such labels is not a task.
/// If the image is unknown, all of `labels` count, because ignoring one would open the container.
pub(super) fn take_rules(
    judged: &mut Container,
    labels: &BTreeMap<String, String>,
    findings: &mut Vec<Finding>,
) -> Option<Rules> {
    let own = judged.labels.clone();
    let own = if judged.image_labels.is_some() { &own } else { labels };
    let own = own.iter().filter(|(name, _)| is_rule_label(name));
    let mut service = Service::new("rules".parse().ok()?);
    let source = format!("container {}", judged.name);
    let read = Labels::apply(own.map(|(name, text)| (&**name, &**text)), &source, &mut service);
    if !judged.of_swarm {
        judged.labels.retain(|name, _| !is_rule_label(name));
        findings
            .extend(read.wrong.into_iter().map(|diagnostic| Finding { service: None, diagnostic }));
    }
    service.rules.filter(Rules::restricts)
}

/// Returns `None` if the container does not run.
pub(super) fn named(
    container: &Container,
    rules: Option<Rules>,
    restrictions: Restrictions,
    observed: &Observed,
    networks: &Networks,
) -> Option<NamedContainer> {
    if !matches!(container.state, ContainerState::Running | ContainerState::Paused) {
        return None;
    }
    let label = |name: &str| container.labels.get(name).filter(|_| container.of_swarm).cloned();
    let (mut names, project, service) = if let Some(name) = label(task::SERVICE_NAME_LABEL) {
        (vec![name], label(STACK_LABEL), label(task::SERVICE_LABEL).and_then(|id| id.parse().ok()))
    } else {
        let read = plain::read(container).ok();
        let is_task =
            read.as_ref().is_some_and(|it| !it.is_one_off) && plain::is_labelled(container);
        let service = read.map(|it| it.service);
        // The default name may be too long for a service.
        let first =
            service.as_ref().map_or_else(|| plain::default_name(container), |it| it.name.clone());
        let project = container.compose_service().map(|(project, _)| project);
        (vec![first, container.name.clone()], project, service.map(|it| it.id).filter(|_| is_task))
    };
    // Terminals and metrics show them.
    let is_name = |name: &String| is_workload_name(name);
    names.retain(is_name);
    names.dedup();
    let subnets = container.networks.iter().flat_map(|endpoint| {
        let network = observed.networks.iter().find(|network| network.id == endpoint.id);
        let scope = match (networks.name(&endpoint.id), network.map(|it| it.driver.as_str())) {
            (Some(name), _) => Scope::Own(name.clone()),
            (_, Some("overlay")) => Scope::of_docker(&endpoint.id),
            (_, Some("macvlan" | "ipvlan")) => Scope::Lan,
            _ => Scope::Node,
        };
        endpoint.subnets.iter().map(move |(address, gateway)| Subnet {
            scope: scope.clone(),
            address: *address,
            gateway: *gateway,
            is_ingress: network.is_some_and(|it| it.ingress),
        })
    });
    let subnets: Vec<Subnet> = subnets.collect();
    let (rules, swarm_rules) =
        if container.of_swarm { (None, Some(rules.unwrap_or_default())) } else { (rules, None) };
    let listed =
        rules.iter().flat_map(|rules| Side::ALL.into_iter().flat_map(|side| rules.names(side)));
    let is_of_project = |name: &String| {
        project.clone().is_some_and(|it| observed.compose_services.contains(&(it, name.clone())))
    };
    let project_services = listed.filter(is_of_project).collect();
    Some(NamedContainer {
        record: Record {
            id: task::id(container)?,
            names,
            project: project.filter(is_name),
            service,
            started_ms: container.started_ms,
            addresses: subnets.iter().map(|it| (it.scope.clone(), it.address.ip())).collect(),
            rules,
            project_services,
            first_check: container.check_times.map(|times| FirstCheck {
                // Podman runs the first check at once.
                delay_s: if container.of_podman {
                    0
                } else {
                    times.first_delay_s(&observed.engine.version)
                },
                is_pending: container.health == Some(Health::Starting),
            }),
            has_own_kernel: OWN_KERNELS.iter().any(|it| container.runtime.contains(it)),
            is_internal: is_internal(container, observed),
            private_ports: bindings::private_ports(container, &restrictions),
        },
        place: task::place(container)?,
        network: NetworkContext { subnets, published: container.published.clone() },
        swarm_rules,
        bindings: bindings::of(container, &observed.networks),
        restrictions,
        is_placeholder: container.name.starts_with("nomad_init_")
            || container.name.ends_with("-infra"),
    })
}

/// Returns true if the engine gives a container networks, but no way out of them.
fn is_internal(container: &Container, observed: &Observed) -> bool {
    let is_internal =
        |id: &String| observed.networks.iter().any(|network| network.id == *id && network.internal);
    !container.networks.is_empty()
        && container.networks.iter().all(|endpoint| is_internal(&endpoint.id))
}
