//! `docs/docker.md` without a Swarm: `docker run` and Compose.

use std::fs;

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, answers::refused, rows};
use portolan_testbed::require;

use crate::{Clients, example, is_empty, serves, sh, state, two_engines};

/// Runs Compose on a node, with this file.
pub(crate) fn compose(cluster: &Cluster, node: usize, file: &str, words: &str) -> Result<String> {
    fs::write(cluster.file(node, "compose.yml"), file)?;
    sh(cluster.engine(node)?, &format!("docker-compose -p shop {words}"))
}

#[test]
#[ignore = "needs Compose: `make test-engines` runs it"]
fn a_project_runs_on_two_machines() -> Result<()> {
    require(&["docker-compose"])?;
    let cluster = two_engines("comp")?;
    let page = example("docker.md", "services:\n  api:")?;
    // The application ends unless its first lookup and its first connection work.
    let file = page.replacen(
        "IMAGE",
        "web:blue\n    command: sh -c 'echo PING | nc db 6379 | grep PONG && exec web'",
        1,
    );
    let file = file.replace("IMAGE", "redis:7");
    compose(&cluster, 0, &file, "up -d")?;
    let logs = || compose(&cluster, 0, &file, "logs api").unwrap_or_default();
    cluster.wait_served("shop_api", 1).with_context(|| logs() + &state(&cluster))?;
    compose(&cluster, 1, &file, "up -d --no-deps --scale api=2 api")?;
    serves(&cluster, 80, &["blue"; 3])?;
    cluster.wait_for(0, "each task has a name of its own", &["tasks"], |tasks| {
        let mut names: Vec<_> = rows(tasks).filter_map(|task| task["name"].as_str()).collect();
        names.sort_unstable();
        names == ["shop_api.1", "shop_api.2", "shop_api.3", "shop_db.1"]
    })?;

    // Each request calls the database. A one-off container of that service gets none of the calls, and finds the real one.
    let calls = cluster.load_path(
        cluster.node(1).at(80),
        "/hits/db",
        portolan_testbed::LoadOptions::per_second(20),
    )?;
    let clients = Clients(vec![calls]);
    let with_dns = file.replace("redis:7", "redis:7\n    dns: 169.254.77.53");
    let once = compose(
        &cluster,
        1,
        &with_dns,
        "run --rm -T db sh -c 'for i in 1 2 3; do echo PING | nc db 6379; sleep 1; done' 2>&1",
    )?;
    ensure!(once.matches("PONG").count() == 3, "{once}");
    clients.lost_nothing()?;

    // An update with another port, one machine after the other. Then one that never listens, and its rollback.
    let clients = Clients::start(&cluster, 80)?;
    let green = file
        .replace("web:blue", "web:green\n    environment: {PORT: 81}")
        .replace("80:80", "80:81");
    compose(&cluster, 0, &green, "up -d api")?;
    serves(&cluster, 80, &["blue", "blue", "green"])?;
    compose(&cluster, 1, &green, "up -d --no-deps --scale api=1 api")?;
    serves(&cluster, 80, &["green"; 2])?;
    compose(&cluster, 1, &green.replace("80:81", "80:82"), "up -d --no-deps api")?;
    serves(&cluster, 80, &["green"])?;
    compose(&cluster, 1, &green, "up -d --no-deps api")?;
    serves(&cluster, 80, &["green"; 2])?;
    clients.lost_nothing()?;

    (0..2).try_for_each(|node| compose(&cluster, node, &green, "down -t 0").map(drop))?;
    is_empty(&cluster)?;
    first_lookups_work(&cluster)?;
    a_restriction_returns(&cluster)
}

fn first_lookups_work(cluster: &Cluster) -> Result<()> {
    cluster.docker(1, "run -d --name web --label portolan.networks=app web:blue")?;
    cluster.wait_healthy_everywhere("web", 1)?;
    cluster.docker(0, "network create mine")?;
    let dns = "--dns 169.254.77.53";
    for (at, (network, name)) in
        [("mine", "web"), ("bridge", "web.app"), ("bridge", "tasks.web")].into_iter().enumerate()
    {
        let fetch = format!("busybox:testbed wget -qO- http://{name}/page");
        let run = format!(
            "run --name c{at} --network {network} {dns} --label portolan.networks=app {fetch}"
        );
        for line in [run].into_iter().chain(vec![format!("start -a c{at}"); 5]) {
            ensure!(cluster.docker(0, &line)?.contains("blue"), "{line}");
        }
    }
    let stranger =
        cluster.try_docker(0, &format!("run --rm {dns} busybox:testbed wget -qO- http://web/"))?;
    ensure!(stranger.stderr.contains("bad address"), "{}", stranger.stderr);
    Ok(())
}

fn a_restriction_returns(cluster: &Cluster) -> Result<()> {
    let run = "run -d --label portolan.service=admin --label portolan.publish=8443:80";
    cluster.docker(0, &format!("{run} --label portolan.allow=192.0.2.0/24 web:blue"))?;
    for node in 0..2 {
        cluster.docker(node, &format!("{run} --name open web:green"))?;
        cluster.wait_problem(0, "disagree on the label portolan.allow")?;
        serves(cluster, 8443, &["blue", "green"])?;
        cluster.docker(node, "rm -f open")?;
        cluster.wait_healthy_everywhere("admin", 1)?;
        for node in 0..2 {
            cluster.wait_no_problem(node)?;
            portolan_testbed::wait_until(
                portolan_e2e::PATIENCE,
                "the port is closed again",
                || {
                    let is_refused = refused(&cluster.client, cluster.node(node).at(8443)).is_ok();
                    let explained =
                        cluster.json(node, &["explain", &cluster.client.ipv4().to_string()])?;
                    ensure!(
                        is_refused || explained.to_string().contains("\"open\":0"),
                        "{explained}"
                    );
                    Ok(Some(()))
                },
            )?;
        }
    }
    Ok(())
}
