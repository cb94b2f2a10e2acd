//! `portolan swarm install` repairs what the second day of `tests/chaos` does not draw.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, PATIENCE,
    installation::{self, ask, refused, sh},
    rows,
};
use portolan_testbed::wait_until;

const INSTALL: &str = "$PORTOLAN swarm install";
const VOLUME: &str = "$(docker volume inspect -f {{.Mountpoint}} portolan_state)";

fn wait_members(cluster: &Cluster, node: usize, expected: &str) -> Result<()> {
    wait_until(PATIENCE, format!("the members are {expected}"), || {
        let nodes = ask(cluster.engine(node)?, "nodes")?;
        let alive = rows(&nodes).filter(|it| it["membership"] == "alive");
        let names: Vec<&str> = alive.filter_map(|it| it["name"].as_str()).collect();
        ensure!(names.join(" ") == expected, "{nodes:#}");
        Ok(Some(()))
    })
}

fn wait_problem(cluster: &Cluster, node: usize, words: &str) -> Result<()> {
    wait_until(PATIENCE, words, || {
        let problems = ask(cluster.engine(node)?, "status")?["problems"].to_string();
        ensure!(problems.contains(words), "{problems}");
        Ok(Some(()))
    })
}

/// Runs a line of the shell while a node's engine is stopped. `$volume` is the directory of the agent's state.
fn while_stopped(cluster: &mut Cluster, node: usize, line: &str) -> Result<()> {
    let volume = sh(cluster.engine(node)?, &format!("echo {VOLUME}"))?;
    cluster.engine_mut(node)?.stop()?;
    sh(cluster.engine(node)?, &format!("volume={}; {line}", volume.trim()))?;
    cluster.engine_mut(node)?.start_again()
}

#[test]
fn an_installation_mends_identities_and_readmits_no_removed_node() -> Result<()> {
    let mut cluster = installation::installed_swarm("pl-mend")?;
    let saved = cluster.file(0, "earlier").display().to_string();
    let restore = format!("rm -r $volume/*; cp -a {saved}/* $volume");
    sh(cluster.engine(2)?, &format!("cp -a {VOLUME} {saved}"))?;
    sh(cluster.engine(0)?, &format!("$PORTOLAN swarm uninstall && {INSTALL} --no-encryption"))?;

    // n3 gets the state of the first cluster, as if the uninstallation had missed it.
    while_stopped(&mut cluster, 2, &restore)?;
    wait_problem(&cluster, 0, "run `portolan swarm install`")?;
    let printed = sh(cluster.engine(0)?, INSTALL)?;
    ensure!(
        printed.contains("another cluster or node name from n3") && printed.contains("3 of 3"),
        "{printed}"
    );
    wait_members(&cluster, 2, "n1 n2 n3")?;

    // The same state on a machine that joins the Swarm needs no operator.
    cluster.docker(2, "swarm leave")?;
    wait_until(PATIENCE, "nothing is left", || {
        installation::is_clean(cluster.engine(2)?).map(Some)
    })?;
    sh(
        cluster.engine(2)?,
        &format!("docker volume create portolan_state && cp -a {saved}/* {VOLUME}"),
    )?;
    cluster.docker(0, "node rm --force n3")?;
    let token = cluster.docker(0, "swarm join-token -q worker")?;
    cluster.engine(2)?.join_swarm(&token, cluster.node(0).ipv4())?;
    wait_members(&cluster, 2, "n1 n2 n3").context("a machine from another cluster")?;

    cluster.engine_mut(2)?.rename("n2");
    while_stopped(&mut cluster, 2, "true")?;
    wait_problem(&cluster, 2, "choose another host name")?;
    let printed = refused(cluster.engine(0)?, INSTALL)?;
    ensure!(printed.matches("has the same host name as another node").count() == 2, "{printed}");
    cluster.engine_mut(2)?.rename("n3");
    while_stopped(&mut cluster, 2, "true")?;
    wait_members(&cluster, 0, "n1 n2 n3").context("after the rename")?;

    // Only n2 remembers the removal.
    sh(cluster.engine(0)?, "$PORTOLAN node remove n3")?;
    for node in [2, 0] {
        while_stopped(&mut cluster, node, "rm -r $volume/*")?;
    }
    // The workers take a while to find the restarted manager, and the repair skips those that are down.
    wait_until(PATIENCE, "the Swarm has all nodes again", || {
        let states = cluster.docker(0, "node ls --format {{.Status}}")?;
        Ok((states.matches("Ready").count() == 3).then_some(()))
    })?;
    wait_problem(&cluster, 0, "run `portolan swarm install`")?;
    let printed = sh(cluster.engine(0)?, INSTALL)?;
    ensure!(
        printed.contains("cannot join: it was removed") && printed.contains("2 of 3"),
        "{printed}"
    );
    wait_members(&cluster, 1, "n1 n2")?;
    wait_problem(&cluster, 2, "this Swarm node was removed")
}

#[test]
fn the_only_manager_of_restricted_workers_gets_its_settings_back_after_a_repair() -> Result<()> {
    let mut cluster = installation::installed_swarm("pl-lost")?;
    for line in [
        "swarm install --restrict-workers",
        "ban 198.51.100.0/24",
        "ban --exempt 192.0.2.1",
        "address add 10.77.0.99",
    ] {
        sh(cluster.engine(0)?, &format!("$PORTOLAN {line}"))?;
    }
    cluster.docker(
        0,
        "service create -d --name web -p 8080:80 --constraint node.hostname==n2 web:blue",
    )?;
    // n3 can connect to the restarted manager only after the repair has printed its first line.
    let delay = format!(
        "nft 'add table ip late; add chain ip late in {{ type filter hook input priority 0; }}; \
         add rule ip late in ip saddr {} tcp dport 2377 reject with tcp reset'",
        cluster.node(2).ipv4()
    );
    while_stopped(&mut cluster, 0, &format!("rm -r $volume/*; {delay}"))?;
    wait_problem(&cluster, 0, "run `portolan swarm install`")?;
    let printed = sh(
        cluster.engine(0)?,
        &format!(
            "({INSTALL}; echo exit $?) 2>&1 | (read -r first; nft delete table ip late; echo \"$first\"; cat)"
        ),
    )?;
    let expected = ["Waiting for", "runs on 3 of 3 nodes", "exit 0"];
    ensure!(expected.iter().all(|it| printed.contains(it)), "{printed}");
    wait_until(PATIENCE, "all nodes have the settings, and no problem", || {
        for node in 0..3 {
            let engine = cluster.engine(node)?;
            ensure!(ask(engine, "identity")?["restricts_workers"] == true);
            for list in ["bans", "bans --exempt", "addresses", "services", "tasks"] {
                let listed = ask(engine, list)?;
                ensure!(rows(&listed).count() == 1, "n{}: {list}: {listed:#}", node + 1);
            }
            let problems = &ask(engine, "status")?["problems"];
            ensure!(rows(problems).count() == 0, "n{}: {problems:#}", node + 1);
        }
        Ok(Some(()))
    })
}
