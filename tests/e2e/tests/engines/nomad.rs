//! The section on Nomad in `docs/docker.md`, with a server on n1 and clients on both nodes.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Nomad, PATIENCE, matrix, rows};
use portolan_testbed::{binary, http_get, wait_until};

use crate::{Clients, example, is_empty, serves, sh, state, two_engines};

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

/// Waits until the latest deployment of a version of the job `shop` has succeeded.
fn has_deployed(nomad: &Nomad, cluster: &Cluster, version: u32) -> Result<()> {
    let words = "job deployments -latest -t '{{.JobVersion}} {{.Status}}' shop";
    nomad.prints(cluster, words, &format!("{version} successful"))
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
    let blue = with(&shop()?, "kill_signal = \"SIGINT\"\nshutdown_delay = \"1s\"")
        .replace("count = 3", UPDATE);
    Nomad::submit(&cluster, "", &blue)?;
    serves(&cluster, 8080, &["blue"; 2])?;
    has_deployed(&nomad, &cluster, 0)?;
    let clients = Clients::start(&cluster, 8080)?;
    Nomad::run(&cluster, "job scale -detach shop 3")?;
    serves(&cluster, 8080, &["blue"; 3])?;
    has_deployed(&nomad, &cluster, 1)?;

    // Each task of the update has a port of its own.
    let green = with(&blue, r#"env { PORT = "${NOMAD_PORT_http}" }"#)
        .replace("web:blue", "web:green")
        .replace("8080:80", "8080:${NOMAD_PORT_http}")
        .replace("count = 2", "count = 2\n    network {\n      port \"http\" {}\n    }");
    Nomad::submit(&cluster, "", &green)?;
    has_deployed(&nomad, &cluster, 2)?;
    serves(&cluster, 8080, &["green"; 2])?;

    let failing = blue
        .replace("8080:80", "8080:99")
        .replace("labels =", "args = [\"sleep\", \"1\"]\n        labels =");
    Nomad::submit(&cluster, "", &failing)?;
    has_deployed(&nomad, &cluster, 4)?;
    serves(&cluster, 8080, &["green"; 2])?;
    clients.lost_nothing()?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;
    Nomad::run(&cluster, "job stop -detach -purge shop")?;
    is_empty(&cluster)
}

#[test]
#[ignore = "needs Nomad: `make test-engines` runs it"]
fn namespaces_names_and_other_drivers_work() -> Result<()> {
    let cluster = two_engines("nom2")?;
    let _nomad = Nomad::start(&cluster)?;
    let blue = shop()?.replace("count = 3", "count = 2");
    Nomad::run(&cluster, "namespace apply staging")?;
    Nomad::submit(
        &cluster,
        "-namespace staging",
        &blue.replace("web:blue", "web:green").replace("8080:", "8081:"),
    )?;
    cluster.wait_served("shop-web-server", 2).with_context(|| state(&cluster))?;
    Nomad::submit(&cluster, "", &blue)?;
    serves(&cluster, 8080, &["blue"; 2])?;
    serves(&cluster, 8081, &["green"; 2])?;
    let services = cluster.json(1, &["services"])?;
    let names: Vec<_> = rows(&services).filter_map(|service| service["name"].as_str()).collect();
    ensure!(names == ["shop-web-server", "staging_shop-web-server"], "{services:#}");
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;
    Nomad::run(
        &cluster,
        "job stop -detach -purge shop && nomad job stop -detach -purge -namespace staging shop",
    )?;

    // The application ends unless its first lookup and its first connection work, and Nomad would not start it again in time.
    let job = |name: &str, group: &str| format!("job \"{name}\" {{\n{group}\n}}\n");
    let api = example("docker.md", r#"group "api""#)?;
    Nomad::submit(
        &cluster,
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
    Nomad::submit(
        &cluster,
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
    Nomad::submit(&cluster, "", &mapped)?;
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
    Nomad::submit(&cluster, "", &job("files", &files))?;
    wait_until(PATIENCE, "the port of the task answers", || {
        http_get(&cluster.client, &cluster.node(1).at(8070).to_string()).map(Some)
    })?;
    Nomad::run(&cluster, "job stop -detach -purge files api db shop")?;
    cluster.cli(0, &["rm", "files"])?;
    is_empty(&cluster)
}

#[test]
#[ignore = "needs Nomad: `make test-engines` runs it"]
fn a_health_label_keeps_clients_from_a_broken_canary() -> Result<()> {
    let cluster = two_engines("nom3")?;
    let nomad = Nomad::start(&cluster)?;
    let update = "count = 1\nupdate {\ncanary = 1\nmin_healthy_time = \"1s\"\n}";
    let blue = shop()?.replace("count = 3", update);
    Nomad::submit(&cluster, "", &blue)?;
    has_deployed(&nomad, &cluster, 0)?;
    serves(&cluster, 8080, &["blue"])?;

    // This server listens, but has no pages. Nobody promotes it.
    let broken = blue.replace("labels =", "args = [\"httpd\", \"-f\"]\n        labels =");
    let check = r#"labels = { "portolan.health.http" = "/page","#;
    let clients = Clients::start(&cluster, 8080)?;
    Nomad::submit(&cluster, "", &broken.replace("labels = {", check))?;
    cluster.wait_for(0, "the canary is a task", &["tasks"], |tasks| rows(tasks).count() == 2)?;
    let canaries = "job deployments -latest -t '{{.TaskGroups.web.HealthyAllocs}} of version {{.JobVersion}}' shop";
    nomad.prints(&cluster, canaries, "1 of version 1")?;
    serves(&cluster, 8080, &["blue"])?;
    clients.lost_nothing()?;

    // Without the label, the canary gets its share.
    Nomad::submit(&cluster, "", &broken)?;
    wait_until(PATIENCE, "the canary answers", || {
        let answer = http_get(&cluster.client, &format!("{}/page", cluster.node(0).at(8080)))?;
        Ok((answer.status == 404).then_some(()))
    })?;
    Nomad::run(&cluster, "job stop -detach -purge shop")?;
    is_empty(&cluster)
}
