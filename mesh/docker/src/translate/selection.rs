//! The services of a Swarm that `portolan swarm install --only` has chosen. The choice is a label of the agents' own service, so all
//! managers see the same one, and a change restarts nothing.

use std::collections::BTreeMap;

use crate::observed::{Observed, SwarmService};

/// The label with the names of the chosen services, separated by commas.
pub const ONLY_LABEL: &str = "org.portolan.only";
/// Its value once all services are chosen again.
pub const ONLY_ALL: &str = "*";

/// The label with the index in the Swarm's log from which the choice counts. A removed declaration returns only with a later version.
pub const ONLY_SINCE_LABEL: &str = "org.portolan.only-since";

/// The name of the agents' service.
const AGENTS: &str = "portolan_agent";
/// The labels by which a service asks for Portolan itself.
const REQUESTS: [&str; 3] = ["portolan.enable", "portolan.publish", "portolan.canary_of"];

/// The values of both labels.
pub(super) struct Selection<'a>(Option<(&'a str, u64)>);

impl<'a> Selection<'a> {
    pub(super) fn of(observed: &'a Observed) -> Self {
        let agents = observed.services.iter().find(|it| it.name == AGENTS);
        let since = agents.and_then(|it| {
            it.labels.get(ONLY_SINCE_LABEL)?.parse::<u64>().ok().map(|since| since.min(it.version))
        });
        Self(agents.and_then(|it| {
            Some((it.labels.get(ONLY_LABEL)?.as_str(), since.unwrap_or(it.version)))
        }))
    }

    /// Returns true if a service with these labels is chosen.
    pub(super) fn has(&self, service: &SwarmService, labels: &BTreeMap<&str, &str>) -> bool {
        self.0.is_none_or(|(names, _)| {
            names.split(',').any(|it| [ONLY_ALL, &service.name].contains(&it.trim()))
                || REQUESTS.iter().any(|it| labels.contains_key(it))
        })
    }

    /// Returns the index of a service's last change, which a change of the choice is too.
    pub(super) fn version(&self, service: &SwarmService) -> u64 {
        service.version.max(self.0.map_or(0, |(_, version)| version))
    }
}
