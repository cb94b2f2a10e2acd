//! Named allow lists in a cluster.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Options, PATIENCE, Plane, Task,
    allow_lists::text,
    on_both_planes, rows,
    stream::{connect, echo_servers, is_echoed, is_silent, listen},
};
use portolan_testbed::{LoadOptions, Node, Protocol, wait_until};
use serde_json::{Value, json};

const STACK: &str = "
services:
  web: {ports: ['8080:80', '8080:80/udp'], x-portolan: {allow: ['@cdn'], ipv6: true}}
  echo: {ports: ['9000:90'], x-portolan: {allow: '@cdn, @office, OWN'}}
";
const MISSING: &[&str] = &["allow_list_missing"];

on_both_planes! {
    a_list_opens_ports_on_all_nodes_until_it_is_removed,
    no_replacement_or_reload_refuses_a_client_of_both_versions,
    a_damaged_list_allows_nobody_until_a_member_sends_it,
    a_forbidden_client_gets_no_handshake_and_is_counted,
}

struct Scene {
    cluster: Cluster,
    /// The client that `echo` allows by an entry of its own.
    own: Node,
    other: Node,
    _tasks: [Task; 2],
}

fn start(plane: Plane) -> Result<Scene> {
    let mut cluster = Cluster::start("allow", Options::nodes(2).plane(plane))?;
    let (own, other) = (cluster.lab.client("c2")?, cluster.lab.client("c3")?);
    cluster.apply(0, &STACK.replace("OWN", &own.ipv4().to_string()))?;
    let tasks = [cluster.whoami("web", 0, "web")?, cluster.task("echo", 0, "echo")?];
    echo_servers(&tasks[1].netns, 90)?;
    cluster.wait_served("web", 1)?;
    cluster.wait_served("echo", 1)?;
    Ok(Scene { cluster, own, other, _tasks: tasks })
}

impl Scene {
    /// Returns whether the cluster's client, `own` and `other` reach `echo` at a node.
    fn served(&self, node: usize) -> [bool; 3] {
        let to = self.cluster.node(node).at(9000);
        [&self.cluster.client, &self.own, &self.other].map(|client| is_echoed(client, to))
    }

    fn wait_served(&self, node: usize, expected: [bool; 3]) -> Result<()> {
        wait_until(PATIENCE, format!("n{} serves {expected:?}", node + 1), || {
            Ok((self.served(node) == expected).then_some(()))
        })
    }
}

fn a_list_opens_ports_on_all_nodes_until_it_is_removed(plane: Plane) -> Result<()> {
    let scene = start(plane)?;
    let (cluster, client) = (&scene.cluster, &scene.cluster.client);
    cluster.wait_list_problems(1, MISSING)?;
    ensure!(scene.served(1) == [false, true, false]);
    ensure!(cluster.ask(cluster.node(1).at(8080), Protocol::Tcp).is_err());

    let entry = format!("{}/32", client.ipv4());
    cluster.allow(1, "cdn", &text(&[&entry, &client.ipv6()], 1000))?;
    for node in 0..2 {
        ensure!(scene.served(node) == [true, true, false], "n{}", node + 1);
        for to in [cluster.node(node).at(8080), cluster.node(node).at_v6(8080)] {
            cluster.ask(to, Protocol::Tcp)?;
            cluster.ask(to, Protocol::Udp)?;
        }
        ensure!(cluster.ask_from(&scene.own, cluster.node(node).at(8080), Protocol::Tcp).is_err());
    }
    cluster.allow(0, "office", &text(&[&scene.other.ipv4()], 0))?;
    ensure!(scene.served(1) == [true; 3]);
    cluster.wait_list_problems(1, &[])?;

    let listed = cluster.json(0, &["allow"])?;
    let row = |row: &Value| json!([row["name"], row["entries"], row["node"], row["users"]]);
    let expected = json!([["cdn", 1002, "n2", ["echo", "web"]], ["office", 1, "n1", ["echo"]]]);
    ensure!(rows(&listed["lists"]).map(row).collect::<Value>() == expected, "{listed}");
    let explained = &cluster.json(0, &["explain", &client.ipv4().to_string()])?["client"];
    let by = &explained["allowed_by"][0];
    ensure!(explained["open"] == 3 && by["list"] == "cdn" && by["entry"] == entry, "{explained}");

    // A refused command changes nothing.
    for wrong in [text(&[], 500), "<html>".to_owned(), String::new(), text(&[&"0.0.0.0/1"], 1000)] {
        ensure!(!cluster.try_allow(0, "cdn", &wrong, &[])?.status.success(), "{wrong:.20}");
    }
    ensure!(!cluster.try_allow(0, "../cdn", &text(&[], 1), &[])?.status.success());
    for name in ["cdn", "unknown"] {
        ensure!(
            cluster.try_cli(0, &["allow", "--list", name, "--remove"])?.status.code() == Some(1)
        );
    }
    ensure!(scene.served(0) == [true; 3]);

    cluster.try_allow(0, "cdn", &text(&[], 500), &["--force"])?.success()?;
    ensure!(scene.served(1) == [false, true, true]);
    cluster.cli(1, &["allow", "--list", "office", "--remove", "--force"])?;
    ensure!(scene.served(0) == [false, true, false]);
    cluster.wait_list_problems(0, MISSING)?;
    ensure!(rows(&cluster.json(0, &["bans", "--lists"])?).count() == 0);
    let is_recorded = |history: &Value| {
        rows(&history["events"]).filter(|event| event["code"] == "allow_list_changed").count() == 4
    };
    cluster.wait_for(0, "each change", &["events"], is_recorded).map(drop)
}

fn no_replacement_or_reload_refuses_a_client_of_both_versions(plane: Plane) -> Result<()> {
    let mut scene = start(plane)?;
    let (client, other) = (scene.cluster.client.ipv4(), scene.other.ipv4());
    scene.cluster.allow(0, "cdn", &text(&[&client], 20_000))?;
    let to = scene.cluster.node(1).at(8080);
    let load = scene.cluster.load(to, LoadOptions::per_second(100))?;

    // A short list takes another way into the planes than a long one.
    for (others, has_other) in [(20_001, true), (3, false), (20_000, true), (19_000, false)] {
        let list =
            if has_other { text(&[&client, &other], others) } else { text(&[&client], others) };
        let begun = Instant::now();
        scene.cluster.try_allow(0, "cdn", &list, &["--force"])?.success()?;
        let elapsed = begun.elapsed();
        ensure!(scene.served(1) == [true, true, has_other], "{others} entries");
        ensure!(elapsed < Duration::from_secs(5), "{others} entries took {elapsed:?}");
    }
    scene.cluster.reload(1)?;
    load.wait_answers(20, PATIENCE)?;
    ensure!(scene.served(1) == [true, true, false]);

    if plane == Plane::Ebpf {
        scene.cluster.kill_agent(1)?;
        ensure!(scene.served(1) == [true, true, false]);
        scene.cluster.start_agent(1)?;
        scene.cluster.wait_ready()?;
        load.wait_answers(20, PATIENCE)?;
    }
    load.stop()?.without_failures().map(drop)
}

fn a_damaged_list_allows_nobody_until_a_member_sends_it(plane: Plane) -> Result<()> {
    let mut scene = start(plane)?;
    let (client, other) = (scene.cluster.client.ipv4(), scene.other.ipv4());
    scene.cluster.allow(0, "office", &text(&[&other], 0))?;
    scene.cluster.allow(0, "cdn", &text(&[&client], 1000))?;

    // The damage leaves a valid list that would let everybody in.
    (0..2).try_for_each(|node| scene.cluster.kill_agent(node))?;
    let files = fs::read_dir(scene.cluster.file(0, "state/allow-lists"))?.flatten();
    let longest = files.max_by_key(|file| file.metadata().map_or(0, |about| about.len()));
    fs::write(longest.context("n1 has stored no list")?.path(), r#""0.0.0.0/0\n""#)?;
    scene.cluster.start_agent(0)?;
    scene.cluster.wait_list_problems(0, MISSING)?;
    scene.wait_served(0, [false, true, true])?;
    scene.cluster.start_agent(1)?;
    scene.wait_served(0, [true; 3])?;
    scene.cluster.wait_list_problems(0, &[])?;

    (0..2).try_for_each(|node| scene.cluster.kill_agent(node))?;
    fs::write(scene.cluster.file(0, "state/allow-lists.json"), "{")?;
    scene.cluster.start_agent(0)?;
    scene.cluster.wait_list_problems(0, &["allow_list_missing", "allow_lists_differ"])?;
    scene.wait_served(0, [false, true, false])?;
    scene.cluster.start_agent(1)?;
    scene.wait_served(0, [true; 3])?;
    scene.cluster.wait_list_problems(0, &[])
}

#[test]
fn a_node_that_was_away_catches_up_and_brings_no_removed_list_back() -> Result<()> {
    let mut scene = start(Plane::Relay)?;
    let (client, other) = (scene.cluster.client.ipv4(), scene.other.ipv4());
    scene.cluster.allow(1, "office", &text(&[&other], 0))?;
    scene.cluster.allow(1, "unused", &text(&[], 1))?;
    scene.cluster.kill_agent(1)?;

    let loaded = scene.cluster.try_allow(0, "cdn", &text(&[&client], 1000), &[])?.success()?;
    let loaded: Value = serde_json::from_str(&loaded.stdout)?;
    ensure!(loaded["confirmed"] == json!(["n1"]) && loaded["unconfirmed"][0]["node"] == "n2");
    scene.cluster.cli(0, &["allow", "--list", "office", "--remove", "--force"])?;
    // A container on the silent node may use it.
    ensure!(
        !scene.cluster.try_cli(0, &["allow", "--list", "unused", "--remove"])?.status.success()
    );

    scene.cluster.start_agent(1)?;
    scene.wait_served(1, [true, true, false])?;
    ensure!(scene.served(0) == [true, true, false]);
    scene.cluster.cli(0, &["allow", "--list", "unused", "--remove"])?;
    ensure!(rows(&scene.cluster.json(1, &["allow"])?["lists"]).count() == 1);
    Ok(())
}

#[test]
fn a_node_keeps_the_previous_version_while_no_member_has_the_new_one() -> Result<()> {
    let mut scene = start(Plane::Relay)?;
    let (client, other) = (scene.cluster.client.ipv4(), scene.other.ipv4());
    scene.cluster.allow(0, "office", &text(&[], 1))?;
    scene.cluster.allow(0, "cdn", &text(&[&client], 0))?;
    scene.cluster.kill_agent(1)?;
    scene.cluster.try_allow(0, "cdn", &text(&[&other], 0), &[])?.success()?;
    scene.cluster.kill_agent(0)?;
    fs::remove_dir_all(scene.cluster.file(0, "state/allow-lists"))?;

    (0..2).try_for_each(|node| scene.cluster.start_agent(node))?;
    scene.cluster.wait_list_problems(1, &["allow_list_outdated"])?;
    scene.cluster.kill_agent(1)?;
    scene.cluster.start_agent(1)?;
    scene.cluster.wait_list_problems(1, &["allow_list_outdated"])?;
    scene.wait_served(1, [true, true, false])?;

    scene.cluster.allow(0, "cdn", &text(&[&other], 0))?;
    ensure!(scene.served(1) == [false, true, true]);
    scene.cluster.wait_list_problems(1, &[])
}

fn a_forbidden_client_gets_no_handshake_and_is_counted(plane: Plane) -> Result<()> {
    let mut scene = start(plane)?;
    let (cluster, node) = (&scene.cluster, scene.cluster.node(0));
    let ports = [node.at(8080), node.at_v6(8080), node.at(9000), node.at_v6(9000)];
    let wait_open = |client: &Node, expected: bool| {
        wait_until(
            PATIENCE,
            format!("the ports are open to {}: {expected}", client.label()),
            || {
                let found =
                    ports.iter().map(|to| is_silent(client, *to)).collect::<Result<Vec<_>>>()?;
                ensure!(found == [!expected; 4], "{found:?}");
                Ok(Some(()))
            },
        )
    };

    // A short list, a long one, and its replacement.
    let (client, other) = (&cluster.client, &scene.other);
    for (friend, stranger, others) in
        [(other, client, 0), (client, other, 2000), (other, client, 2000)]
    {
        let list = text(&[&friend.ipv4(), &friend.ipv6()], others);
        cluster.try_allow(0, "cdn", &list, &["--force"])?.success()?;
        wait_open(friend, true)?;
        wait_open(stranger, false)?;
    }

    let labels = ["service=\"web\"", "reason=\"not_allowed\""];
    let refused = || cluster.metric(0, "portolan_plane_refused_total", &labels);
    let before = refused()?;
    for to in [node.at(8080), node.at_v6(8080)].repeat(4) {
        ensure!(is_silent(client, to)?);
    }
    wait_until(PATIENCE, "all are counted", || Ok((refused()? >= before + 8.0).then_some(())))?;

    // Emptying the set stands for the end of the lease, which a running agent renews.
    let end_lease = ["nft", "flush set inet portolan_relay lease"];
    node.run(end_lease)?;
    wait_open(client, false)?;

    // The next program on the port has no allow list. After a crash, the fast path would keep the port for its own
    // lease.
    if plane == Plane::Relay {
        scene.cluster.kill_agent(0)?;
        scene.cluster.node(0).run(end_lease)?;
    } else {
        scene.cluster.agent(0)?.signal(portolan_testbed::Signal::TERM)?;
        scene.cluster.agent(0)?.wait(PATIENCE)?;
    }
    let _successor = listen(scene.cluster.node(0), 9000)?;
    connect(&scene.cluster.client, scene.cluster.node(0).at(9000)).map(drop)
}
