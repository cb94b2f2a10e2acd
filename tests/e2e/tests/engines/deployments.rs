//! docs/deployments.md with Compose, and with a single Traefik.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane,
    answers::refused,
    installation::{installed_swarm, sh},
    one_replica::{only_open_connections_failed, turned_away},
};
use portolan_testbed::{Load, LoadOptions, http_get, wait_until};

use crate::{compose::compose, is_empty, serves, two_engines};

fn patient_clients() -> LoadOptions {
    LoadOptions::per_second(5).patient(Duration::from_secs(20))
}

#[test]
#[ignore = "needs Compose: `make test-engines` runs it"]
fn compose_replaces_its_only_container_and_loses_no_client() -> Result<()> {
    let cluster = two_engines("recreate")?;
    let file = |page: &str| {
        format!(
            "services: {{app: {{image: 'web:{page}', environment: {{START_AFTER_MS: 3000}}, \
             labels: {{portolan.publish: '80:80', portolan.hold: 30s}}}}}}"
        )
    };
    compose(&cluster, 0, &file("blue"), "up -d")?;
    cluster.wait_served("shop_app", 1)?;
    let loads = (0..2).map(|node| cluster.load(cluster.node(node).at(80), patient_clients()));
    let loads = loads.collect::<Result<Vec<_>>>()?;
    for (page, command) in [("green", "up -d"), ("blue", "up -d"), ("blue", "restart")] {
        compose(&cluster, 0, &file(page), command)?;
        serves(&cluster, 80, &[page])?;
        loads.iter().try_for_each(|load| load.wait_caught_up(PATIENCE))?;
    }
    loads.into_iter().try_for_each(|load| only_open_connections_failed(&load.stop()?))?;
    compose(&cluster, 0, &file("blue"), "down -t 0")?;
    // The label holds clients for its whole time.
    let begun = Instant::now();
    is_empty(&cluster)?;
    ensure!(begun.elapsed() > Duration::from_secs(15), "the hold has ended early");
    refused(&cluster.client, cluster.node(1).at(80))
}

#[test]
#[ignore = "needs Compose: `make test-engines` runs it"]
fn a_dependent_that_compose_stops_holds_its_clients_until_the_database_is_healthy() -> Result<()> {
    let options = Options::nodes(2).on(Machines::Engines).plane(Plane::Ebpf);
    let cluster = Cluster::start("dependent", options.args(&["--hold", "12s"]))?;
    cluster.load_images()?;
    let file = |page: &str| {
        format!(
            "services: {{db: {{image: 'web:{page}', healthcheck: {{test: 'true', interval: 12s}}}}, \
             app: {{image: 'web:blue', labels: {{portolan.publish: '80:80'}}, \
             depends_on: {{db: {{condition: service_healthy, restart: true}}}}}}}}"
        )
    };
    compose(&cluster, 0, &file("blue"), "up -d")?;
    cluster.wait_served("shop_app", 1)?;
    let load =
        cluster.load(cluster.node(1).at(80), LoadOptions::per_second(2).patient(PATIENCE))?;
    compose(&cluster, 0, &file("green"), "up -d")?;
    load.wait_caught_up(PATIENCE)?;
    let report = load.stop()?;
    ensure!(report.slowest > Duration::from_secs(12), "Compose has not stopped it: {report}");
    only_open_connections_failed(&report)?;
    compose(&cluster, 0, &file("green"), "stop -t 0")?;
    turned_away(&cluster, cluster.node(1).at(80))
}

#[test]
#[ignore = "needs Traefik: `make test-engines` runs it"]
fn a_new_installation_holds_the_clients_of_a_single_traefik() -> Result<()> {
    portolan_testbed::require(&["traefik"])?;
    let cluster = installed_swarm("dt-held")?;
    // Any program brings along the dynamic loader, which Traefik needs.
    cluster.load_programs(&["websocketd"], &[("traefik:v3", r#"{"Entrypoint":["/traefik"]}"#)])?;
    let manager = cluster.engine(0)?;
    sh(
        manager,
        "timeout 120 docker service create -q --no-resolve-image --name proxy -p 80:80 --constraint node.hostname==n2 --update-monitor 1s \
        --health-cmd 'wget -qO- http://127.0.0.1/ping' --health-interval 1s \
        --mount type=bind,src=$(realpath $(command -v traefik)),dst=/traefik traefik:v3 --entrypoints.web.address=:80 \
        --ping.entrypoint=web --ping.terminatingstatuscode=200 --global.checknewversion=false",
    )?;
    let urls = [cluster.node(0).at(80), cluster.node(1).at(80), cluster.node(2).at_v6(80)]
        .map(|to| format!("{to}/ping"));
    for url in &urls {
        wait_until(PATIENCE, "Traefik answers", || http_get(&cluster.client, url).map(Some))?;
    }
    let loads = urls.iter().map(|url| Load::start(&cluster.client, url, patient_clients()));
    let loads = loads.collect::<Result<Vec<_>>>()?;
    let update = "docker service update -q --no-resolve-image --force proxy";
    for command in [update, update, "docker service rollback -q proxy"] {
        sh(manager, command)?;
        loads.iter().try_for_each(|load| load.wait_caught_up(PATIENCE))?;
    }
    for load in loads {
        let report = load.stop()?;
        ensure!(report.slowest > Duration::from_secs(1), "no client has waited: {report}");
        only_open_connections_failed(&report)?;
    }
    Ok(())
}
