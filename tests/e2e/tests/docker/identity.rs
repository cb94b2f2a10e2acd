//! A Swarm decides which nodes are admitted: nobody handles a token.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{Cluster, Machines, Options, PATIENCE, matrix::Running, rows};
use portolan_testbed::{http_get, wait_until};
use serde_json::Value;

/// Waits until a node has these admissions, all with ids of the Swarm. A star marks a signer.
fn wait_admitted(cluster: &Cluster, node: usize, expected: &str) -> Result<()> {
    let word = |row: &Value| {
        let mark = if row["swarm_node"].is_null() {
            "?"
        } else if row["signer"] == true {
            "*"
        } else {
            ""
        };
        format!("{}{mark}", row["name"].as_str().unwrap_or_default())
    };
    let right = |list: &Value| {
        list["nodes"].as_array().into_iter().flatten().map(word).collect::<Vec<_>>().join(" ")
            == expected
    };
    cluster.wait_for(node, expected, &["identity"], right).map(drop)
}

/// Waits until all nodes are members. An error shows the log of n3.
fn wait_joined(cluster: &mut Cluster) -> Result<()> {
    let joined = cluster.wait_ready();
    joined.context(cluster.agent(2)?.log_tail())
}

/// Starts a node's agent again with nothing but the shared key.
fn reinstall(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.kill_agent(node)?;
    fs::remove_dir_all(cluster.file(node, "state"))?;
    cluster.start_agent(node)
}

/// Moves the first two nodes of a Swarm to identities, and then starts the agent of the third.
fn swarm(prefix: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(prefix, Options::nodes(3).on(Machines::Swarm))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let on_worker = cluster.try_cli(1, &["identity", "on"])?;
    ensure!(on_worker.stderr.contains("run the command on a manager"), "{}", on_worker.stderr);
    cluster.cli(0, &["identity", "on"])?;
    cluster.start_agent(2)?;
    cluster.wait_ready()?;
    wait_admitted(&cluster, 1, "n1* n2 n3")?;
    Ok(cluster)
}

#[test]
fn a_swarm_admits_and_removes_its_nodes() -> Result<()> {
    let mut cluster = swarm("pl-id")?;
    reinstall(&mut cluster, 2)?;
    cluster.wait_problem(2, "`portolan node remove n3 --reinstalled`")?;
    cluster.cli(0, &["node", "remove", "n3", "--reinstalled"])?;
    wait_joined(&mut cluster)?;

    cluster.docker(0, "node rm --force n3")?;
    wait_admitted(&cluster, 1, "n1* n2")?;
    cluster.wait_problem(2, "this node was removed")?;

    // The machine joins the Swarm again, and so has another id.
    cluster.docker(2, "swarm leave --force")?;
    let token = cluster.docker(0, "swarm join-token -q worker")?;
    cluster.engine(2)?.join_swarm(&token, cluster.node(0).ipv4())?;
    wait_admitted(&cluster, 1, "n1* n2 n3")?;
    wait_joined(&mut cluster)
}

#[test]
fn managers_are_signers_and_only_a_quorum_removes() -> Result<()> {
    let mut cluster = swarm("pl-quorum")?;
    cluster.docker(0, "node promote n2")?;
    wait_admitted(&cluster, 2, "n1* n2* n3")?;

    // Docker lists a manager before it has Raft's log, and finds no leader again if it stops then. A write succeeds
    // only after n2 has that log.
    wait_until(PATIENCE, "n2 takes part in the quorum", || {
        ensure!(cluster.docker(1, "node ls")?.contains("Reachable"));
        cluster.docker(1, "node update --label-add written=yes n2").map(Some)
    })?;

    // One of two managers has no quorum, and so cannot list the nodes.
    cluster.engine_mut(1)?.stop()?;
    cluster.kill_agent(0)?;
    cluster.start_agent(0)?;
    cluster.wait_problem(0, "leader")?;
    wait_admitted(&cluster, 0, "n1* n2* n3")?;
    cluster.engine_mut(1)?.start_again()?;
    wait_until(PATIENCE, "the demotion", || cluster.docker(1, "node demote n1").map(Some))?;
    wait_admitted(&cluster, 2, "n1 n2* n3")?;

    // The Swarm still lists a node that the operator has removed, but that does not bring it back.
    cluster.cli(1, &["node", "remove", "n3"])?;
    reinstall(&mut cluster, 2)?;
    cluster.wait_problem(2, "this Swarm node was removed")?;
    wait_admitted(&cluster, 0, "n1 n2*")
}

#[test]
fn a_restricted_worker_serves_only_the_tasks_that_the_swarm_has_given_it() -> Result<()> {
    let mut cluster = swarm("pl-limit")?;
    cluster.load_images()?;
    cluster.cli(0, &["identity", "restrict", "on"])?;
    cluster.docker(
        0,
        "service create -d --name web -p 8080:80 --constraint node.hostname==n2 web:blue",
    )?;
    cluster.wait_served("web", 1)?;
    cluster.docker(1, "run -d --name own --label portolan.publish=8081:80 web:blue")?;
    cluster
        .wait_problem(1, "container own: declaring service own by its labels needs a manager")?;
    cluster.docker(1, "rm -f own")?;
    cluster.docker(1, "run -d --name private -p 8083:80 --label portolan.allow=192.0.2.1 --label portolan.to=nobody web:blue")?;
    let private = Running::find(cluster.engine(1)?, "private")?;
    wait_until(PATIENCE, "the container's own labels hold", || {
        let has_rules =
            private.netns.run(["nft", "list", "tables"])?.stdout.contains("portolan_rules");
        let is_closed = http_get(&cluster.client, &cluster.node(1).at(8083).to_string()).is_err();
        Ok((has_rules && is_closed).then_some(()))
    })?;
    cluster.wait_no_problem(1)?;
    let refused = cluster.try_cli(2, &["task", "add", "web", "--address", "10.77.0.13"])?;
    ensure!(refused.stderr.contains("needs a manager"), "{}", refused.stderr);

    weights_from_images_are_no_lies(&mut cluster)?;

    cluster.steal(2)?;
    cluster.wait_served("web", 1)?;
    cluster.cli(2, &["task", "add", "web", "--address", "10.77.0.13"])?;
    for node in 0..2 {
        let named =
            |problems: &Value| problems["findings"].to_string().contains("worker_distrusted");
        cluster.wait_within(Duration::from_secs(10), node, "n3 is named", &["status"], named)?;
        cluster.wait_problem(node, "node n3: it published a task")?;
    }
    // The real task comes after the next invented one, and so shows that all nodes have heard of that.
    cluster.cli(2, &["task", "add", "web", "--address", "10.77.0.99"])?;
    cluster.docker(
        0,
        "service create -d --name real -p 8082:80 --constraint node.hostname==n3 web:blue",
    )?;
    cluster.wait_served("real", 1)?;
    cluster.reload(0)?;
    for node in 0..2 {
        cluster.wait_healthy(node, "real", 1)?;
        let tasks = cluster.json(node, &["tasks"])?;
        ensure!(rows(&tasks).count() == 2, "{tasks:#}");
    }
    cluster.docker(0, "node rm --force n3")?;
    cluster.docker(0, "service rm real")?;
    (0..2).try_for_each(|node| cluster.wait_no_problem(node))
}

/// Checks the two ways in which a worker takes a weight from an image. The manager knows only of the first.
fn weights_from_images_are_no_lies(cluster: &mut Cluster) -> Result<()> {
    let image = r#"{"Cmd":["httpd","-f"],"Labels":{"portolan.weight":"3"}}"#;
    cluster.load_programs(&[], &[("weighted:1", image)])?;
    cluster.stop_agent(2, PATIENCE)?;
    cluster.start_agent_with(2, &["--labels", "images"])?;
    cluster.wait_ready()?;
    let create = "service create -d --constraint node.hostname==n3";
    let accepts = "--container-label portolan.image-labels=true";
    cluster.docker(0, &format!("{create} --name known -p 8084:80 {accepts} weighted:1"))?;
    cluster.docker(0, &format!("{create} --name unknown -p 8085:80 weighted:1"))?;
    for node in 0..2 {
        cluster.wait_for(node, "the weights", &["tasks"], |tasks| {
            let weight = |name: &str| {
                Some(rows(tasks).find(|task| task["service"] == name)?["weight"].clone())
            };
            weight("known") == Some(3.into()) && weight("unknown") == Some(1.into())
        })?;
        let findings = cluster.findings(node)?.join("\n");
        ensure!(findings.matches("weight_unconfirmed").count() == 1, "{findings}");
        ensure!(!findings.contains("worker_distrusted"), "{findings}");
    }
    cluster.wait_served("unknown", 1)?;
    cluster.docker(0, "service rm known unknown")?;
    cluster.wait_for(0, "one task", &["tasks"], |tasks| rows(tasks).count() == 1).map(drop)
}
