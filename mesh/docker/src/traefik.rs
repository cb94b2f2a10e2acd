//! What a Swarm's services mean to a reverse proxy, such as Traefik with its Swarm provider.

use portolan_provider::{BehindProxy, Deployed};

use crate::observed::{Observed, SwarmService};

impl Observed {
    /// Returns the Swarm's services that are behind a proxy.
    pub fn behind_proxy(&self) -> impl Iterator<Item = (&SwarmService, BehindProxy)> {
        let deployed: Vec<Deployed> = self.services.iter().map(SwarmService::deployed).collect();
        let found = self.services.iter().zip(BehindProxy::find(&deployed));
        found.filter_map(|(service, behind)| Some((service, behind?)))
    }
}

impl SwarmService {
    /// Returns what the service lacks, if it has labels for Traefik that make it call the tasks' own addresses.
    pub fn lack_for_traefik(&self) -> Option<&'static str> {
        portolan_provider::lack_for_traefik(&self.labels, self.dnsrr)
    }

    fn deployed(&self) -> Deployed {
        Deployed {
            name: self.name.clone(),
            labels: self.labels.clone().into_iter().collect(),
            networks: self.networks.iter().map(|(id, _)| id.clone()).collect(),
            targets: self.ports.iter().map(|port| port.target).collect(),
            is_job: !self.should_keep_running(),
            is_dnsrr: self.dnsrr,
            stops_all_tasks: self.stops_all_tasks,
            may_lack_room: self.limits_replicas_per_node || self.ports.iter().any(|port| port.host),
            has_writable_volume: self.has_writable_volume,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observed::read;

    #[test]
    fn traefik_calls_tasks_unless_a_label_says_otherwise() {
        let lacks = |name| Some(format!("the label `traefik.{name}.lbswarm=true`"));
        for (label, text, expected) in [
            ("traefik.enable", "true", lacks("swarm")),
            ("traefik.swarm.lbswarm", "false", lacks("swarm")),
            ("traefik.docker.network", "back", lacks("docker")),
            ("traefik.enable", "false", None),
            ("traefik.swarm.lbswarm", "true", None),
            ("traefik.docker.LBSwarm", "1", None),
            ("traefik.http.services.a.loadbalancer.server.url", "http://a", None),
        ] {
            let labels = json!({"traefik.http.routers.a.rule": "Host(`a`)", label: text});
            let service: SwarmService =
                read(json!({"ID": "a", "Spec": {"Labels": labels}})).unwrap();
            assert_eq!(service.lack_for_traefik(), expected.as_deref(), "{labels}");
        }
        assert_eq!(read::<SwarmService>(json!({"ID": "a"})).unwrap().lack_for_traefik(), None);
    }
}
