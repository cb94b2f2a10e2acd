//! `portolan events`, after everything has healed.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, HTTP_PORT, Options, PATIENCE, Plane, on_both_planes, one_replica::turned_away,
};
use portolan_testbed::{http_get, wait_until};

const STACK: &str = "services: {web: {ports: ['8080:80'], x-portolan: {health: {tcp: 80, interval: 200ms}}}, other: {}}";

on_both_planes! {
    an_outage_is_told_after_all_agents_have_restarted,
}

/// Waits until `portolan events` has these texts in this order, and returns its output.
fn wait_told(cluster: &Cluster, words: &[&str], texts: &[&str]) -> Result<String> {
    wait_until(PATIENCE, "the events are told", || {
        let printed = cluster.cli(0, &[&["events"], words].concat())?;
        let rest =
            texts.iter().try_fold(printed.as_str(), |rest, text| Some(rest.split_once(text)?.1));
        ensure!(rest.is_some(), "not {texts:?}:\n{printed}");
        Ok(Some(printed))
    })
}

fn an_outage_is_told_after_all_agents_have_restarted(plane: Plane) -> Result<()> {
    let (mut cluster, [mut task]) =
        Cluster::with_web("events", Options::nodes(2).plane(plane), STACK, [1])?;
    wait_told(&cluster, &["web"], &["task web.1 on n2", "is in rotation"])?;
    task.program = None;
    cluster.wait_healthy_everywhere("web", 0)?;
    wait_told(&cluster, &[], &["error service_out_of_rotation"])?;
    for node in [0, 0, 0, 1, 1] {
        turned_away(&cluster, cluster.node(node).at(8080))?;
    }
    task.program = Some(portolan_e2e::answers::whoami_server(&task.netns, "again", 80)?);
    wait_told(&cluster, &[], &["service_out_of_rotation cleared after"])?;
    cluster.cli(0, &["ban", "198.51.100.7", "--reason", "a test"])?;
    cluster.cli(0, &["ban", "198.51.100.8", "--jail", "sshd"])?;
    cluster.cli(0, &["node", "cordon", "n2"])?;
    wait_told(&cluster, &["n2"], &["node n2: is cordoned"])?;
    ensure!(
        cluster
            .agent(0)?
            .log_text()?
            .contains("service web: lost its last healthy task for 8080/tcp")
    );

    cluster.kill_agent(1)?;
    let without = cluster.try_cli(0, &["events"])?.success()?;
    ensure!(without.stderr.contains("events are missing: member n2"), "{without:?}");
    cluster.start_agent(1)?;
    cluster.reload(0)?;
    let story = [
        "is new to Portolan, with 8080/tcp",
        "OUTAGE of ",
        "Clients: 0 held, 5 failed. Likely cause: error service_out_of_rotation",
        "lost its last healthy task",
        "has a healthy task again after",
        "0 held, 5 failed",
    ];
    let printed = wait_told(&cluster, &["8080"], &story)?;
    ensure!(
        printed.matches("lost its last healthy task").count() == 1 && !printed.contains("other"),
        "{printed}"
    );
    ensure!(
        printed.contains("task web.1 on n2 gets no connections: ") && printed.contains("refused"),
        "{printed}"
    );
    // A crash has the time of the agent's last sign of life, which may be before the ban.
    wait_told(&cluster, &[], &["banned 198.51.100.7 (a test)", "node n2: its agent started"])?;
    let printed =
        wait_told(&cluster, &[], &["it crashed or was killed", "node n2: its agent started"])?;
    ensure!(
        !printed.contains("198.51.100.8") && printed.matches("crashed").count() == 1,
        "{printed}"
    );
    let page =
        http_get(&cluster.client, &format!("{}/page/events.json", cluster.node(0).at(HTTP_PORT)))?
            .body;
    ensure!(page.contains("outage_began") && !page.contains("198.51.100"), "{page}");
    ensure!(cluster.cli(0, &["events", "--until", "1h"])?.starts_with("No events"));
    for (name, is_unknown) in [("wbe", true), ("8081", true), ("web", false), ("8080", false)] {
        let output = cluster.try_cli(0, &["events", name, "--until", "1h"])?.success()?;
        ensure!(
            output.stderr.contains("has no service, stack") == is_unknown,
            "{name}: {output:?}"
        );
    }
    cluster.apply(0, "{name: shop, services: {cart: {}}}")?;
    wait_told(&cluster, &["shop"], &["service shop_cart: is new"])?;
    Ok(())
}

#[test]
fn a_damaged_or_unwritable_history_costs_nothing_else() -> Result<()> {
    let mut cluster = Cluster::start("no-events", Options::nodes(1))?;
    cluster.stop_agent(0, Duration::from_secs(20))?;
    let folder = cluster.file(0, "state/events");
    fs::remove_dir_all(&folder)?;
    fs::write(&folder, "not a folder")?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    // These come in either order.
    wait_told(&cluster, &[], &["service web: is new"])?;
    wait_told(&cluster, &[], &["history_not_saved"])?;
    cluster.cli(0, &["problems"])?;
    fs::remove_file(&folder)?;
    cluster.cli(0, &["node", "cordon", "--force"])?;
    cluster.stop_agent(0, Duration::from_secs(20))?;
    cluster.start_agent(0)?;
    wait_told(&cluster, &["--since", "10m"], &["service web: is new", "its agent stopped"])
        .map(drop)
}

#[test]
fn follow_prints_each_event_once() -> Result<()> {
    let mut cluster = Cluster::start("follow", Options::nodes(2))?;
    let (node, socket) = (cluster.node(0), cluster.file(0, "agent.sock"));
    let follower = node.spawn(
        node.command(cluster.program(0)?).arg("--socket").arg(socket).args(["events", "--follow"]),
    )?;
    let wait_printed = |text: &str| {
        wait_until(PATIENCE, text, || Ok(Some(follower.log_text()?).filter(|it| it.contains(text))))
    };
    cluster.apply(1, STACK)?;
    wait_printed("service web: is new")?;
    let _task = cluster.whoami("a1", 1, "web")?;
    let printed = wait_printed("is in rotation")?;
    ensure!(printed.matches("service web: is new").count() == 1, "{printed}");
    let socket = cluster.file(0, "agent.sock");
    let first = format!(
        "set -o pipefail; timeout 30 {} --socket {} events --follow | head -1",
        cluster.program(0)?.display(),
        socket.display()
    );
    cluster.client.run(["bash", "-c", &first])?;
    cluster.kill_agent(0)?;
    wait_printed("trying again")?;
    cluster.start_agent(0)?;
    let printed = wait_printed("it crashed or was killed")?;
    ensure!(printed.matches("service web: is new").count() == 1, "{printed}");
    Ok(())
}

#[test]
fn the_debug_log_says_why_a_task_gets_no_clients_and_a_dead_node_is_one_incident() -> Result<()> {
    let options = Options::nodes(3).plane(Plane::Ebpf).args(&["--log", "debug"]);
    let (mut cluster, [mut task]) = Cluster::with_web("debug-log", options, STACK, [2])?;
    task.program = None;
    cluster.wait_healthy_everywhere("web", 0)?;
    wait_until(PATIENCE, "the log has the reason", || {
        let log = cluster.agent(2)?.log_text()?;
        let has = |words: &[&str]| log.lines().any(|line| words.iter().all(|it| line.contains(it)));
        ensure!(has(&["task is out of rotation", "web.1", "refused"]), "{log}");
        ensure!(
            has(&["frontend was updated", "8080/tcp"]) && has(&["nftables transaction"]),
            "{log}"
        );
        Ok(Some(()))
    })?;

    task.program = Some(portolan_e2e::answers::whoami_server(&task.netns, "again", 80)?);
    cluster.wait_healthy_everywhere("web", 1)?;
    cluster.lab.cut(cluster.node(2))?;
    cluster.kill_agent(2)?;
    wait_until(PATIENCE, "the node is the only entry", || {
        let shown = cluster.try_cli(0, &["problems"])?.stdout;
        ensure!(
            shown.starts_with("error member_down") && shown.contains("): service web"),
            "{shown}"
        );
        ensure!(shown.matches("Remedy:").count() == 1, "{shown}");
        Ok(Some(()))
    })?;
    wait_told(&cluster, &["--outages"], &["LIKELY CAUSE", "web ", "ongoing"]).map(drop)
}
