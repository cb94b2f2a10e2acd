//! Explains how a port or a service is served, and which ports a client reaches.

use std::{collections::BTreeSet, net::IpAddr};

use base::member_subject;
use forwarding::{DOCKERS, VipsStatus, planes::PlanesStats, trace::is_asked};
use portolan_api::{ExplainedService, NodeService, PortRow, TraceFrontend};
use portolan_ebpf::DockerOverlay;
use portolan_model::{
    DockerAddress, PublishMode, PublishedPort, Rules, ServiceId, ServiceState, ServiceView,
    Workload,
};
use portolan_plane::PlaneKind;

use super::Facts;

/// The number of similar names and ports that are suggested.
const NEAR: usize = 5;
/// The least similarity of a suggested name, from 0 to 1.
const SIMILAR: f64 = 0.6;

/// The object that the user asked about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    /// Services, and the port if one was named.
    Services(Vec<ServiceId>, Option<TraceFrontend>),
    /// A client's address.
    Client(IpAddr),
    /// A range of clients.
    Range(ipnetwork::IpNetwork),
    /// Nothing that exists. The strings name what is similar.
    Unknown(Vec<String>),
}

impl Facts {
    /// Finds the object for a port such as `8080/tcp`, the name of a service, or an address.
    pub(crate) fn subject(&self, what: &str) -> Subject {
        let services = || self.cx.snapshot.services.iter();
        if let Ok(ip) = what.parse::<IpAddr>() {
            let found = services().filter(|(id, view)| self.has_address(id, view, ip));
            let found: Vec<_> = found.map(|(id, _)| id.clone()).collect();
            return if found.is_empty() {
                Subject::Client(ip)
            } else {
                Subject::Services(found, None)
            };
        }
        // The parser of ranges also takes `80/8`.
        if let Some(range) = what.parse().ok().filter(|_| what.contains(['.', ':'])) {
            return Subject::Range(range);
        }
        let Ok(asked) = what.parse::<TraceFrontend>() else {
            let found =
                self.cx.snapshot.find_service(what).map(|view| vec![view.service.id.clone()]);
            return found.map_or_else(
                || Subject::Unknown(self.similar_names(what)),
                |ids| Subject::Services(ids, None),
            );
        };
        // A service whose port went to another one is explained, too.
        let declares = |view: &ServiceView| {
            let mut ports =
                view.service.ports.iter().chain(&view.ports).chain(self.host_ports(view));
            ports.any(|port| covers(port, asked))
        };
        let found = services().filter(|(_, view)| declares(view));
        let found: Vec<_> = found.map(|(id, _)| id.clone()).collect();
        if found.is_empty() {
            Subject::Unknown(self.near_ports(asked))
        } else {
            Subject::Services(found, Some(asked))
        }
    }

    /// Returns the name of a service that Portolan does not serve, and that has a name or a port.
    pub(crate) fn left_to_docker_by(&self, what: &str) -> Option<&str> {
        let port = what.parse::<TraceFrontend>().ok();
        let mut all = self
            .cx
            .snapshot
            .unserved_services
            .values()
            .map(|it| &it.service)
            .filter(|it| it.is_of_swarm() && !it.docker_ports.is_empty());
        let found = all.find(|it| {
            it.name == what
                || port.is_some_and(|asked| it.docker_ports.iter().any(|it| covers(it, asked)))
        });
        found.map(|it| it.name.as_str())
    }

    /// Returns a service with its tasks, as this node knows them, without the nodes.
    pub(crate) fn explained(&self, id: &ServiceId) -> Option<ExplainedService> {
        let mut services = self.services().into_iter();
        let service = services.find(|row| row.id == id.as_str())?;
        let tasks = self.cx.snapshot.services.get(id).into_iter().flat_map(|view| &view.tasks);
        let tasks = tasks.filter_map(|id| self.task(id)).collect();
        let snapshot = &self.cx.snapshot;
        let mut rules: Vec<_> = snapshot
            .tasks_of(id)
            .filter_map(|view| {
                let place = (view.task.id.clone(), view.node);
                let container = snapshot.containers.get(&place).map(AsRef::as_ref);
                Workload::of(snapshot, place, container).rules
            })
            .collect();
        if rules.is_empty() {
            rules.extend(
                snapshot
                    .declaration(id)
                    .and_then(|it| it.service.rules.clone())
                    .filter(Rules::restricts),
            );
        }
        rules.dedup();
        let report = floating::Report { cx: &self.cx };
        let addresses = snapshot.services.get(id).map(|view| report.addresses_of(view));
        Some(ExplainedService {
            rules,
            service,
            tasks,
            nodes: Vec::new(),
            sides: self.sides(id),
            notes: self.slow_update_warning(id).into_iter().collect(),
            unheld_callers: Vec::new(),
            addresses: addresses.unwrap_or_default(),
            encrypted: self.encryption().is_encrypted(),
            is_off_overlay: snapshot
                .services
                .get(id)
                .is_some_and(|view| !view.service.on_ingress() && view.service.networks.is_empty()),
        })
    }

    /// Explains a Swarm service for which Portolan has nothing to serve, such as one with `dnsrr` and no ports.
    pub(crate) fn explained_unserved(&self, name: &str) -> Option<ExplainedService> {
        let mut all = self.cx.snapshot.unserved_services.iter();
        let (id, view) =
            all.find(|(_, view)| view.service.is_of_swarm() && view.service.name == name)?;

        let unserved = format!(
            "Portolan serves no port or virtual address for this service, and does not monitor it; `docker service ps {name}` shows its tasks"
        );
        let advice = self.behind_proxy(id).and_then(|behind| behind.advice(name, None));
        Some(ExplainedService {
            service: self.service(view, Vec::new(), false),
            tasks: Vec::new(),
            nodes: Vec::new(),
            encrypted: false,
            is_off_overlay: true,
            rules: view.service.rules.iter().filter(|rules| rules.restricts()).cloned().collect(),
            sides: Vec::new(),
            notes: [unserved].into_iter().chain(advice).collect(),
            unheld_callers: Vec::new(),
            addresses: floating::Report { cx: &self.cx }.addresses_of(view),
        })
    }

    /// Explains how this node serves a service, or one port of it.
    pub(crate) fn node_service(
        &self,
        id: &ServiceId,
        asked: Option<TraceFrontend>,
        stats: &PlanesStats,
    ) -> NodeService {
        let frontends = portolan_plane::frontends(&self.cx.snapshot);
        let specs = frontends.values().filter(|spec| spec.service == *id);
        let specs = specs.filter(|spec| asked.is_none_or(|asked| is_asked(asked, &spec.frontend)));
        let mut ports: Vec<PortRow> =
            specs.map(|spec| self.with_reason(self.forwarding().port(spec))).collect();
        let mut problems = Vec::new();
        if let Some(view) = self.cx.snapshot.services.get(id) {
            let name = &view.service.name;
            // The table of a service's canaries shows their shares, so their problems belong beside it.
            let sides = self.cx.snapshot.sides(view);
            let services: BTreeSet<&String> = sides.map(|side| &side.service.name).collect();
            // These name the reason why a task's node gets no clients from this one.
            let nodes = self.cx.snapshot.tasks_of(id).map(|task| task.node);
            let silent: BTreeSet<_> =
                nodes.filter(|node| self.cx.snapshot.silent.contains(node)).collect();
            let members = silent.iter().filter_map(|node| self.cx.view.members.get(node));
            let members: BTreeSet<String> =
                members.map(|member| member_subject(member).text).collect();
            let excluded: Vec<_> = silent
                .iter()
                .filter_map(|node| encryption::exclusion(self.cx.snapshot.node(node)?))
                .collect();
            let own = self.problems().into_iter().filter(|problem| {
                problem.about().service.is_some_and(|name| services.contains(&name))
                    || members.contains(&problem.subject)
                    || excluded.contains(problem)
            });
            problems.extend(own.map(|problem| problem.to_string()));
            // A canary's tasks listen for the ports of its primary.
            let primary = view
                .links
                .primary
                .iter()
                .filter_map(|primary| self.cx.snapshot.services.get(&primary.id));
            let closed = primary.flat_map(|primary| self.probes().closed_ports(primary));
            problems.extend(closed.map(|problem| problem.to_string()));
            if let Some(hold) = self.hold(view, stats) {
                problems.push(hold);
            } else if matches!(
                self.cx.snapshot.service_state(view),
                ServiceState::NoTask | ServiceState::Idle
            ) {
                // This may be no error, or not yet.
                if self.outage(view).is_none() {
                    let cause = self.outage_cause(view);
                    problems.push(format!(
                        "service {name}: no available tasks: {cause}; {}",
                        self.remedy_without_task(view)
                    ));
                }
            } else if ports.is_empty()
                && view.ports.iter().any(|port| port.mode == PublishMode::Host)
            {
                problems.push(format!(
                    "service {name}: it is published in host mode, and none of its tasks runs on this node; connect to a node with a task, or publish in ingress mode"
                ));
            }
            if asked.is_none() {
                ports.extend(self.name_rows(view));
            }
        } else {
            problems.push(format!("service {id}: this node does not know about it yet"));
        }
        problems.extend(quarantined(id, stats).map(|task| {
            format!(
                "task {task}: it recently failed to answer this node, so new connections avoid it for up to 10 seconds"
            )
        }));
        let entrances = self.entrances().rows_of_service(id, asked);
        NodeService {
            node: self.cx.config.name.clone(),
            ports,
            problems,
            entrances,
            sides: self.side_traffic(id, stats),
            is_silent: false,
        }
    }

    /// Adds the ports in host mode that Docker serves on a node. The node itself may not know them.
    pub(crate) fn add_host_ports(
        &self,
        id: &ServiceId,
        asked: Option<TraceFrontend>,
        node: &mut NodeService,
    ) {
        let Some(view) = self.cx.snapshot.services.get(id) else { return };
        let tasks = self.cx.snapshot.tasks_of(id);
        let active =
            tasks.filter(|task| self.cx.snapshot.node_name(&task.node) == node.node).count();
        let has_agent = self.cx.snapshot.nodes.values().any(|it| it.name == node.node);
        let ports = self.host_ports(view).iter();
        let ports = ports.filter(|port| asked.is_none_or(|asked| covers(port, asked)));
        let numbers =
            ports.flat_map(|port| port.pairs().map(|(number, _)| (number, port.protocol)));
        let numbers = numbers.filter(|(number, _)| asked.is_none_or(|it| it.port.get() == *number));
        node.ports.extend(numbers.map(|(number, protocol)| PortRow {
            plane_reason: Some(match active {
                _ if !has_agent => "host mode; no agent is reachable there, so its tasks and restrictions are unknown".to_owned(),
                0 => "host mode, and no task runs on this node".to_owned(),
                _ => "host mode".to_owned(),
            }),
            ..docker_row(view, format!("*:{number}/{protocol}"), active)
        }));
    }

    /// Returns a row for each virtual address that the service's name has on Docker's own networks.
    fn name_rows(&self, view: &ServiceView) -> Vec<PortRow> {
        let is_audit = view.service.rules.as_ref().is_some_and(|rules| rules.audit);
        let problem = match &self.components.forwarding.docker_vips {
            VipsStatus::Unused => return Vec::new(),
            VipsStatus::Lost(reason) => Some(reason.clone()),
            VipsStatus::Failed(reason) if view.service.lists_callers() && !is_audit => {
                Some(format!(
                    "its `from` refuses all calls to this address, because Docker's balancer hides the callers: {reason}; call `tasks.{}`",
                    view.service.name
                ))
            }
            _ => None,
        };
        let is_ours = |vip: &DockerAddress| match &self.components.forwarding.docker_vips {
            VipsStatus::Beside { served, .. } => {
                DockerOverlay::of_id(&vip.network).is_some_and(|on| served.contains(&(on, vip.ip)))
            }
            other => *other == VipsStatus::Served,
        };
        let tasks = self.cx.snapshot.tasks_of(&view.service.id);
        let active = tasks.filter(|task| task.is_in_rotation()).count();
        let vips = self.docker_vips(view).zip(&view.service.docker_vips);
        let rows = vips.map(|((network, ip), vip)| PortRow {
            plane: if is_ours(vip) { PlaneKind::Ebpf.to_string() } else { DOCKERS.to_owned() },
            plane_reason: Some(format!("virtual address on network {network}")),
            problem: problem.clone(),
            ..docker_row(view, format!("{ip}:*"), active)
        });
        rows.collect()
    }

    /// Adds the reason if the fast path does not serve on this node at all.
    fn with_reason(&self, mut row: PortRow) -> PortRow {
        let fast = self.components.forwarding.planes.as_ref().map(|planes| &planes.fast);
        if row.plane_reason.is_none() && row.plane == PlaneKind::Relay.to_string() {
            row.plane_reason = fast.filter(|fast| !fast.serves).and_then(|fast| {
                let reason = fast.reason.as_ref()?;
                Some(format!("the fast path is not active on this node: {reason}"))
            });
        }
        row
    }

    fn has_address(&self, id: &ServiceId, view: &ServiceView, ip: IpAddr) -> bool {
        let mut networks = view.service.networks.iter();
        networks.any(|network| network.vip.is_some_and(|vip| ip == vip))
            || view.service.docker_vips.iter().any(|vip| ip == vip.ip)
            || self
                .cx
                .snapshot
                .tasks_of(id)
                .any(|task| task.task.endpoints.iter().any(|endpoint| endpoint.ip == ip))
    }

    fn similar_names(&self, what: &str) -> Vec<String> {
        let services = self.cx.snapshot.services.values();
        let mut similar: Vec<(f64, &str)> = services
            .map(|view| {
                let name = view.service.name.as_str();
                // In a stack, `web` is called `shop_web`.
                let short = name.rsplit('_').next().unwrap_or(name);
                let likeness = |name| strsim::normalized_damerau_levenshtein(name, what);
                (likeness(name).max(likeness(short)), name)
            })
            .filter(|(likeness, _)| *likeness >= SIMILAR)
            .collect();
        similar.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        similar.iter().take(NEAR).map(|(_, name)| format!("service {name}")).collect()
    }

    /// Returns the published ports that lead to this port of a task, and those with the closest
    /// numbers.
    fn near_ports(&self, asked: TraceFrontend) -> Vec<String> {
        let number = asked.port.get();
        let services = self.cx.snapshot.services.values();
        let mut near: Vec<(u16, String)> = services
            .flat_map(|view| {
                let ports = view.ports.iter().chain(self.host_ports(view));
                ports.map(move |port| (port, &view.service.name))
            })
            .map(|(port, name)| {
                let leads = port.pairs().any(|(_, target)| target == number);
                let last = port.published.saturating_add(port.count.saturating_sub(1));
                let distance =
                    number.abs_diff(number.clamp(port.published, last.max(port.published)));
                (if leads { 0 } else { distance }, format!("{port} of service {name}"))
            })
            .collect();
        near.sort();
        near.into_iter().take(NEAR).map(|(_, port)| port).collect()
    }
}

/// Returns the row of an address at which Docker serves a service.
fn docker_row(view: &ServiceView, frontend: String, active: usize) -> PortRow {
    PortRow {
        frontend,
        service: view.service.name.clone(),
        active,
        draining: 0,
        plane: DOCKERS.to_owned(),
        plane_reason: None,
        ipv6: None,
        ipv6_reason: None,
        hidden: None,
        problem: None,
    }
}

/// Returns the names of a service's tasks that new flows avoid.
fn quarantined<'a>(
    id: &'a ServiceId,
    stats: &'a PlanesStats,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let frontends = stats.planes.iter().flat_map(|(_, plane)| &plane.frontends);
    let backends = frontends.filter(|row| row.service == *id).flat_map(|row| &row.backends);
    let names = backends.filter(|(_, _, stats)| stats.quarantined);
    let names: BTreeSet<&str> = names.map(|(_, name, _)| name.as_str()).collect();
    names.into_iter()
}

/// Returns true if a declared port is the one that was asked for.
fn covers(port: &PublishedPort, asked: TraceFrontend) -> bool {
    asked.protocol.is_none_or(|protocol| protocol == port.protocol)
        && port.address.is_none_or(|own| asked.ip.is_none_or(|ip| ip == own))
        && port.pairs().any(|(published, _)| published == asked.port.get())
}

#[cfg(test)]
mod tests {
    use portolan_plane::{BackendStats, FrontendStats, PlaneStats};

    use super::*;
    use crate::views::testing::facts;

    #[test]
    fn ports_names_and_addresses_lead_to_their_service() {
        let facts = facts();
        let web = |port: Option<&str>| {
            Subject::Services(vec!["web".parse().unwrap()], port.map(|port| port.parse().unwrap()))
        };
        assert_eq!(facts.subject("web"), web(None));
        assert_eq!(facts.subject("10.208.2.2"), web(None));
        assert_eq!(facts.subject("8080"), web(Some("8080")));
        assert_eq!(facts.subject("9090/udp"), web(Some("9090/udp")));
        assert_eq!(facts.subject("10.77.0.100"), Subject::Client([10, 77, 0, 100].into()));
    }

    #[test]
    fn unpublished_ports_are_explained_with_similar_ones() {
        let facts = facts();
        let near = |what| match facts.subject(what) {
            Subject::Unknown(near) => near,
            other => panic!("{what}: {other:?}"),
        };
        // Port 80 is the task's port.
        assert_eq!(near("80")[0], "8080:80/tcp of service web");
        assert_eq!(near("9091/udp")[0], "9090:90/udp of service web");
        assert_eq!(near("wbe"), ["service web"]);
        assert!(near("nothing").is_empty());
    }

    #[test]
    fn a_node_says_what_it_lacks_of_a_service() {
        let facts = facts();
        let id = "web".parse().unwrap();
        let served =
            facts.node_service(&id, Some("8080/tcp".parse().unwrap()), &PlanesStats::default());
        assert_eq!(served.ports.len(), 1);
        assert_eq!(served.ports[0].frontend, "*:8080/tcp");
        assert!(served.problems.is_empty(), "{:?}", served.problems);
        let quarantined = BackendStats { quarantined: true, ..BackendStats::default() };
        let frontend = FrontendStats {
            frontend: facts
                .components
                .forwarding
                .planes
                .as_ref()
                .unwrap()
                .frontends
                .keys()
                .next()
                .unwrap()
                .clone(),
            service: id.clone(),
            service_name: "web".to_owned(),
            backends: vec![("t1".parse().unwrap(), "web.1".to_owned(), quarantined)],
            retries: 1,
            refused: Vec::new(),
            idle_timeouts: 0,
            held: portolan_plane::Held::default(),
        };
        let relay = PlaneStats { frontends: vec![frontend], ..PlaneStats::default() };
        let stats =
            PlanesStats { planes: vec![(PlaneKind::Relay, relay)], ..PlanesStats::default() };
        let avoided = facts.node_service(&id, None, &stats).problems;
        assert!(avoided.len() == 1 && avoided[0].starts_with("task web.1: it recently failed"));
        let unknown = facts.node_service(&"none".parse().unwrap(), None, &PlanesStats::default());
        assert!(unknown.problems[0].contains("does not know about it yet"));
    }
}
