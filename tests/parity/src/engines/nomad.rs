//! The scenario as Nomad jobs in bridge mode, where CNI maps the ports without a socket.

use anyhow::Result;
use portolan_e2e::{Cluster, Machines, Nomad, Options, Plane};

use super::{AGENT_ARGS, APP, Engine, Project, compare};

const JOB: &str = r#"
job "PROJECT" {
  meta { revision = "REVISION" }
  constraint {
    attribute = "${node.unique.name}"
    value     = "NODE"
  }
  update { min_healthy_time = "1s" }
  group "web" {
    restart {
      attempts = 10
      delay    = "2s"
    }
    network {
      mode = "bridge"
      PORTS
    }
    task "server" {
      driver = "docker"
      config {
        image  = "app:1"
        args   = ["app", "PROJECT-server", "80"]
        labels = { SERVER_LABELS }
      }
    }
    task "sidecar" {
      driver = "docker"
      config {
        image  = "app:1"
        args   = ["app", "PROJECT-sidecar", "81"]
        labels = { SIDECAR_LABELS }
      }
    }
  }
}
"#;
const PORTS: &str = r#"
      port "server" {
        static = SERVER_PORT
        to     = 80
      }
      port "sidecar" {
        static = SIDECAR_PORT
        to     = 81
      }"#;

/// Compares `portolan.publish` with Nomad's static ports.
pub fn compare_with_nomad() -> Result<()> {
    let options = Options::nodes(2).on(Machines::Engines).plane(Plane::Ebpf).args(AGENT_ARGS);
    let cluster = Cluster::prepare("par-n", options)?;
    cluster.load_programs(&[APP], &[("app:1", "{}")])?;
    compare(Jobs { nomad: Nomad::start(&cluster)?, cluster })
}

struct Jobs {
    nomad: Nomad,
    cluster: Cluster,
}

impl Engine for Jobs {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn start_agents(&mut self) -> Result<()> {
        (0..self.cluster.len()).try_for_each(|node| self.cluster.start_agent(node))?;
        self.cluster.wait_ready()
    }

    fn deploy(&self, project: Project) -> Result<()> {
        // Nomad stops a task before it creates the next one, so only the label keeps clients waiting for longer than 2 s.
        let labels = |ports: &str| {
            let labels = format!(r#""portolan.publish" = "{ports}", "portolan.hold" = "30s""#);
            if project.has_label { labels } else { String::new() }
        };
        let job = JOB
            .replace("PORTS", if project.has_label { "" } else { PORTS })
            .replace("SERVER_LABELS", &labels("SERVER_PORT:80"))
            .replace("SIDECAR_LABELS", &labels("SIDECAR_PORT:81"));
        Nomad::submit(&self.cluster, "", &project.fill(&job))?;

        let name = project.name;
        let version =
            Nomad::run(&self.cluster, &format!("job inspect -t '{{{{.Version}}}}' {name}"))?;
        let latest =
            format!("job deployments -latest -t '{{{{.JobVersion}}}} {{{{.Status}}}}' {name}");
        self.nomad.prints(&self.cluster, &latest, &format!("{} successful", version.trim()))
    }
}
