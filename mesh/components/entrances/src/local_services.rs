//! The services whose ports at loopback addresses stay on this node. Two machines that each run a container `redis` at
//! 127.0.0.1 mean their own one, even while it is being replaced, and after a boot before the engine answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use portolan_model::ServiceId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long a service is remembered after its container has been removed.
const LINGER_PERIOD: Duration = Duration::from_mins(1);

/// The services. Later versions read its JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalServices(BTreeMap<ServiceId, Presence>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Presence {
    /// The time since which the engine has had no container of the service.
    #[serde(skip)]
    ended: Option<Instant>,
}

impl LocalServices {
    /// Follows the services that the engine has containers of. Nothing is forgotten unless its list `is_current`.
    pub(crate) fn update(&mut self, present: &BTreeSet<ServiceId>, is_current: bool, now: Instant) {
        self.0.retain(|_, it| !is_current || now < *it.ended.get_or_insert(now) + LINGER_PERIOD);
        self.0.extend(present.iter().map(|id| (id.clone(), Presence::default())));
    }

    pub(crate) fn ids(&self) -> BTreeSet<ServiceId> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a later [`Self::update`] forgets a service.
    pub(crate) fn has_ended(&self) -> bool {
        self.0.values().any(|it| it.ended.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_outlasts_its_container_and_a_silent_engine() {
        let (redis, none) = (BTreeSet::from(["redis".parse().unwrap()]), BTreeSet::new());
        let start = Instant::now();
        let mut services = LocalServices::default();
        services.update(&redis, true, start);
        let stored = serde_json::to_string(&services).unwrap();
        let mut services: LocalServices = serde_json::from_str(&stored).unwrap();

        for (is_current, second, expected) in
            [(false, 600, &redis), (true, 700, &redis), (true, 759, &redis), (true, 760, &none)]
        {
            services.update(&none, is_current, start + Duration::from_secs(second));
            assert_eq!(services.ids(), *expected, "after {second} s");
        }
    }
}
