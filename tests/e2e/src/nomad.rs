//! Nomad on two nodes with Docker.

use std::{env, fs, path::PathBuf, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Process, require, wait_until};

use crate::{Cluster, PATIENCE, installation::sh};

/// Nomad looks for no cloud, no Consul, no Vault and no update.
const CONFIG: &str = r#"
name                 = "NAME"
data_dir             = "DIR/nomad"
disable_update_check = true
advertise {
  http = "OWN"
  rpc  = "OWN"
  serf = "OWN"
}
client {
  enabled                 = true
  servers                 = ["SERVER"]
  network_interface       = "eth0"
  cpu_total_compute       = 8000
  cni_path                = "PLUGINS"
  gc_disk_usage_threshold = 100
  options                 = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault" }
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
plugin "raw_exec" {
  config { enabled = true }
}
plugin "docker" {
  config {
    infra_image = "pause:1"
    gc { image = false }
  }
}
"#;
const SERVER: &str = "server {\n  enabled = true\n  bootstrap_expect = 1\n}\n";

/// Nomad's agents. Drop them before their cluster.
pub struct Nomad {
    agents: Vec<Process>,
}

impl Nomad {
    /// Starts a server on n1 and clients on n1 and n2, and waits until both clients are ready.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        require(&["nomad"])?;
        let path = env::var_os("PATH").unwrap_or_default();
        let beside = env::split_paths(&path).map(|dir| dir.join("../lib/cni"));
        let mut places = beside.chain(["/opt/cni/bin", "/usr/lib/cni"].map(PathBuf::from));
        let plugins = places
            .find(|dir| dir.join("bridge").exists())
            .context("the CNI plugins are missing")?;
        cluster.load_programs(&[], &[("pause:1", r#"{"Cmd":["sleep","3600"]}"#)])?;
        let mut agents = Vec::new();
        for node in 0..2 {
            let engine = cluster.engine(node)?;
            let config = (CONFIG.to_owned() + if node == 0 { SERVER } else { "" })
                .replace("NAME", engine.node().label())
                .replace("OWN", &engine.node().ipv4().to_string())
                .replace("SERVER", &cluster.node(0).ipv4().to_string())
                .replace("DIR", &engine.dir().to_string_lossy())
                .replace("PLUGINS", &plugins.to_string_lossy());
            let file = cluster.file(node, "nomad.hcl");
            fs::write(&file, config)?;
            sh(engine, "mkdir -p /var/lib/cni && mount -t tmpfs tmpfs /var/lib/cni")?;
            agents.push(engine.spawn(
                engine.command("nomad").env("TMPDIR", "/run").args(["agent", "-config"]).arg(file),
            )?);
        }
        let nomad = Self { agents };
        nomad.prints(cluster, "node status -t '{{range .}}{{.Status}} {{end}}'", "ready ready")?;
        Ok(nomad)
    }

    /// Runs `nomad` on n1, in its directory, and returns the output. A shell reads the arguments.
    pub fn run(cluster: &Cluster, words: &str) -> Result<String> {
        let engine = cluster.engine(0)?;
        let line = format!("cd {} && nomad {words}", engine.dir().display());
        sh(engine, &line).context(line)
    }

    /// Waits until the output of `nomad` contains a text.
    pub fn prints(&self, cluster: &Cluster, words: &str, expected: &str) -> Result<()> {
        let printed =
            wait_until(2 * PATIENCE, format!("`nomad {words}` prints {expected}"), || {
                thread::park_timeout(Duration::from_secs(1));
                let printed = Self::run(cluster, words)?;
                ensure!(printed.contains(expected), "{printed}");
                Ok(Some(()))
            });
        printed.with_context(|| self.agents.iter().map(Process::log_tail).collect::<String>())
    }

    /// Submits a job, and does not wait for it.
    pub fn submit(cluster: &Cluster, options: &str, job: &str) -> Result<()> {
        fs::write(cluster.file(0, "job.nomad.hcl"), job)?;
        Self::run(cluster, &format!("job run -detach {options} job.nomad.hcl")).map(drop)
    }
}
