//! Where a container gets the clients of its published ports.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{IngressCalls, Ports, Service};

/// The value of the option `delivery`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cbor(index_only)]
pub enum Delivery {
    /// Clients arrive at the engine's address and on its interface. No interface lists the task's address on `ingress`.
    #[n(0)]
    Engine,
    /// Clients arrive at the task's address on `ingress`, on Portolan's interface.
    #[n(1)]
    Overlay,
}

impl Service {
    /// Returns the delivery for a new container of the service, on a node with this `ingress_calls`. Containers that may
    /// call each other over `ingress` need their addresses there.
    pub fn delivery_with(&self, ingress_calls: Option<IngressCalls>) -> Delivery {
        let is_isolated =
            ingress_calls.map_or_else(|| self.is_of_swarm(), |calls| calls == IngressCalls::Deny);
        self.delivery.unwrap_or(if is_isolated { Delivery::Engine } else { Delivery::Overlay })
    }

    /// Returns the targets of the ports that Swarm's own mesh publishes. Docker drops all others at a task's address on its
    /// ingress network.
    pub fn mesh_targets(&self) -> Vec<Ports> {
        if self.has_label_ports {
            self.unlabelled_targets.clone()
        } else {
            self.ports.iter().map(Ports::targets_of).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_isolated_containers_get_the_engines_address_by_default() {
        let plain = Service::new("web".parse().unwrap());
        let swarm = Service { spec_version: Service::FIRST_OF_SWARM, ..plain.clone() };
        let chosen = Service { delivery: Some(Delivery::Overlay), ..swarm.clone() };

        for (service, ingress_calls, expected) in [
            (&plain, None, Delivery::Overlay),
            (&plain, Some(IngressCalls::Deny), Delivery::Engine),
            (&swarm, None, Delivery::Engine),
            (&swarm, Some(IngressCalls::Allow), Delivery::Overlay),
            (&chosen, Some(IngressCalls::Deny), Delivery::Overlay),
        ] {
            assert_eq!(service.delivery_with(ingress_calls), expected, "{ingress_calls:?}");
        }
    }
}
