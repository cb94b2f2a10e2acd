//! Names the restricted ports that stay open on drained nodes. Swarm runs no agent there, but its mesh serves all ports.

use portolan_command::table::shorten;
use portolan_docker::{DesiredState, Observed, observed::SwarmService};
use portolan_model::{Deployment, Remedy};

use crate::manager::{Node, Obstacle, names};

/// The most ports that the warning names.
const NAMED_PORTS: usize = 12;

/// Returns the warning, if a node is drained and a port of Swarm's mesh is restricted.
pub(super) fn warning(
    nodes: &[Node],
    (observed, wanted): &(Observed, DesiredState),
) -> Option<String> {
    let drained = names(nodes.iter().filter(|node| node.obstacle == Some(Obstacle::Drained)));
    let declared = wanted.services.iter().map(|wanted| &wanted.service).chain(&wanted.unserved);

    let mut ports = Vec::new();
    for service in declared.filter(|service| !service.restrictions().is_none()) {
        let swarm = observed.services.iter().filter(|swarm| swarm.id == service.id.as_str());
        let of_mesh = swarm.flat_map(SwarmService::mesh_ports);
        ports.extend(of_mesh.map(|port| format!("{port} of {}", service.name)));
    }

    (!drained.is_empty() && !ports.is_empty()).then(|| {
        format!(
            "Warning: Swarm runs no agent on drained nodes ({drained}). Unless the boot unit is already installed there, these restricted ports are open to all clients on those nodes, or will be after a reboot: {}. To close them on a node, {}.",
            shorten(&ports, NAMED_PORTS),
            Remedy::FilterDrainedNode.text_for(Deployment::Service)
        )
    })
}
