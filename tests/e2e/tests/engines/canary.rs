//! A canary behind Traefik's Swarm provider, as docs/deployments.md describes it.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, Plane};
use portolan_testbed::{http_get, wait_until};

use crate::{example, sh};

const REQUESTS: usize = 40;
const BY_LABELS: &str = "no share of Traefik's requests";
const BY_MAP: &str = "no share of the calls from proxy to port 80";

#[test]
#[ignore = "needs Traefik: `make test-engines` runs it"]
fn a_canary_behind_traefik_gets_its_share_or_a_warning() -> Result<()> {
    let options = Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf);
    let cluster = Cluster::start("dt-canary", options.args(&["--docker-vips", "always"]))?;
    cluster.load_images()?;
    let manager = cluster.engine(0)?;
    cluster.docker(0, "network create -d overlay back")?;
    let create = "service create -d --network back";
    let route = "-l 'traefik.http.routers.web.rule=PathPrefix(`/`)' -l traefik.http.services.web.loadbalancer.server.port=80";
    cluster.docker(0, &format!("{create} --name web -l traefik.enable=true {route} web:blue"))?;
    let canary = "-l portolan.canary_of=web -l portolan.share=25%";
    cluster.docker(0, &format!("{create} --name web-next {canary} web:green"))?;
    // The tests have no registry, so Traefik comes from the machine.
    let traefik = sh(manager, "realpath $(command -v traefik)")?;
    let proxy = format!(
        "--name proxy -p 80:80 --constraint node.role==manager --mount type=bind,src={},dst=/traefik,ro \
         --mount type=bind,src=/run/docker.sock,dst=/var/run/docker.sock --entrypoint /traefik web:blue \
         --providers.swarm.exposedbydefault=false --providers.swarm.refreshseconds=1 --global.checknewversion=false",
        traefik.trim()
    );
    cluster.docker(0, &format!("{create} {proxy}"))?;
    cluster.wait_served("web-next", 1)?;

    wait_share(&cluster, 0)?;
    wait_until(PATIENCE, "both causes are reported", || {
        let explained = cluster.cli(0, &["explain", "web"])?;
        ensure!(explained.contains(BY_LABELS) && explained.contains(BY_MAP), "{explained}");
        Ok(Some(()))
    })?;

    sh(manager, &example("deployments.md", "-d --label-add traefik.swarm.lbswarm")?)?;
    let flag = example("deployments.md", "maxIdleConnsPerHost")?;
    let flag = flag.split_whitespace().find(|word| word.contains("maxIdleConnsPerHost"));
    let args = proxy.split_once("web:blue").context("no image")?.1;
    let args = format!("{args} {}", flag.context("no flag")?);
    cluster.docker(0, &format!("service update -d --args '{args}' proxy"))?;
    wait_share(&cluster, REQUESTS / 4)?;
    let explained = cluster.cli(0, &["explain", "web"])?;
    ensure!(!explained.contains(BY_LABELS), "{explained}");
    Ok(())
}

/// Waits until all requests are answered, and this many of them by the canary.
fn wait_share(cluster: &Cluster, expected: usize) -> Result<()> {
    let url = format!("{}/page", cluster.node(1).at(80));
    wait_until(PATIENCE, format!("the canary gets {expected} of {REQUESTS}"), || {
        let mut pages = String::new();
        for _ in 0..REQUESTS {
            pages.push_str(http_get(&cluster.client, &url)?.first_line());
        }
        let counts = ["green", "blue"].map(|colour| pages.matches(colour).count());
        ensure!(counts == [expected, REQUESTS - expected], "{pages}");
        Ok(Some(()))
    })
}
