//! The places at which a canary does not get its share.

use portolan_api::{Code, Problem, Subject};
use portolan_model::Service;

use super::Report;
use crate::VipsStatus;

impl Report<'_> {
    pub(super) fn canary_problems(&self) -> Vec<Problem> {
        let snapshot = &self.cx.snapshot;
        let mut all = Vec::new();
        for view in snapshot.services.values() {
            let Some(primary) = &view.links.primary else { continue };
            let gaps = self.gaps(&view.service, primary);
            all.extend(gaps.into_iter().map(|(gap, remedy)| {
                let observed =
                    format!("as a canary of {}, it gets no share of {gap}", primary.name);
                Problem::new(Code::CanaryIncomplete, Subject::service(&view.service.name), observed)
                    .remedy(remedy)
            }));
        }
        all
    }

    /// Returns the connections of a primary that do not reach a canary from this node, each with a remedy.
    fn gaps(&self, canary: &Service, primary: &Service) -> Vec<(String, String)> {
        let mut gaps = Vec::new();
        let is_shared =
            primary.networks.iter().all(|it| canary.networks.iter().any(|own| own.name == it.name))
                && primary
                    .docker_vips
                    .iter()
                    .all(|it| canary.docker_vips.iter().any(|own| own.network == it.network));
        if !is_shared {
            gaps.push((
                "calls made to the service name on networks where the canary has no virtual address".to_owned(),
                "put both services on the same networks, with the same `endpoint_mode`",
            ));
        }
        let is_without_task = self.cx.snapshot.tasks_of(&primary.id).next().is_none();
        if !primary.docker_vips.is_empty() && is_without_task {
            gaps.push((
                "calls by name on Docker's networks, because Docker does not resolve the name of a service without tasks".to_owned(),
                "keep one task of that service running",
            ));
        }
        if !primary.docker_ports.is_empty() {
            gaps.push((
                "host-mode ports, which Docker serves".to_owned(),
                "publish them in ingress mode",
            ));
        }
        let planes = self.status.planes.iter().flat_map(|it| it.frontends.values());
        let mut by_mesh = planes.filter(|it| {
            it.spec.service == primary.id && it.server == portolan_plane::Server::Docker
        });
        if let Some(status) = by_mesh.next() {
            gaps.push((
                format!("{}, which Swarm's mesh serves on this node", status.spec.frontend),
                "`portolan status` shows why the fast path does not serve it",
            ));
        }
        if !primary.docker_vips.is_empty()
            && matches!(self.status.docker_vips, VipsStatus::Docker | VipsStatus::Failed(_))
        {
            gaps.push((
                "calls by name on Docker's networks, which Docker balances on this node".to_owned(),
                "set `docker_vips = \"always\"` (docs/swarm.md)",
            ));
        }
        let gaps = gaps.into_iter().map(|(gap, remedy)| (gap, remedy.to_owned()));
        gaps.chain(self.gap_of_traefik(primary)).collect()
    }

    /// Returns the gap that a primary's labels for Traefik cause. Only a manager sees them.
    fn gap_of_traefik(&self, primary: &Service) -> Option<(String, String)> {
        let mut of_swarm = self.cx.known()?.observed.services.iter();
        let lack =
            of_swarm.find(|service| service.id == primary.id.as_str())?.lack_for_traefik()?;
        let remedy = format!(
            "give {} {lack}, and turn off Traefik's idle connections (docs/deployments.md#a-canary-behind-a-proxy)",
            primary.name
        );
        Some(("Traefik's requests, which go directly to task addresses".to_owned(), remedy))
    }
}
