//! `docs/rules.md` on a Swarm, with Traefik, PostgreSQL and Redis, and on a single engine.

use std::{env, fs, net::IpAddr};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE, Plane, Podman,
    matrix::{self, Member},
};
use portolan_testbed::{Load, LoadOptions, Namespace, http_get, require, wait_until};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::Value;

use crate::{sh, state};

const STACK: &str = "
networks: {proxy: {external: true}}
services:
  api:
    image: web:blue
    networks: [proxy]
    healthcheck: {test: wget -qO- http://127.0.0.1/page, interval: 1s}
    deploy: {update_config: {order: start-first, monitor: 1s}, placement: {constraints: [node.hostname==n2]}}
  cache:
    image: redis:7
    # After SIGTERM, Redis would end before the agents learn of the signal. It ignores this one.
    stop_signal: SIGHUP
    stop_grace_period: 2s
    networks: [proxy]
    deploy: {update_config: {order: start-first, monitor: 1s}, placement: {constraints: [node.hostname==n1]}}
";
const ROUTES: &str = "
http:
  routers: {shop: {rule: 'PathPrefix(`/`)', service: shop}}
  services: {shop: {loadBalancer: {servers: [{url: 'http://shop_api'}]}}}
";
/// The containers take Traefik's and PostgreSQL's files from the machine. An update sorts the mounts, and would replace the
/// task for that.
const MACHINE: &str = "--mount type=bind,src=/etc/passwd,dst=/etc/passwd,ro --mount type=bind,src=/lib,dst=/lib,ro \
    --mount type=bind,src=/lib64,dst=/lib64,ro --mount type=bind,src=/usr,dst=/usr,ro";

fn swarm(prefix: &str) -> Result<Cluster> {
    let cluster = Cluster::start(prefix, Options::nodes(2).on(Machines::Swarm).plane(Plane::Ebpf))?;
    cluster.load_images()?;
    cluster.docker(0, "network create -d overlay --attachable --subnet 10.96.9.0/24 proxy")?;
    Ok(cluster)
}

/// Returns the id of the one container of a node whose name has some words.
fn container(cluster: &Cluster, node: usize, name: &str) -> Result<String> {
    let id = wait_until(PATIENCE, format!("{name} runs"), || {
        let id = cluster.docker(node, &format!("ps -q -f name={name}"))?;
        Ok((id.lines().count() == 1).then_some(id))
    });
    id.with_context(|| cluster.docker_state())
}

/// Waits until the map has a row with a number above 0.
fn wait_row(cluster: &Cluster, row: &str, key: &str) -> Result<Value> {
    wait_until(PATIENCE, format!("{row} has {key}"), || {
        let map = matrix::map(cluster, 1)?;
        map.get(row)
            .filter(|it| it[key] != 0)
            .cloned()
            .with_context(|| format!("{map:#?}"))
            .map(Some)
    })
}

#[test]
#[ignore = "needs Traefik and PostgreSQL: `make test-engines` runs it"]
fn two_stacks_share_a_network() -> Result<()> {
    require(&["traefik"])?;
    let cluster = swarm("map2")?;
    let postgres =
        fs::read_dir("/usr/lib/postgresql")?.next().context("PostgreSQL is missing")??.path();
    let bin = format!("{}/bin", postgres.display());
    fs::write(cluster.file(0, "stack.yml"), STACK)?;
    fs::write(cluster.file(0, "routes.yml"), ROUTES)?;
    sh(cluster.engine(0)?, &format!(
        "docker stack deploy --resolve-image never -c stack.yml shop && docker stack deploy --resolve-image never -c stack.yml blog &&
         docker service create -d --no-resolve-image --name shop_db -l com.docker.stack.namespace=shop --network proxy \
             --endpoint-mode dnsrr --constraint node.hostname==n2 --user 65534 {MACHINE} busybox:testbed sh -c \
             '{bin}/initdb -N -A trust -U postgres /dev/shm/db && echo host all all all trust >>/dev/shm/db/pg_hba.conf &&
              exec {bin}/postgres -D /dev/shm/db -k /dev/shm -h 0.0.0.0 -F' &&
         docker run -d --name backup --network proxy {MACHINE} busybox:testbed sleep 86400"
    ))?;
    ["shop_api", "shop_cache", "blog_api", "blog_cache"]
        .iter()
        .try_for_each(|it| cluster.wait_healthy_everywhere(it, 1))?;
    let database = container(&cluster, 1, "shop_db")?;
    wait_until(PATIENCE, "the database answers", || {
        cluster.docker(1, &format!("exec {database} {bin}/pg_isready -h 127.0.0.1"))?;
        cluster.docker(0, "exec backup nslookup -type=a shop_db").map(Some)
    })?;
    sh(
        cluster.engine(0)?,
        &format!(
            "docker run -d --name traefik --network proxy -p 8000:8000 {MACHINE} -v $(realpath $(command -v traefik)):/traefik:ro \
         -v $PWD/routes.yml:/routes.yml:ro busybox:testbed /traefik --entrypoints.web.address=:8000 \
         --providers.file.filename=/routes.yml --serverstransport.maxidleconnsperhost=-1 \
         --global.checknewversion=false --global.sendanonymoususage=false"
        ),
    )?;
    let page = format!("{}/hits/shop_cache", cluster.node(0).at(8000));
    let asks = || {
        http_get(&cluster.client, &page)
            .and_then(|it| (it.status == 200).then_some(()).context(it.body))
    };
    wait_until(PATIENCE, "Traefik answers", || asks().map(Some))?;
    let query = format!(
        "exec -e PGCONNECT_TIMEOUT=3 backup {bin}/psql -h shop_db -U postgres -c 'select 1'"
    );
    let pings = |cache| {
        let id = container(&cluster, 1, "blog_api")?;
        Ok::<bool, anyhow::Error>(
            cluster
                .try_docker(1, &format!("exec {id} sh -c 'echo PING | nc -w 2 {cache} 6379'"))?
                .stdout
                .contains("PONG"),
        )
    };
    let load = || {
        (0..9).try_for_each(|_| asks())?;
        (0..3).try_for_each(|_| cluster.docker(0, &query).map(drop))?;
        ensure!(pings("blog_cache")?);
        Ok(())
    };
    load()?;
    let expected = [
        ("backup shop_db 5432/tcp", 3),
        ("blog_api blog_cache 6379/tcp", 1),
        ("shop_api shop_cache 6379/tcp", 10),
        ("traefik shop_api 80/tcp", 10),
    ];
    wait_until(PATIENCE, "the map has the calls", || {
        let mut map = matrix::map(&cluster, 1)?;
        // The first tries have found Traefik without its routes.
        let clients =
            map.remove("(outside) traefik 8000/tcp").and_then(|it| it["connections"].as_u64());
        let counts =
            map.iter().map(|(name, row)| (name.as_str(), row["connections"].as_u64().unwrap_or(0)));
        ensure!(clients >= Some(10) && counts.eq(expected), "{}", cluster.cli(0, &["map"])?);
        Ok(Some(()))
    })?;

    // The printed labels refuse nothing of the same load, and under `audit` nothing at all.
    let labels = cluster.json(0, &["map", "--labels"])?;
    let set = |name: &str, options: &str| {
        cluster.docker(0, &format!("service update -d --no-resolve-image {options} {name}"))
    };
    let explains = |call: [&str; 2], words: &str| {
        wait_until(PATIENCE, format!("{call:?}: {words}"), || {
            let said = cluster.try_cli(1, &["explain", call[0], call[1]])?;
            ensure!(said.stdout.contains(words), "{}{}", said.stdout, said.stderr);
            Ok(Some(()))
        })
    };
    let protected = ["shop_db", "shop_api", "shop_cache"];
    for name in protected {
        let [from, to] = ["from", "to"].map(|key| labels[name][key].as_str().unwrap_or_default());
        set(
            name,
            &format!(
                "--label-add 'portolan.from={from}' --label-add 'portolan.to={to}' --label-add portolan.policy=audit"
            ),
        )?;
    }
    explains(["blog_api", "shop_cache:6379"], "but `policy` is audit")?;
    wait_until(PATIENCE, "the audit counts the call", || {
        ensure!(pings("shop_cache")?);
        Ok((matrix::map(&cluster, 0)?["blog_api shop_cache 6379/tcp"]["would_refuse"] != 0)
            .then_some(()))
    })?;
    protected.iter().try_for_each(|name| set(name, "--label-rm portolan.policy").map(drop))?;
    explains(["blog_api", "shop_cache:6379"], "refused")?;
    explains(["shop_api", "cache:6379"], "allowed")?;
    wait_until(PATIENCE, "the other stack is kept out", || {
        Ok((!pings("shop_cache")?).then_some(()))
    })?;
    wait_row(&cluster, "blog_api shop_cache 6379/tcp", "refused")?;
    load()?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))?;

    // Neither an update of either side nor a new agent refuses an allowed caller.
    let mut cluster = cluster;
    let clients = Load::start(&cluster.client, &page, LoadOptions::per_second(20))?;
    for (node, name) in [(1, "shop_api"), (0, "shop_cache")] {
        cluster.docker(0, &format!("service update -q --no-resolve-image --force {name}"))?;
        // The command may return before the old task has ended, and a killed agent could not report that end.
        container(&cluster, node, name)?;
        cluster.wait_healthy_everywhere(name, 1)?;
    }
    for node in 0..2 {
        cluster.kill_agent(node)?;
        cluster.start_agent(node)?;
        cluster.wait_ready()?;
    }
    clients.wait_answers(10, PATIENCE)?;
    clients.stop()?.without_failures().with_context(|| state(&cluster))?;

    // A typo opens nothing.
    cluster.docker(0, "service update -d --no-resolve-image --label-rm portolan.from --label-add portolan.form=api:6379 shop_cache")?;
    cluster.wait_problem(0, "did you mean from?")?;
    let id = container(&cluster, 1, "blog_api")?;
    ensure!(
        !cluster
            .try_docker(1, &format!("exec {id} sh -c 'echo PING | nc -w 2 shop_cache 6379'"))?
            .stdout
            .contains("PONG")
    );
    ensure!(http_get(&cluster.client, &page)?.status == 200);
    Ok(())
}

/// Returns the namespace of a container, and its addresses.
fn enter(inspected: &str, name: &str) -> Result<(Namespace, Vec<IpAddr>)> {
    let inspected = inspected.replace('"', "");
    let mut words = inspected.split_whitespace();
    let netns = Namespace::of_process(name, words.next().context("no pid")?.parse()?)?;
    Ok((netns, words.map(str::parse).collect::<Result<_, _>>()?))
}

/// Without `json`, Docker 29 prints "invalid IP" for an address that a container lacks.
const INSPECT: &str = "{{.State.Pid}} {{range .NetworkSettings.Networks}}{{json .IPAddress}} {{json .GlobalIPv6Address}} {{end}}";

#[test]
#[ignore = "belongs to the tests with Traefik: `make test-engines` runs it"]
fn a_swarm_follows_drawn_rules() -> Result<()> {
    const NAMES: [&str; 4] = ["shop_api", "shop_db", "blog_api", "blog_db"];
    let seed =
        env::var("PROPTEST_RNG_SEED").map_or_else(|_| Ok(rand::random()), |it| it.parse())?;
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster = swarm("draw")?;
    cluster.docker(0, "network create -d overlay --subnet 10.96.8.0/24 back")?;
    let create = "service create -d --no-resolve-image --network proxy --network back";
    for (at, name) in NAMES.iter().enumerate() {
        let stack = format!("com.docker.stack.namespace={}", &name[..4]);
        let place = format!("--constraint node.hostname==n{}", at % 2 + 1);
        cluster.docker(
            0,
            &format!("{create} --name {name} -l {stack} {place} busybox:testbed sleep 86400"),
        )?;
    }
    let mut places = Vec::new();
    for (at, name) in NAMES.iter().enumerate() {
        let id = container(&cluster, at % 2, name)?;
        let vips = cluster.docker(0, &format!("service inspect -f '{{{{range .Endpoint.VirtualIPs}}}} {{{{.Addr}}}}{{{{end}}}}' {name}"))?;
        let inspected = cluster.docker(at % 2, &format!("inspect -f '{INSPECT}' {id}"))?;
        let label = format!("pt-{}-{at}", cluster.lab.prefix());
        places.push(enter(&format!("{inspected} {}", vips.replace("/24", "")), &label)?);
    }
    let members =
        NAMES.iter().zip(&places).map(|(name, (netns, all))| Member::new(name, netns, all.clone()));
    let members = members.collect::<Result<Vec<_>>>()?;
    let peers = ["api", "db", "shop_api", "blog_db", "blog_*", "*_api", "10.96.0.0/16", "internet"];
    let mut verdicts = matrix::Verdicts::new();
    for _ in 0..3 {
        let mut drawn = format!("seed {seed}");
        for name in NAMES {
            let [from, to] = ["from", "to"].map(|key| {
                let rules = matrix::draw_list(&peers, |below| random.random_range(0..below));
                if random.random_bool(0.6) {
                    format!("--label-add 'portolan.{key}={rules}'")
                } else {
                    format!("--label-rm portolan.{key}")
                }
            });
            let line = format!("service update -d --no-resolve-image {from} {to} {name}");
            cluster.docker(0, &line)?;
            drawn = drawn + "\n" + &line;
        }
        verdicts = matrix::wait_enforced(&cluster, &members).context(drawn)?;
    }
    ensure!(verdicts.values().any(|allowed| !allowed), "seed {seed} refuses nothing");
    // The rules hold while other tasks come and go, without agents, and after the reload of a firewall.
    cluster
        .docker(0, &format!("{create} --name shop_new --replicas 4 busybox:testbed sleep 86400"))?;
    let hold = || {
        wait_until(PATIENCE / 6, "the rules hold", || {
            matrix::compare(&members, &verdicts).map(Some)
        })
    };
    hold()?;
    cluster.wait_healthy_everywhere("shop_new", 4)?;
    (0..2).try_for_each(|node| cluster.kill_agent(node))?;
    (0..2).try_for_each(|node| cluster.node(node).run(["nft", "flush ruleset"]).map(drop))?;
    hold()
}

#[test]
#[ignore = "needs Podman 5: `make test-engines` runs it"]
fn containers_and_pods_have_their_own_rules() -> Result<()> {
    let mut cluster = Cluster::prepare("prul", Options::nodes(1).plane(Plane::Ebpf))?;
    let dir = cluster.file(0, "p");
    let podman = Podman::start(cluster.node(0), &dir)?;
    cluster.start_agent_with(0, &["--docker", &Podman::socket(&dir).to_string_lossy()])?;
    cluster.wait_ready()?;
    podman.run(
        "network create --disable-dns --ipv6 --subnet 10.97.1.0/24 --subnet fd97:1::/64 both",
    )?;
    podman.run("pod create --network both blog")?;
    let mut places = Vec::new();
    let all = [
        ("api", "--network both -l portolan.to=db:81"),
        ("db", "--network both -l portolan.from=api:81,reader,stranger:82/tcp -p 8082:82"),
        ("stranger", "--pod blog -l portolan.from=none"),
    ];
    for (name, options) in all {
        podman.run(&format!("run -d --name {name} {options} web"))?;
        let inspected: Value = serde_json::from_str(&podman.run(&format!("inspect {name}"))?)?;
        let (pid, both) =
            (&inspected[0]["State"]["Pid"], &inspected[0]["NetworkSettings"]["Networks"]["both"]);
        let words =
            format!("{pid} {} {}", both["IPAddress"], both["GlobalIPv6Address"]).replace('"', "");
        places.push(enter(&words, &format!("pt-{}-{name}", cluster.lab.prefix()))?);
    }
    let members = all
        .iter()
        .zip(&places)
        .map(|((name, _), (netns, all))| Member::new(name, netns, all.clone()));
    let members = members.collect::<Result<Vec<_>>>()?;
    ensure!(places.iter().all(|(_, addresses)| addresses.len() == 2));
    let verdicts = matrix::wait_enforced(&cluster, &members)?;
    ensure!(verdicts.values().filter(|allowed| **allowed).count() == 9, "{verdicts:?}");
    let answer = cluster.client.run([
        "socat",
        "-T2",
        "-u",
        &format!("TCP:{}", cluster.node(0).at(8082)),
        "-",
    ])?;
    ensure!(answer.stdout == "!", "the published port is closed");
    wait_until(PATIENCE, "the map has the refusals", || {
        let map = matrix::map(&cluster, 0)?;
        // The client's namespace is in the same directory as Podman's.
        ensure!(!map.keys().any(|row| row.ends_with(" 8082/tcp")), "{map:#?}");
        ensure!(map.get("stranger db 81/udp").is_some_and(|row| row["refused"] != 0), "{map:#?}");
        Ok(Some(()))
    })?;
    // One address passes back and forth. The allowed caller's first connection works.
    for (name, is_allowed) in [("heir", false), ("reader", true), ("heir", false)] {
        let call = format!("web /bin/busybox nc -w 4 {} 81", places[1].1[0]);
        let said =
            podman.run(&format!("run --rm --name {name} --network both --ip 10.97.1.200 {call}"));
        ensure!(said.as_ref().is_ok_and(|it| it == "!") == is_allowed, "{name}: {said:?}");
    }
    cluster.wait_no_problem(0)?;
    podman.run(
        "run -d --name open --network host -l portolan.from=none web /bin/busybox sleep 600",
    )?;
    cluster
        .wait_problem(0, "task open: its rules are not enforced: it uses the node's own network")?;
    podman.run("pod rm -fa -t 0")?;
    podman.run("rm -fa -t 0").map(drop)
}
