//! The scenario as pods of `podman kube play`.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use portolan_e2e::{Cluster, Options, Plane, Podman};

use super::{AGENT_ARGS, APP, Engine, Project, compare};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: PROJECT, labels: {LABELS}}
spec:
  restartPolicy: Always
  containers:
    - name: server
      image: localhost/app
      command: [/bin/app, PROJECT-server, "80"]
      ports: [PORTS]
    - name: sidecar
      image: localhost/app
      command: [/bin/app, PROJECT-sidecar, "81"]
"#;
const PORTS: &str =
    "{hostPort: SERVER_PORT, containerPort: 80}, {hostPort: SIDECAR_PORT, containerPort: 81}";
/// Podman removes a pod before it creates the next one, so only the label keeps clients waiting for longer than 2 s.
const LABELS: &str = r#"portolan.publish: "SERVER_PORT:80,SIDECAR_PORT:81", portolan.hold: 30s"#;

/// Compares `portolan.publish` with a pod's `hostPort`.
pub fn compare_with_podman() -> Result<()> {
    let cluster = Cluster::prepare("par-p", Options::nodes(2).plane(Plane::Ebpf).args(AGENT_ARGS))?;
    let mut podmans = Vec::new();
    for node in 0..cluster.len() {
        let podman = Podman::start(cluster.node(node), &dir(&cluster, node))?;
        podman.import(APP.as_ref(), "app")?;
        podmans.push(podman);
    }
    compare(Pods { podmans, cluster })
}

fn dir(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.file(node, "p")
}

struct Pods {
    // Dropped first, so that the containers are removed before their nodes.
    podmans: Vec<Podman>,
    cluster: Cluster,
}

impl Engine for Pods {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn start_agents(&mut self) -> Result<()> {
        for node in 0..self.cluster.len() {
            let socket = Podman::socket(&dir(&self.cluster, node));
            self.cluster.start_agent_with(node, &["--docker", &socket.to_string_lossy()])?;
        }
        self.cluster.wait_ready()
    }

    fn deploy(&self, project: Project) -> Result<()> {
        let (labels, ports) = if project.has_label { (LABELS, "") } else { ("", PORTS) };
        let pod = project.fill(&POD.replace("LABELS", labels).replace("PORTS", ports));
        fs::write(dir(&self.cluster, project.node).join("pod.yml"), pod)?;

        let podman = self.podmans.get(project.node).context("no such node")?;
        podman.run("kube play --replace pod.yml").map(drop)
    }
}
