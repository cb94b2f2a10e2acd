//! The labels by which Traefik's Swarm provider finds a service.

use crate::observed::SwarmService;

impl SwarmService {
    /// Returns what the service lacks, if it has labels for Traefik that make it call the tasks' own addresses.
    pub fn lack_for_traefik(&self) -> Option<&'static str> {
        // Traefik ignores the case of names.
        let labels = self.labels.iter().filter_map(|(name, text)| {
            Some((name.to_ascii_lowercase().strip_prefix("traefik.")?.to_owned(), text))
        });
        let labels: Vec<(String, &String)> = labels.collect();
        let avoids_tasks = |(name, text): &(String, &String)| match name.as_str() {
            "enable" => !is_true(text),
            "swarm.lbswarm" | "docker.lbswarm" => is_true(text) && !self.dnsrr,
            _ => name.ends_with(".loadbalancer.server.url"),
        };
        if labels.is_empty() || labels.iter().any(avoids_tasks) {
            None
        } else if self.dnsrr {
            Some("`endpoint_mode: vip` and Traefik's label `lbswarm`")
        } else if labels.iter().any(|(name, _)| name.starts_with("docker.")) {
            // Traefik drops a service that has labels of both kinds.
            Some("the label `traefik.docker.lbswarm=true`")
        } else {
            Some("the label `traefik.swarm.lbswarm=true`")
        }
    }
}

/// Accepts the same words as Go's `strconv.ParseBool`.
fn is_true(text: &str) -> bool {
    ["1", "t", "T", "true", "True", "TRUE"].contains(&text)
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
