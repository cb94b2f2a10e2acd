//! The labels by which Traefik's Swarm provider finds a service.

use crate::observed::SwarmService;

impl SwarmService {
    /// Returns true if the service has labels for Traefik that make it call the tasks' own addresses.
    pub fn has_traefik_on_tasks(&self) -> bool {
        let mut has_labels = false;
        for (name, text) in &self.labels {
            // Traefik ignores the case of names.
            let name = name.to_ascii_lowercase();
            let Some(name) = name.strip_prefix("traefik.") else { continue };
            let avoids_tasks = match name {
                "enable" => !is_true(text),
                // The second name is that of Traefik 2.
                "swarm.lbswarm" | "docker.lbswarm" => is_true(text) && !self.dnsrr,
                _ => name.ends_with(".loadbalancer.server.url"),
            };
            if avoids_tasks {
                return false;
            }
            has_labels = true;
        }
        has_labels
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
        for (label, text, calls_tasks) in [
            ("traefik.enable", "true", true),
            ("traefik.swarm.lbswarm", "false", true),
            ("traefik.enable", "false", false),
            ("traefik.swarm.lbswarm", "true", false),
            ("traefik.docker.LBSwarm", "1", false),
            ("traefik.http.services.a.loadbalancer.server.url", "http://a", false),
        ] {
            let labels = json!({"traefik.http.routers.a.rule": "Host(`a`)", label: text});
            let service: SwarmService =
                read(json!({"ID": "a", "Spec": {"Labels": labels}})).unwrap();
            assert_eq!(service.has_traefik_on_tasks(), calls_tasks, "{labels}");
        }
        assert!(!read::<SwarmService>(json!({"ID": "a"})).unwrap().has_traefik_on_tasks());
    }
}
