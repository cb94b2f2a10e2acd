//! The plane that serves the IPv6 clients of a port, and the reason.

use std::{collections::BTreeSet, net::IpAddr};

use base::service_problem;
use portolan_api::{Code, Problem};
use portolan_model::ServiceId;
use portolan_plane::{Backend, BackendState, FrontendAddress, FrontendSpec, PlaneKind};

use super::Report;

impl Report<'_> {
    /// Returns the services with a port whose IPv6 clients this node's fast path carries.
    pub fn services_with_ipv6(&self) -> BTreeSet<ServiceId> {
        let fast_path = Some(PlaneKind::Ebpf.to_string());
        let frontends = self.status.planes.iter().flat_map(|planes| planes.frontends.values());
        let carried = frontends.filter(|status| self.port(&status.spec).ipv6 == fast_path);
        carried.map(|status| status.spec.service.clone()).collect()
    }

    /// Returns the plane that serves new flows of IPv6 clients, or `None` if the port takes none.
    /// `plane` serves the port's other clients. The second value is the reason why the relay serves
    /// IPv6 clients although the service wants the fast path.
    pub(super) fn ipv6_plane(
        &self,
        spec: &FrontendSpec,
        backends: &[Backend],
        plane: &str,
    ) -> (Option<String>, Option<String>) {
        match spec.frontend.address {
            FrontendAddress::Node | FrontendAddress::Ip(IpAddr::V6(_)) => {}
            FrontendAddress::Ip(IpAddr::V4(_)) | FrontendAddress::Vip(..) => return (None, None),
        }
        let relay = Some(PlaneKind::Relay.to_string());
        // Swarm's own mesh has only IPv4 clients.
        if plane != PlaneKind::Ebpf.to_string() {
            return (relay, None);
        }
        let service = self.cx.snapshot.services.get(&spec.service);
        if !service.is_some_and(|view| view.service.ipv6) {
            let is_carried =
                spec.has_ipv6_backends() && backends.iter().any(|it| it.ipv6.is_some());
            return (if is_carried { Some(plane.to_owned()) } else { relay }, None);
        }
        let mut active = backends.iter().filter(|backend| backend.state == BackendState::Active);
        match active.find(|backend| backend.ipv6.is_none()) {
            Some(without) => {
                let why = self.why_no_ipv6(without);
                (relay, Some(format!("{} {why}", without.name)))
            }
            None => (Some(plane.to_owned()), None),
        }
    }

    fn why_no_ipv6(&self, backend: &Backend) -> String {
        let node = self.cx.snapshot.node(&backend.node);
        if node.is_some_and(|node| node.ipv6) {
            "has no IPv6 address, because it has no interface of its own".to_owned()
        } else {
            let name = self.cx.snapshot.node_name(&backend.node);
            format!("has no IPv6 address, because {name} does not assign any to its tasks")
        }
    }

    /// Returns why this node cannot give its tasks the IPv6 addresses that their services want.
    pub(super) fn ipv6_problem(&self) -> Option<Problem> {
        let reason = self.status.overlay.no_ipv6.as_ref()?;
        let tasks = self.cx.snapshot.tasks.values();
        let mut services = tasks
            .filter(|task| task.node == self.cx.snapshot.me)
            .filter_map(|task| self.cx.snapshot.services.get(task.task.service.as_ref()?));
        let view = services.find(|view| view.service.ipv6)?;
        let observed = format!(
            "it needs IPv6 addresses for its tasks, but tasks on this node cannot have any: {reason}; the relay serves its IPv6 clients on all nodes"
        );
        Some(service_problem(Code::Ipv6Unavailable, view, observed))
    }
}
