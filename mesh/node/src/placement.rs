//! The zones of nodes: this node's own setting, and on a manager the labels of the Swarm's nodes.

use portolan_model::Placement;

use super::Node;

/// The number of characters of a label that count. A record has no room for a text of any length.
const ZONE_LENGTH: usize = 128;

impl Node {
    /// Publishes what the Swarm says about the members. Until the engine has reported, the remembered state stays.
    pub(crate) fn follow_placements(&mut self) {
        let Some(known) = self.docker.as_ref().filter(|_| self.membership.is_complete) else {
            return;
        };
        // A manager always publishes itself. That tells others to ignore the outdated records of absent managers.
        let own_id = known.observed.engine.swarm.as_ref().map(|swarm| &swarm.node_id);
        let special = known.observed.nodes.iter().filter(|listed| {
            listed.zone.is_some() || listed.availability == "drain" || Some(&listed.id) == own_id
        });
        let placements = special.filter_map(|listed| {
            let mut members = self.snapshot.all_nodes().map(|(_, node)| node);
            // A machine that has joined the Swarm anew is also listed under its former id.
            let has_successor =
                || known.observed.nodes.iter().any(|it| it.ready && it.name == listed.name);
            let member = members.find(|node| listed.is(&node.name, node.underlay));
            Some(Placement {
                node: member.filter(|_| listed.ready || !has_successor())?.name.clone(),
                zone: listed.zone.as_ref().map(|zone| zone.chars().take(ZONE_LENGTH).collect()),
                is_drained: listed.availability == "drain",
            })
        });
        self.state.placements = placements.collect();
    }
}
