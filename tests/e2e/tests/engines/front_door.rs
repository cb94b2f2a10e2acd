//! Follows docs/clients.md on a Swarm that the installer has set up, with Traefik and fail2ban on a worker.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    installation::{ask, deploy, installed_swarm, sh},
    rows,
};
use portolan_testbed::{Load, LoadOptions, Node, http_get, wait_until};

use crate::example;

#[test]
#[ignore = "needs Traefik and fail2ban: `make test-engines` runs it"]
fn an_operator_finds_and_bans_clients_of_traefik() -> Result<()> {
    let cluster = installed_swarm("dt-door")?;
    // Any program brings along the dynamic loader, which Traefik needs.
    cluster.load_programs(&["websocketd"], &[("traefik:v3", r#"{"Entrypoint":["/traefik"]}"#)])?;
    let manager = cluster.engine(0)?;
    sh(cluster.engine(1)?, "mkdir /run/traefik")?;
    sh(
        manager,
        "docker service create -d --no-resolve-image --name proxy -p 80:80 --replicas 2 --constraint node.hostname==n2 \
        --update-delay 4s --mount type=bind,src=$(realpath $(command -v traefik)),dst=/traefik --mount type=bind,src=/run/traefik,dst=/log \
        traefik:v3 --entrypoints.web.address=:80 --ping.entrypoint=web --ping.terminatingstatuscode=200 --global.checknewversion=false \
        --entrypoints.web.transport.lifecycle.requestacceptgracetimeout=1s --accesslog.filepath=/log/access.log --accesslog.addinternals",
    )?;
    wait_for_proxy(&cluster)?;
    wait_until(PATIENCE, "both tasks have loaded their routers", || {
        let url = format!("{}/ping", cluster.node(0).at(80));
        let load = Load::start(&cluster.client, &url, LoadOptions::per_second(50))?;
        load.wait_answers(4, PATIENCE)?;
        load.stop()?.without_failures().map(Some)
    })?;
    let ordinary = [cluster.node(0).at(80), cluster.node(0).at_v6(80)]
        .map(|to| Load::start(&cluster.client, &format!("{to}/ping"), LoadOptions::per_second(10)));
    let ordinary = ordinary.into_iter().collect::<Result<Vec<_>>>()?;

    a_flood_is_named_and_ended(&cluster)?;
    fail2ban_on_a_worker_bans_everywhere(&cluster)?;
    let before_update = ordinary[0].elapsed();
    sh(manager, "docker service update -q --no-resolve-image --force proxy")?;
    wait_for_proxy(&cluster)?;
    for load in ordinary {
        load.wait_answers(10, PATIENCE)?;
        let mut report = load.stop()?;
        // A new Traefik listens a moment before it has loaded its routers, and answers with 404 meanwhile.
        ensure!(
            report.failures.len() <= 20,
            "more than a second for each task: {:?}",
            report.failures
        );
        report.failures.retain(|it| it.at < before_update || it.error != "status 404");
        report.without_failures()?;
    }
    let seen = sh(cluster.engine(1)?, "cut -d' ' -f1 /run/traefik/access.log | sort -u")?;
    let (own, others): (Vec<_>, Vec<_>) =
        seen.lines().partition(|ip| *ip == cluster.client.ipv6().to_string());
    ensure!(
        own.len() == 1 && others.iter().all(|ip| ip.starts_with("10.77.")),
        "Traefik saw {seen}"
    );
    sh(manager, "$PORTOLAN problems").map(drop)
}

fn wait_for_proxy(cluster: &Cluster) -> Result<()> {
    (0..3).try_for_each(|node| {
        wait_until(PATIENCE, "the fast path carries IPv6 clients to both tasks", || {
            let status = ask(cluster.engine(node)?, "status")?;
            ensure!(
                rows(&status["ports"]).any(|it| it["active"] == 2 && it["ipv6"] == "ebpf"),
                "{status:#}"
            );
            let services = ask(cluster.engine(node)?, "services")?;
            ensure!(rows(&services).any(|service| service["ipv6"] == true), "{services:#}");
            Ok(Some(()))
        })
    })
}

fn connects(client: &Node, to: SocketAddr) -> Result<bool> {
    client.enter(|| Ok(TcpStream::connect_timeout(&to, Duration::from_millis(300)).is_ok()))
}

fn a_flood_is_named_and_ended(cluster: &Cluster) -> Result<()> {
    let (manager, flooder) = (cluster.engine(0)?, cluster.lab.client("c2")?);
    let (ip, begun) = (flooder.ipv4().to_string(), Instant::now());
    let _flood = Load::start(
        &flooder,
        &format!("{}/ping", cluster.node(2).at(80)),
        LoadOptions::per_second(200),
    )?;
    wait_until(PATIENCE, "top names the client", || {
        Ok((ask(manager, "top")?["clients"][0]["client"] == *ip).then_some(()))
    })?;
    ensure!(begun.elapsed() < Duration::from_secs(5), "it took {:?}", begun.elapsed());
    let screen = sh(manager, "$PORTOLAN top")?;
    ensure!(screen.lines().any(|line| line.starts_with(&ip) && line.ends_with("n3")), "{screen}");
    let printed = sh(manager, &format!("$PORTOLAN ban {ip}"))?;
    ensure!(printed.contains("for 24 h; 3 of 3 nodes confirmed"), "{printed}");
    for node in 0..3 {
        ensure!(!connects(&flooder, cluster.node(node).at(80))?);
    }
    Ok(())
}

fn fail2ban_on_a_worker_bans_everywhere(cluster: &Cluster) -> Result<()> {
    let (worker, scanner, entry) =
        (cluster.engine(1)?, cluster.lab.client("c3")?, cluster.node(2).at(80));
    let jail = worker.dir().join("jail");
    fs::write(&jail, example("clients.md", "action = portolan")?.replace("/var/log", "/run"))?;
    sh(
        worker,
        &format!(
            "! command -v portolan && cp -a /etc/fail2ban /run && cd /run/fail2ban && rm jail.d/* && cp {} jail.d/traefik.conf && \
        cp {} action.d/portolan.conf && printf '[Definition]\\nlogtarget = STDERR\\ndbfile = None\\n' >fail2ban.local",
            jail.display(),
            deploy("fail2ban.conf").display()
        ),
    )?;
    let mut fail2ban = worker.spawn(worker.command("fail2ban-server").args([
        "-f",
        "-c",
        "/run/fail2ban",
        "start",
    ]))?;
    wait_until(PATIENCE, "fail2ban bans the scanner", || {
        if !connects(&scanner, entry)? {
            return Ok(Some(()));
        }
        http_get(&scanner, &format!("{entry}/wp-login.php"))?;
        anyhow::bail!(fail2ban.log_tail())
    })?;
    let ban = |client: &str| {
        anyhow::Ok(
            rows(&ask(cluster.engine(0)?, "bans")?)
                .find(|it| it["range"] == format!("{client}/32"))
                .cloned(),
        )
    };
    let found =
        wait_until(PATIENCE, "the manager lists the ban", || ban(&scanner.ipv4().to_string()))?;
    ensure!(
        found["node"] == "n2"
            && found["jail"] == "traefik"
            && found["left_s"].as_u64() > Some(3000),
        "{found}"
    );

    sh(
        worker,
        "fail2ban-client set traefik bantime -1 && fail2ban-client set traefik banip 198.51.100.7 198.51.100.8",
    )?;
    ensure!(wait_until(PATIENCE, "the bans arrive", || ban("198.51.100.8"))?["left_s"].is_null());
    sh(worker, "fail2ban-client set traefik unbanip 198.51.100.8")?;
    wait_until(PATIENCE, "the ban is lifted", || Ok(ban("198.51.100.8")?.is_none().then_some(())))?;
    fail2ban.terminate(PATIENCE)?;
    ensure!(ban("198.51.100.7")?.is_some(), "the end of fail2ban has lifted its bans");
    Ok(())
}
