//! The scenario as Compose projects.

use std::fs;

use anyhow::Result;
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane, installation::sh};
use portolan_testbed::{require, wait_until};

use super::{AGENT_ARGS, APP, Engine, Project, compare};

/// The database has its label from the start, so that no change replaces it.
const WITH_PORTS: &str = r#"
networks: {front: {}}
services:
  server:
    image: app:1
    command: app PROJECT-server 80
    environment: {VERSION: REVISION}
    restart: always
    ports: ["SERVER_PORT:80", "SIDECAR_PORT:81"]
    networks: [default, front]
    depends_on: [db]
  sidecar:
    image: app:1
    command: app PROJECT-sidecar 81
    environment: {VERSION: REVISION}
    restart: always
    network_mode: service:server
  db:
    image: app:1
    command: app PROJECT-db 80
    labels: {portolan.networks: shop}
"#;

/// Both projects share one Portolan network. The database has no Docker network in common with the server, as if it ran
/// on another machine, so only Portolan resolves its name.
const WITH_LABELS: &str = r#"
networks: {front: {}}
services:
  server:
    image: app:1
    command: app PROJECT-server 80
    environment: {VERSION: REVISION}
    restart: always
    networks: [front]
    dns: 169.254.77.53
    labels: {portolan.networks: shop, portolan.publish: "SERVER_PORT:80"}
    depends_on: [db]
  sidecar:
    image: app:1
    command: app PROJECT-sidecar 81
    environment: {VERSION: REVISION}
    restart: always
    network_mode: service:server
    labels: {portolan.networks: shop, portolan.publish: "SIDECAR_PORT:81"}
  db:
    image: app:1
    command: app PROJECT-db 80
    labels: {portolan.networks: shop}
"#;

/// Compares `portolan.publish` with Compose's `ports`.
pub fn compare_with_compose() -> Result<()> {
    require(&["docker-compose"])?;
    let options = Options::nodes(2).on(Machines::Engines).plane(Plane::Ebpf).args(AGENT_ARGS);
    let cluster = Cluster::prepare("par-c", options)?;
    cluster.load_programs(&[APP], &[("app:1", "{}")])?;
    compare(Compose(cluster))
}

struct Compose(Cluster);

impl Compose {
    fn run(&self, project: Project, words: &str) -> Result<()> {
        let file = self.0.file(project.node, &format!("{}.yml", project.name));
        let line = format!("docker-compose -p {} -f {} {words}", project.name, file.display());
        sh(self.0.engine(project.node)?, &line).map(drop)
    }
}

impl Engine for Compose {
    const HAS_DATABASE: bool = true;

    fn cluster(&self) -> &Cluster {
        &self.0
    }

    fn start_agents(&mut self) -> Result<()> {
        (0..self.0.len()).try_for_each(|node| self.0.start_agent(node))?;
        self.0.wait_ready()
    }

    fn deploy(&self, project: Project) -> Result<()> {
        let template = if project.has_label { WITH_LABELS } else { WITH_PORTS };
        let file = self.0.file(project.node, &format!("{}.yml", project.name));
        fs::write(file, project.fill(template))?;
        self.run(project, "up -d")
    }

    /// Docker gives the restarted server a new network namespace, and leaves the sidecar in the old one.
    fn recover(&self, project: Project) -> Result<()> {
        let restarts = format!(
            "inspect -f {{{{.RestartCount}}}}:{{{{.State.Status}}}} {}-server-1",
            project.name
        );
        wait_until(PATIENCE, "the server restarts", || {
            Ok((self.0.docker(project.node, &restarts)? == "1:running").then_some(()))
        })?;
        self.run(project, "restart --no-deps sidecar")
    }
}
