//! Tasks that share only the network `ingress`.

use std::{
    env,
    fmt::Write as _,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    matrix::{self, Member, Verdicts},
    on_both_planes, rows,
};
use portolan_testbed::{Namespace, wait_until};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

on_both_planes!(deny_isolates_tasks_and_keeps_their_clients);

/// The services. `blog` and `shop` run on the first node, and `db` on the second.
const NAMES: [&str; 3] = ["blog", "db", "shop"];

/// Returns a stack in which each service has a network of its own, and publishes its port 81 at 8100 and up.
fn stack(mut options: impl FnMut(&str) -> String) -> String {
    let mut text = "networks: {blog: {}, db: {}, shop: {}}\nservices:\n".to_owned();
    for (name, port) in NAMES.iter().zip(8100..) {
        let options = options(name);
        let _ = writeln!(
            text,
            "  {name}: {{networks: [{name}], ports: ['{port}:81', '{port}:81/udp'], x-portolan: {{{options}}}}}"
        );
    }
    text
}

fn with_db(options: &str) -> String {
    stack(|name| if name == "db" { options.to_owned() } else { String::new() })
}

fn start_tasks(cluster: &mut Cluster) -> Result<Vec<Task>> {
    NAMES.iter().enumerate().map(|(at, name)| cluster.task(name, at % 2, name)).collect()
}

fn members(tasks: &[Task]) -> Result<Vec<Member<'_>>> {
    let members = NAMES.iter().zip(tasks).map(|(name, task)| {
        Member::new(name, &task.netns, vec![task.address("ingress")?.parse()?])
    });
    members.collect()
}

/// Waits until `explain` allows exactly these calls, and the kernels agree.
fn wait_allowed(cluster: &Cluster, members: &[Member], expected: &[&str]) -> Result<Verdicts> {
    wait_until(PATIENCE, format!("only {expected:?} are allowed"), || {
        let verdicts = matrix::wait_enforced(cluster, members)?;
        let allowed = verdicts.iter().filter(|(_, allowed)| **allowed);
        let allowed: Vec<String> = allowed
            .map(|((from, to, (port, protocol)), _)| {
                format!("{} {}:{port}/{protocol}", NAMES[*from], NAMES[*to])
            })
            .collect();
        ensure!(allowed == expected, "{allowed:?}");
        Ok(Some(verdicts))
    })
}

fn wait_answered(from: &Namespace, at: SocketAddr) -> Result<()> {
    wait_until(PATIENCE, format!("{at} answers"), || {
        from.enter(|| Ok(["tcp", "udp"].into_iter().try_for_each(|by| matrix::answers(at, by))?))
            .map(Some)
    })
}

fn deny_isolates_tasks_and_keeps_their_clients(plane: Plane) -> Result<()> {
    let options = Options::nodes(2).plane(plane).args(&["--ingress-calls", "deny"]);
    let mut cluster = Cluster::with_stack("ideny", options, &with_db(""))?;
    let tasks = start_tasks(&mut cluster)?;
    let members = members(&tasks)?;
    let db: IpAddr = tasks[1].address("ingress")?.parse()?;

    wait_allowed(&cluster, &members, &[])?;
    ensure!(tasks[0].netns.run(["ping", "-c1", "-W1", &db.to_string()]).is_err());
    for node in 0..2 {
        wait_answered(&cluster.client, cluster.node(node).at(8101))?;
        wait_answered(cluster.node(node), (db, 81).into())?;
    }
    ensure!(cluster.metric(0, "portolan_overlay_dropped_packets_total", &["isolated"])? > 0.0);
    let explained = cluster.try_cli(0, &["explain", "blog", "db:81"])?.stdout;
    ensure!(explained.contains("db is isolated") && explained.contains("8101/tcp"), "{explained}");

    cluster.apply(0, &with_db("from: 'blog:81/udp, shop:82, *'"))?;
    let verdicts = wait_allowed(&cluster, &members, &["blog db:81/udp", "shop db:82/tcp"])?;

    // The kernel keeps the isolation without an agent, and a new agent opens nothing while it starts.
    (0..2).try_for_each(|node| cluster.kill_agent(node))?;
    matrix::compare(&members, &verdicts)?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    matrix::compare(&members, &verdicts)?;
    cluster.wait_ready()?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))
}

#[test]
fn without_the_key_tasks_keep_their_calls_except_to_private_ports() -> Result<()> {
    let seed =
        env::var("PROPTEST_RNG_SEED").map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster =
        Cluster::with_stack("iopen", Options::nodes(2), &with_db("allow: [192.0.2.1]"))?;
    let tasks = start_tasks(&mut cluster)?;
    let members = members(&tasks)?;

    for ((_, to, (port, _)), allowed) in matrix::wait_enforced(&cluster, &members)? {
        ensure!(allowed != (NAMES[to] == "db" && port == 81), "{}:{port}", NAMES[to]);
    }
    let status = cluster.cli(1, &["status"])?;
    ensure!(status.contains("over the ingress network\n  blog, db, shop\n"), "{status}");

    let peers = ["blog", "db", "shop", "s*", "*", "10.208.0.0/12", "nobody"];
    for _ in 0..3 {
        let drawn = stack(|_| {
            let mut options = Vec::new();
            for key in ["from", "to"] {
                let rules = matrix::draw_list(&peers, |below| random.random_range(0..below));
                options.extend(random.random_bool(0.4).then(|| format!("{key}: '{rules}'")));
            }
            options.extend(random.random_bool(0.3).then(|| "allow: [192.0.2.1]".to_owned()));
            options.join(", ")
        });
        cluster.apply(0, &drawn)?;
        matrix::wait_enforced(&cluster, &members)
            .with_context(|| format!("seed {seed}:\n{drawn}"))?;
    }
    Ok(())
}

#[test]
fn a_node_that_denies_is_closed_to_the_tasks_of_one_that_allows() -> Result<()> {
    let mut cluster = Cluster::prepare("imixed", Options::nodes(2))?;
    cluster.start_agent_with(0, &["--ingress-calls", "allow"])?;
    cluster.start_agent_with(1, &["--ingress-calls", "deny"])?;
    cluster.wait_ready()?;
    cluster.apply(0, &with_db(""))?;
    let tasks = start_tasks(&mut cluster)?;

    let verdicts = matrix::wait_enforced(&cluster, &members(&tasks)?)?;
    for ((from, to, _), allowed) in verdicts {
        ensure!(allowed == (NAMES[from] != "db" && NAMES[to] != "db"), "{from} to {to}");
    }
    let status = cluster.json(1, &["status"])?;
    ensure!(rows(&status["open_on_ingress"]).eq(["blog", "shop"]), "{status}");
    Ok(())
}
