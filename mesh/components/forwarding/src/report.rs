//! The planes of a node, and the frontends that each of them serves.

mod delivery;
mod deployments;
mod firewall;
mod hidden;
mod ipv6;

use std::collections::BTreeMap;

use base::Context;
use portolan_api::{Code, PlaneRow, PortRow, Problem, Subject};
use portolan_model::{PlaneChoice, ServiceId};
use portolan_plane::{BackendState, Frontend, FrontendSpec, FrontendStatus, PlaneKind, Server};

use crate::{
    docker_vips::VipsStatus,
    installation::user_namespace_warning,
    overlay::{OverlayFailure, OverlayStatus, TunnelPeers},
    planes::{PlanesStatus, summary},
};

/// The name that is shown if Docker serves a port instead of a plane.
pub const DOCKERS: &str = "docker";

/// The state of forwarding on this node.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The status of the overlay.
    pub overlay: OverlayStatus,
    /// The peers of the WireGuard link.
    pub tunnel_peers: TunnelPeers,
    /// The status of the planes, or `None` until they have a snapshot.
    pub planes: Option<PlanesStatus>,
    /// The status of Docker's own virtual addresses.
    pub docker_vips: VipsStatus,
    /// The reason why the connected UDP sockets of a container cannot follow the tasks.
    pub udp_failure: Option<String>,
    /// The limits that Docker's virtual addresses exceed.
    pub vip_limits: Vec<Problem>,
}

/// The rows, problems and metrics of forwarding at one moment.
#[derive(Clone, Copy)]
pub struct Report<'a> {
    /// The cluster.
    pub cx: &'a Context,
    /// The component's state.
    pub status: &'a Status,
}

impl Report<'_> {
    /// Returns the problems of Docker's virtual addresses, the overlay and the planes.
    pub fn problems(&self) -> Vec<Problem> {
        let overlay = &self.status.overlay;
        let mut problems = Vec::from_iter(self.vip_problem());
        problems.extend(self.ipvs_problem());
        problems.extend(self.status.vip_limits.iter().cloned());
        problems.extend(overlay.failures.iter().map(OverlayFailure::problem));
        problems.extend(
            overlay.problems.iter().map(|reason| Problem::of_node(Code::OverlayFailed, reason)),
        );
        problems.extend(user_namespace_warning(&self.cx.config));
        problems.extend(self.plane_problems());
        problems.extend(self.ipv6_problem());
        problems.extend(self.delivery_problems());
        problems.extend(self.refusal_problems());
        problems.extend(self.canary_problems());
        problems.extend(self.status.planes.iter().flat_map(|it| it.overload.problems()));
        problems
    }

    fn vip_problem(&self) -> Option<Problem> {
        match &self.status.docker_vips {
            VipsStatus::Lost(reason) => {
                let observed = format!(
                    "containers on this node cannot reach Swarm services by name: {reason}"
                );
                let problem = Problem::new(Code::DockerNamesUnserved, "docker", observed);
                // The usual remedy, loading IPVS, does not help in a user namespace.
                if portolan_overlay::in_user_namespace() {
                    return Some(
                        problem.remedy("call `tasks.NAME`, or use `endpoint_mode: dnsrr`"),
                    );
                }
                Some(problem)
            }
            VipsStatus::Failed(reason)
                if self
                    .cx
                    .snapshot
                    .services
                    .values()
                    .any(|it| it.service.lists_callers() && !it.service.docker_vips.is_empty()) =>
            {
                let observed = format!(
                    "services with `from` refuse this node's containers, because Docker's balancer replaces their addresses and Portolan cannot bypass it: {reason}"
                );
                Some(
                    Problem::new(Code::DockerNamesUnserved, "docker", observed)
                        .remedy("fix the cause, or have callers connect to `tasks.NAME`"),
                )
            }
            VipsStatus::Failed(reason) => Some(Problem::new(
                Code::DockerVipsLeftToIpvs,
                "docker",
                format!(
                    "Docker's balancer serves the virtual addresses, although docker_vips is set to always: {reason}"
                ),
            )),
            VipsStatus::Unused
            | VipsStatus::Docker
            | VipsStatus::Served
            | VipsStatus::Beside { .. } => self.status.udp_failure.as_ref().map(|reason| {
                let observed = format!(
                    "connected UDP sockets may keep sending to tasks that have exited: {reason}"
                );
                Problem::new(Code::UdpSocketsNotMoved, "docker", observed)
            }),
        }
    }

    fn ipvs_problem(&self) -> Option<Problem> {
        let VipsStatus::Beside { failure: Some(reason), .. } = &self.status.docker_vips else {
            return None;
        };
        let observed = format!(
            "the agent cannot read a network's balancer, so stopping tasks of services that set `from` may still get connections, and Docker serves the network's other services: {reason}"
        );
        Some(Problem::new(Code::DockerVipsLeftToIpvs, "docker", observed).remedy("fix the cause"))
    }

    /// Returns all frontends of this node, in order.
    pub fn ports(&self) -> Vec<PortRow> {
        portolan_plane::frontends(&self.cx.snapshot).values().map(|spec| self.port(spec)).collect()
    }

    /// Returns the row of one frontend.
    pub fn port(&self, spec: &FrontendSpec) -> PortRow {
        // The planes may not know the snapshot's newest frontends yet.
        let status = self.frontend_status(&spec.frontend);
        let backends = status.map_or(&[][..], |status| &status.spec.backends);
        let active = backends.iter().filter(|b| b.state == BackendState::Active).count();
        let plane = match status.map(|status| status.server) {
            Some(Server::Docker) => DOCKERS.to_owned(),
            Some(Server::Plane(plane)) => plane.to_string(),
            None => PlaneKind::Relay.to_string(),
        };
        let (ipv6, ipv6_reason) = self.ipv6_plane(spec, backends, &plane);
        PortRow {
            frontend: spec.frontend.to_string(),
            service: spec.service_name.clone(),
            active,
            draining: backends.len() - active,
            plane,
            plane_reason: status.and_then(FrontendStatus::reason),
            ipv6,
            ipv6_reason,
            hidden: status.and_then(|status| self.hidden(status)),
            problem: self.frontend_problem(&spec.frontend),
        }
    }

    /// Returns the status of a frontend, or `None` if the planes do not know the frontend yet.
    pub fn frontend_status(&self, frontend: &Frontend) -> Option<&FrontendStatus> {
        self.status.planes.as_ref()?.frontends.get(frontend)
    }

    /// Returns why a frontend is not served.
    pub fn frontend_problem(&self, frontend: &Frontend) -> Option<String> {
        let Some(planes) = &self.status.planes else {
            return Some("the planes have not started yet".to_owned());
        };
        let status = self.frontend_status(frontend);
        planes.relay.unreadable.clone().or_else(|| status?.problem.clone())
    }

    /// Returns the planes, the relay first.
    pub fn planes(&self) -> Vec<PlaneRow> {
        let Some(planes) = &self.status.planes else {
            let waits = |plane: PlaneKind| PlaneRow {
                plane: plane.to_string(),
                serving: false,
                loading: true,
                reason: "has nothing to serve yet".to_owned(),
                frontends: 0,
            };
            return [PlaneKind::Relay, PlaneKind::Ebpf].map(waits).into();
        };
        let relay = PlaneRow {
            plane: PlaneKind::Relay.to_string(),
            serving: planes.relay.unreadable.is_none(),
            loading: false,
            reason: planes.relay.unreadable.clone().unwrap_or_else(|| {
                if planes.fast.serves {
                    "listens on all published ports, and handles any traffic that the fast path does not"
                        .to_owned()
                } else {
                    "handles all traffic".to_owned()
                }
            }),
            frontends: planes.relay.served,
        };
        let fast = &planes.fast;
        let chosen = match self.cx.config.plane {
            PlaneChoice::Ebpf => "requested",
            PlaneChoice::Auto | PlaneChoice::Relay => "works on this node",
        };
        let chosen = match &fast.sockets {
            Some(why) => format!("{chosen}; the relay serves this node's own processes: {why}"),
            None => chosen.to_owned(),
        };
        let ebpf = PlaneRow {
            plane: PlaneKind::Ebpf.to_string(),
            serving: fast.serves,
            loading: fast.loading,
            reason: fast.reason.clone().unwrap_or(chosen),
            frontends: planes.on_fast_path(),
        };
        vec![relay, ebpf]
    }

    /// Returns the problems of the planes and of this node's frontends.
    fn plane_problems(&self) -> Vec<Problem> {
        let Some(planes) = &self.status.planes else {
            return Vec::new();
        };
        let mut problems = Vec::new();
        problems.extend(
            planes
                .firewall_problems
                .iter()
                .map(|reason| Problem::of_node(Code::NetfilterFailed, reason)),
        );
        let relay = planes.relay.unreadable.iter();
        problems.extend(relay.map(|error| Problem::new(Code::RelayFailed, "plane relay", error)));
        let fast = &planes.fast;
        let missed = fast.serves || self.cx.config.plane == PlaneChoice::Ebpf;
        let lost = fast.reason.iter().filter(|_| missed);
        let unreadable = fast.status.unreadable.iter();
        problems.extend(
            lost.chain(unreadable)
                .map(|reason| Problem::new(Code::FastPathFailed, "plane ebpf", reason)),
        );
        problems.extend(planes.names_problem.clone());
        for (spec, frontends, error) in self.unserved_together() {
            problems.push(of_frontends(Code::PortNotServed, spec, &frontends, error));
        }
        for (frontend, error) in &fast.status.failures {
            let spec = self.frontend_status(frontend).map(|status| &*status.spec);
            let observed = format!("not on the fast path: {error}");
            problems.push(of_frontends(
                Code::PortNotOnFastPath,
                spec,
                &frontend.to_string(),
                &observed,
            ));
        }
        for FrontendStatus { spec, left_to_relay, .. } in planes.frontends.values() {
            let reason = if fast.serves { left_to_relay } else { &fast.reason };
            // Without a backend no plane has anything to forward.
            if spec.policy.plane == PlaneChoice::Ebpf
                && !spec.backends.is_empty()
                && let Some(reason) = reason
            {
                let observed =
                    format!("requests the ebpf plane, but the relay serves it: {reason}");
                let frontend = spec.frontend.to_string();
                problems.push(of_frontends(
                    Code::PortNotOnFastPath,
                    Some(spec),
                    &frontend,
                    &observed,
                ));
            }
        }
        problems
    }

    /// Returns the frontends that no plane serves, and those that the planes do not know yet.
    pub fn unlike_planes(&self) -> Vec<String> {
        let wanted = portolan_plane::frontends(&self.cx.snapshot);
        let unknown = wanted.values().filter(|spec| self.frontend_status(&spec.frontend).is_none());
        let unknown = unknown.map(|spec| {
            format!("service {}: {} is not served yet", spec.service_name, spec.frontend)
        });
        let unserved = self.unserved().into_iter().flat_map(|(id, problems)| {
            problems.into_iter().map(move |problem| format!("service {id}: {problem}"))
        });
        unknown.chain(unserved).collect()
    }

    /// Returns the reasons why this node does not serve frontends, by service.
    pub fn unserved(&self) -> BTreeMap<ServiceId, Vec<String>> {
        let mut unserved = BTreeMap::<ServiceId, Vec<String>>::new();
        for (spec, frontends, error) in self.unserved_together() {
            if let Some(spec) = spec {
                let problem = format!("{frontends} on this node: {error}");
                unserved.entry(spec.service.clone()).or_default().push(problem);
            }
        }
        unserved
    }

    /// Returns the frontends with problems. Adjacent frontends of one service with the same problem are combined,
    /// because a port range may have thousands. A frontend that the relay could not remove has no specification.
    fn unserved_together(&self) -> Vec<(Option<&FrontendSpec>, String, &str)> {
        let planes = self.status.planes.iter();
        let unserved = planes.flat_map(|planes| {
            let known = planes.frontends.iter().filter_map(|(frontend, status)| {
                Some((Some(&*status.spec), frontend, status.problem.as_deref()?))
            });
            let failures = planes.relay.failures.iter();
            let old = failures.filter(|(frontend, _)| !planes.frontends.contains_key(frontend));
            known.chain(old.map(|(frontend, error)| (None, frontend, error.as_str())))
        });
        let unserved: Vec<_> = unserved.collect();
        let groups = unserved
            .chunk_by(|(a, _, why), (b, _, reason)| why == reason && service(*a) == service(*b));
        let named = groups.filter_map(|group| {
            let (spec, _, error) = group.first()?;
            let frontends: Vec<&Frontend> =
                group.iter().map(|(_, frontend, _)| *frontend).collect();
            Some((*spec, summary(&frontends), *error))
        });
        named.collect()
    }
}

/// Creates a problem of some frontends. Its subject is their service, if they still have one.
fn of_frontends(
    code: Code,
    spec: Option<&FrontendSpec>,
    frontends: &str,
    observed: &str,
) -> Problem {
    match spec {
        Some(spec) => Problem::new(
            code,
            Subject::service(&spec.service_name),
            format!("{frontends}: {observed}"),
        ),
        None => Problem::new(code, Subject::local(frontends), observed),
    }
}

fn service(spec: Option<&FrontendSpec>) -> Option<&ServiceId> {
    spec.map(|spec| &spec.service)
}
