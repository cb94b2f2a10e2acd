//! The section on Nomad in `docs/docker.md`, with a server on n1 and clients on both nodes.

use std::{env, fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, PATIENCE, matrix, rows};
use portolan_testbed::{Process, binary, http_get, require, wait_until};

use crate::{Clients, example, is_empty, serves, sh, state, two_engines};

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
/// Replaces the count of the page's job.
const UPDATE: &str = r#"count = 2
    restart {
      attempts = 0
      mode     = "fail"
    }
    update {
      canary           = 1
      auto_promote     = true
      auto_revert      = true
      min_healthy_time = "3s"
      # The first failed task fails the update.
      progress_deadline = "0"
    }"#;

/// Nomad's agents, which end before their cluster.
struct Nomad<'a> {
    cluster: &'a Cluster,
    agents: Vec<Process>,
}

impl<'a> Nomad<'a> {
    fn start(cluster: &'a Cluster) -> Result<Self> {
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
        let nomad = Self { cluster, agents };
        nomad.prints("node status -t '{{range .}}{{.Status}} {{end}}'", "ready ready")?;
        Ok(nomad)
    }

    fn run(&self, words: &str) -> Result<String> {
        sh(self.cluster.engine(0)?, &format!("nomad {words}"))
    }

    fn prints(&self, words: &str, expected: &str) -> Result<()> {
        let printed =
            wait_until(2 * PATIENCE, format!("`nomad {words}` prints {expected}"), || {
                std::thread::park_timeout(std::time::Duration::from_secs(1));
                let printed = self.run(words)?;
                ensure!(printed.contains(expected), "{printed}");
                Ok(Some(()))
            });
        printed.with_context(|| self.agents.iter().map(Process::log_tail).collect::<String>())
    }

    fn submit(&self, options: &str, job: &str) -> Result<()> {
        fs::write(self.cluster.file(0, "job.nomad.hcl"), job)?;
        self.run(&format!("job run -detach {options} job.nomad.hcl")).map(drop)
    }

    /// Waits until the latest deployment of a version of the job `shop` has succeeded.
    fn has_deployed(&self, version: u32) -> Result<()> {
        let words = "job deployments -latest -t '{{.JobVersion}} {{.Status}}' shop";
        self.prints(words, &format!("{version} successful"))
    }
}

/// Returns the page's first job, with an image that exists.
fn shop() -> Result<String> {
    Ok(example("docker.md", r#"job "shop""#)?.replace("nginx", "web:blue"))
}

/// Adds a line to the task of a job.
fn with(job: &str, line: &str) -> String {
    job.replace(r#"driver = "docker""#, &format!("driver = \"docker\"\n      {line}"))
}

#[test]
#[ignore = "needs Nomad: `make test-engines` runs it"]
fn a_job_is_scaled_updated_and_rolled_back() -> Result<()> {
    let cluster = two_engines("nom1")?;
    let nomad = Nomad::start(&cluster)?;
    let blue = with(&shop()?, r#"kill_signal = "SIGINT""#).replace("count = 3", UPDATE);
    nomad.submit("", &blue)?;
    serves(&cluster, 8080, &["blue"; 2])?;
    nomad.has_deployed(0)?;
    let clients = Clients::start(&cluster, 8080)?;
    nomad.run("job scale -detach shop 3")?;
    serves(&cluster, 8080, &["blue"; 3])?;
    nomad.has_deployed(1)?;

    // Each task of the update has a port of its own.
    let green = with(&blue, r#"env { PORT = "${NOMAD_PORT_http}" }"#)
        .replace("web:blue", "web:green")
        .replace("8080:80", "8080:${NOMAD_PORT_http}")
        .replace("count = 2", "count = 2\n    network {\n      port \"http\" {}\n    }");
    nomad.submit("", &green)?;
    nomad.has_deployed(2)?;
    serves(&cluster, 8080, &["green"; 2])?;

    let failing = blue
        .replace("8080:80", "8080:99")
        .replace("labels =", "args = [\"sleep\", \"1\"]\n        labels =");
    nomad.submit("", &failing)?;
    nomad.has_deployed(4)?;
    serves(&cluster, 8080, &["green"; 2])?;
    clients.lost_nothing()?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;
    nomad.run("job stop -detach -purge shop")?;
    is_empty(&cluster)
}

#[test]
#[ignore = "needs Nomad: `make test-engines` runs it"]
fn namespaces_names_and_other_drivers_work() -> Result<()> {
    let cluster = two_engines("nom2")?;
    let nomad = Nomad::start(&cluster)?;
    let blue = shop()?.replace("count = 3", "count = 2");
    nomad.run("namespace apply staging")?;
    nomad.submit(
        "-namespace staging",
        &blue.replace("web:blue", "web:green").replace("8080:", "8081:"),
    )?;
    cluster.wait_served("shop-web-server", 2).with_context(|| state(&cluster))?;
    nomad.submit("", &blue)?;
    serves(&cluster, 8080, &["blue"; 2])?;
    serves(&cluster, 8081, &["green"; 2])?;
    let services = cluster.json(1, &["services"])?;
    let names: Vec<_> = rows(&services).filter_map(|service| service["name"].as_str()).collect();
    ensure!(names == ["shop-web-server", "staging_shop-web-server"], "{services:#}");
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;
    nomad.run(
        "job stop -detach -purge shop && nomad job stop -detach -purge -namespace staging shop",
    )?;

    // The application ends unless its first lookup and its first connection work, and Nomad would not start it again in time.
    let job = |name: &str, group: &str| format!("job \"{name}\" {{\n{group}\n}}\n");
    let api = example("docker.md", r#"group "api""#)?;
    nomad.submit(
        "",
        &job(
            "db",
            &api.replace("my-api", "redis:7")
                .replace(r#"= "api""#, r#"= "db", "portolan.from" = "api:6379""#),
        ),
    )?;
    cluster.wait_healthy_everywhere("db", 1)?;
    let api = api
        .replace(
            r#""my-api""#,
            "\"web:blue\"\n        args = [\"sh\", \"-c\", \"echo PING | nc db 6379 | grep PONG && exec web\"]",
        )
        .replace("labels = {", r#"labels = { "portolan.publish" = "8082:80","#);
    nomad.submit(
        "",
        &job(
            "api",
            &with(&api, r#"restart { delay = "5m" }"#)
                .replace("restart {", "restart {\n attempts = 1\n")
                .replace("\"5m\" }", "\"5m\"\n}"),
        ),
    )?;
    serves(&cluster, 8082, &["blue"])?;
    ensure!(
        http_get(&cluster.client, &format!("{}/hits/db", cluster.node(1).at(8082)))?.status == 200
    );
    wait_until(PATIENCE, "the map has the call", || {
        Ok(matrix::map(&cluster, 0)?.get("api db 6379/tcp").map(drop))
    })?;
    let other =
        "run --rm --dns 169.254.77.53 -l portolan.networks=shop busybox:testbed nc -w 2 db 6379";
    ensure!(cluster.try_docker(0, other)?.stderr.contains("timed out"), "a stranger reaches db");

    // Nomad itself maps this port, by CNI.
    let network = "count = 1\nconstraint {\nattribute = \"${node.unique.name}\"\nvalue = \"n1\"\n}\n\
        network {\nmode = \"bridge\"\nport \"http\" {\nstatic = 8083\nto = 80\n}\n}";
    let mapped = shop()?
        .replace("count = 3", network)
        .replace("portolan.publish", "portolan.from")
        .replace("8080:80", "none");
    nomad.submit("", &mapped)?;
    wait_until(PATIENCE, "the mapped port passes `from`", || {
        let said = cluster.cli(0, &["explain", "internet", "shop-web-server:80"])?;
        ensure!(said.contains("published ports open"), "{said}");
        let at = cluster.node(0).at(8083).to_string();
        http_get(cluster.node(0), &at).and_then(|_| http_get(&cluster.client, &at)).map(Some)
    })?;

    // The driver `exec` would copy all of `/usr` for each task.
    cluster.apply(0, r#"services: {files: {ports: ["8070:8070"]}}"#)?;
    let program = binary()?.display().to_string();
    let files = example("docker.md", r#"group "files""#)?
        .replace(r#""exec""#, r#""raw_exec""#)
        .replace("/usr/bin/portolan", &program)
        .replace("/usr/bin/python3", &program)
        .replace(r#""-m", "http.server""#, r#""whoami", "--http""#)
        .replace(r#""task", "add""#, r#""task", "add", "--socket", "/run/agent.sock""#);
    for node in 0..2 {
        sh(cluster.engine(node)?, "ln -s $PWD/agent.sock /run/agent.sock")?;
    }
    nomad.submit("", &job("files", &files))?;
    wait_until(PATIENCE, "the port of the task answers", || {
        http_get(&cluster.client, &cluster.node(1).at(8070).to_string()).map(Some)
    })?;
    nomad.run("job stop -detach -purge files api db shop")?;
    cluster.cli(0, &["rm", "files"])?;
    is_empty(&cluster)
}
