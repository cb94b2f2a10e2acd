//! Rules stay closed, and serve their allowed callers, while services, agents and engines come and go.

use std::{fs, net::SocketAddr};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::sh,
    matrix::{self, Running},
    stream::{connect, datagram_echoes, echo, echo_servers, udp_from},
};
use portolan_testbed::wait_until;

/// A server that ignores its stop signal.
const SERVER: &str = "busybox:testbed httpd -f";

fn lose_state(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.kill_agent(node)?;
    Ok(fs::remove_dir_all(cluster.file(node, "state"))?)
}

fn wait_only(allowed: &Running, refused: &Running, to: &Running) -> Result<()> {
    wait_until(PATIENCE, "only the allowed caller passes", || {
        Ok((allowed.reaches(to)? && !refused.reaches(to)?).then_some(()))
    })
}

#[test]
fn only_a_declaration_opens_the_task_of_a_worker() -> Result<()> {
    let mut cluster = Cluster::start("rcl", Options::nodes(2).on(Machines::Swarm))?;
    cluster.docker(0, "network create -d overlay back")?;
    for options in [
        "db -l portolan.from=api --stop-grace-period 5m",
        "stats -l portolan.from=api --stop-grace-period 0s --update-order start-first --update-monitor 1s",
        "api -l portolan.to=db,stats,stranger",
        "stranger -l portolan.enable=false -l portolan.from=none",
    ] {
        cluster.docker(0, &format!("service create -d --no-resolve-image --network back --constraint node.hostname==n2 --name {options} {SERVER}"))?;
    }
    let find = |name| Running::find(cluster.engine(1)?, name);
    let (db, api, stranger) = (find("^db")?, find("^api")?, find("^stranger")?);
    let vip = |name: &str| {
        let address = cluster.docker(
            0,
            &format!("service inspect -f '{{{{(index .Endpoint.VirtualIPs 0).Addr}}}}' {name}"),
        );
        address.map(|it| it.replace("/24", ""))
    };
    wait_only(&api, &stranger, &db)?;

    // Without its rules, this service has no ordinary record.
    stranger.wait_table(true)?;
    cluster.docker(0, "service update -d --no-resolve-image --label-rm portolan.from stranger")?;
    stranger.wait_table(false)?;
    api.wait_table(true)?;
    let unserved = format!("{}:80", vip("stranger")?).parse()?;
    wait_until(PATIENCE, "`to` lets a datagram out to its virtual address", || {
        Ok(Some(udp_from(&api.netns, 0, unserved)?.send(b"x")?))
    })?;

    cluster.wait_healthy_everywhere("stats", 1)?;
    let at: SocketAddr = format!("{}:7", vip("stats")?).parse()?;
    let connected = udp_from(&api.netns, 0, at)?;
    for _ in 0..2 {
        cluster.docker(0, "service update -q --no-resolve-image --force stats")?;
        let task = find("^stats")?;
        echo_servers(&task.netns, 7)?;
        [5, 4000].iter().try_for_each(|size| datagram_echoes(&connected, *size))?;
    }

    cluster.docker(0, "service rm db")?;
    cluster.wait_for(1, "the service is gone", &["services"], |all| {
        !all.to_string().contains("\"db\"")
    })?;
    for _ in 0..3 {
        ensure!(!stranger.reaches(&db)? && api.reaches(&db)?, "after the removal");
    }
    ensure!(cluster.try_cli(0, &["explain", "stranger", "db:80"])?.stdout.contains("tcp: refused"));

    // Now only the filter knows the rules.
    (0..2).try_for_each(|node| lose_state(&mut cluster, node))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    wait_until(PATIENCE, "the new agent has the rules", || {
        ensure!(cluster.cli(1, &["explain", "api", "db:80"])?.contains("`from` of db has api"));
        Ok(Some(()))
    })?;
    wait_only(&api, &stranger, &db)?;
    cluster.cli(1, &["leave", "--clean"])?;
    ensure!(!db.has_table()? && !api.has_table()?);
    Ok(())
}

#[test]
fn a_project_keeps_its_rules_through_stops_and_starts() -> Result<()> {
    let mut cluster = Cluster::start("rst", Options::nodes(1).on(Machines::Engines))?;
    let compose = "--restart always -l com.docker.compose.project=shop -l com.docker.compose.container-number=1 -l com.docker.compose.service";
    for options in [
        format!("shop-db-1 {compose}=db -l portolan.from=api"),
        format!("shop-api-1 {compose}=api"),
        "api --restart always -l portolan.publish=8080:80".to_owned(),
    ] {
        cluster.docker(0, &format!("run -d --stop-timeout 0 --name {options} {SERVER}"))?;
    }
    let find = |cluster: &Cluster, name| Running::find(cluster.engine(0)?, name);
    wait_only(&find(&cluster, "shop-api")?, &find(&cluster, "^api")?, &find(&cluster, "shop-db")?)?;

    // The engine reports these jobs too late for some to have a name.
    let job = format!("run --rm busybox:testbed nc {} 80 -e true", find(&cluster, "^api")?.ip);
    (0..4).try_for_each(|_| cluster.docker(0, &job).map(drop))?;
    wait_until(PATIENCE, "the map has all calls of the jobs", || {
        let map = matrix::map(&cluster, 0)?;
        let calls = map
            .values()
            .filter(|row| row["to"] == "api" && row["from"] != "(outside)")
            .filter_map(|row| row["connections"].as_u64());
        ensure!(calls.sum::<u64>() == 4, "{map:#?}");
        Ok(Some(()))
    })?;

    // The next dockerd hides its mounts, and the agent gets no answer from it, as during a long start.
    wait_until(PATIENCE, "the agent has saved the containers", || {
        Ok(fs::read_to_string(cluster.file(0, "state/containers.json"))?
            .contains("shop_api")
            .then_some(()))
    })?;
    cluster.kill_agent(0)?;
    cluster.engine_mut(0)?.stop()?;
    cluster.start_agent_with(0, &["--docker", "/run/later.sock"])?;
    cluster.engine_mut(0)?.start_with_own_mounts()?;
    let (db, stranger) = (find(&cluster, "shop-db")?, find(&cluster, "^api")?);
    wait_only(&find(&cluster, "shop-api")?, &stranger, &db)?;

    cluster.docker(0, "stop shop-api-1")?;
    sh(cluster.engine(0)?, "ln -s docker.sock /run/later.sock")?;
    cluster.wait_ready()?;
    cluster.wait_no_problem(0)?;
    wait_until(PATIENCE, "the port is served", || {
        Ok((cluster
            .client
            .output(["curl", "-sm1", &format!("http://{}", cluster.node(0).at(8080))])?
            .status
            .success())
        .then_some(()))
    })?;
    ensure!(!stranger.reaches(&db)?, "it has taken the name of the stopped service");
    ensure!(cluster.try_cli(0, &["explain", "api", "shop_db:80"])?.stdout.contains("tcp: refused"));
    Ok(())
}

#[test]
fn the_first_filter_of_a_container_ends_its_forbidden_connections() -> Result<()> {
    let mut cluster = Cluster::start("rfi", Options::nodes(1).on(Machines::Engines))?;
    // The engine is first for as long as the test needs.
    cluster.kill_agent(0)?;
    for options in ["db -l portolan.from=api -l portolan.to=api", "api", "stranger"] {
        cluster.docker(0, &format!("run -d --stop-timeout 0 --name {options} {SERVER}"))?;
    }
    let find = |name| Running::find(cluster.engine(0)?, name);
    let (db, api, stranger) = (find("^db")?, find("^api")?, find("^stranger")?);
    [&db, &api, &stranger].iter().try_for_each(|container| echo_servers(&container.netns, 7))?;
    let dial = |from: &Running, to: &Running| connect(&from.netns, (to.ip, 7).into());
    let mut allowed = [dial(&api, &db)?, dial(&db, &api)?];
    let mut forbidden = [dial(&stranger, &db)?, dial(&db, &stranger)?];
    forbidden.iter_mut().try_for_each(|stream| echo(stream, b"before"))?;

    cluster.start_agent(0)?;
    for stream in &mut forbidden {
        wait_until(PATIENCE, "the connection ends", || Ok(echo(stream, b"after").err()))?;
    }
    allowed.iter_mut().try_for_each(|stream| echo(stream, b"after"))
}
