//! A reload loses nothing, and nothing that the agent only uses can stop it.

#![expect(clippy::indexing_slicing, reason = "what is not there fails the test, as it has to")]

use std::{
    fs,
    io::Write,
    os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, HTTP_PORT, Options, PATIENCE, Plane, on_both_planes,
    stream::{PacedStream, connect, echo, echo_server},
};
use portolan_testbed::{Load, LoadOptions, Protocol, Signal, binary, wait_until};
use serde_json::Value;

const STACK: &str = "
services:
  web:
    ports: ['8080:80', '9000:90']
    networks: [inner]
    x-portolan: {plane: relay}
networks:
  inner:
";

on_both_planes! {
    a_reload_closes_no_listener_and_ends_no_connection,
}

/// Returns options that start each agent through a shell, in which `$dir` is the node's directory.
fn under_shell(nodes: usize, script: &str) -> Options {
    let script = format!("dir=${{4%/key}}; {script}");
    Options::nodes(nodes).under(["sh", "-c", &script, "sh"].map(str::to_owned).into())
}

fn a_reload_closes_no_listener_and_ends_no_connection(plane: Plane) -> Result<()> {
    let mut cluster = Cluster::start("reload", Options::nodes(2).plane(plane))?;
    cluster.apply(1, STACK)?;
    let task = cluster.whoami("a2", 1, "web")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_healthy_everywhere("web", 1)?;
    let guest = cluster.lab.task("g1")?;
    let row = cluster.json(0, &["attach", "inner", "--netns", &guest.path().to_string_lossy()])?;
    guest.set_resolver(
        row["resolver"].as_str().context("no resolver")?.parse()?,
        &[],
        &["attempts:1"],
    )?;
    let vip = guest.run(["getent", "hosts", "web"])?.stdout;
    let vip = format!("{}:90", vip.split(' ').next().unwrap_or_default()).parse()?;
    cluster.wait_for(0, "the VIP", &["status"], |status| {
        status["ports"].to_string().contains(":*/tcp")
    })?;
    let streams = [
        PacedStream::start(&cluster.client, cluster.node(0).at(9000))?,
        PacedStream::start(&guest, vip)?,
    ];
    let targets =
        [cluster.node(0).at(8080).to_string(), format!("{}/readyz", cluster.node(0).at(HTTP_PORT))];
    let loads =
        targets.map(|target| Load::start(&cluster.client, &target, LoadOptions::per_second(100)));
    let script = "while getent hosts web; do :; done";
    let mut names = guest.spawn(guest.command("sh").args(["-c", script]))?;

    for node in [0, 1, 0] {
        cluster.reload(node)?;
        streams.iter().try_for_each(|stream| stream.goes_on(10))?;
    }
    ensure!(names.is_running(), "a name did not resolve");
    names.kill()?;
    for load in loads {
        load?.stop()?.without_failures()?;
    }
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}

#[test]
fn the_agent_stays_if_the_next_one_would_not_start() -> Result<()> {
    let mut cluster =
        Cluster::prepare("badload", under_shell(1, r#"exec "$@" --config "$dir/config""#))?;
    let (config, program, key) =
        (cluster.file(0, "config"), cluster.file(0, "portolan"), cluster.file(0, "key"));
    fs::write(&config, "")?;
    symlink(binary()?, &program)?;
    cluster.start_agent(0)?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    let task = cluster.task("a1", 0, "web")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    let mut stream = connect(&cluster.client, cluster.node(0).at(9000))?;
    let _holder = portolan_e2e::stream::listen(cluster.node(0), 7000)?;
    let refused = |cluster: &mut Cluster, reason: &str| {
        let agent = cluster.agent(0)?;
        agent.signal(Signal::HUP)?;
        wait_until(PATIENCE, reason.to_owned(), || {
            let log = agent.log_text()?;
            Ok(log
                .lines()
                .any(|line| line.contains("reload was refused") && line.contains(reason))
                .then_some(()))
        })
    };
    for (text, reason) in [
        ("log_formt = 'json'", "log_formt"),
        ("gossip_port = 7000", "7000"),
        ("stack = ['/none.yml']", "none.yml"),
    ] {
        fs::write(&config, text)?;
        refused(&mut cluster, reason)?;
        cluster.wait_problem(0, reason)?;
    }
    fs::write(&config, "")?;
    fs::write(&key, "torn")?;
    refused(&mut cluster, "/key")?;
    cluster.write_key(0, &"6b".repeat(32))?;
    fs::remove_file(&program)?;
    refused(&mut cluster, "cannot run")?;
    symlink("/bin/true", &program)?;
    refused(&mut cluster, "does not look like a Portolan binary")?;
    fs::remove_file(&program)?;
    symlink(binary()?, &program)?;
    cluster.reload(0)?;
    ensure!(!cluster.cli(0, &["status"])?.contains("reload was refused"));
    echo(&mut stream, b"still open")
}

#[test]
fn a_task_serves_although_attaching_it_again_fails() -> Result<()> {
    let mut cluster = Cluster::with_stack("again", Options::nodes(1), STACK)?;
    let (netns, path) = (cluster.lab.task("a1")?, cluster.file(0, "netns"));
    let _echo = echo_server(&netns, 90)?;
    symlink(netns.path(), &path)?;
    cluster.cli(0, &["task", "add", "web", "--netns", &path.to_string_lossy()])?;
    cluster.wait_served("web", 1)?;
    let mut stream = connect(&cluster.client, cluster.node(0).at(9000))?;
    fs::remove_file(&path)?;
    cluster.reload(0)?;
    cluster.wait_problem(0, "task web.1")?;
    cluster.wait_served("web", 1)?;
    echo(&mut stream, b"still open")
}

#[test]
fn a_log_that_is_full_or_not_read_stops_nothing() -> Result<()> {
    let mut cluster =
        Cluster::prepare("log", under_shell(2, r#"exec "$@" --log trace 2>>"$dir/log""#))?;
    symlink("/dev/full", cluster.file(0, "log"))?;
    cluster.node(1).run(["mkfifo".as_ref(), cluster.file(1, "log").as_os_str()])?;
    let mut pipe = fs::File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(cluster.file(1, "log"))?;
    ensure!((0..1000).any(|_| pipe.write(&[b'\n'; 1024]).is_err()), "the pipe does not fill");
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    cluster.apply(0, STACK)?;
    cluster.wait_healthy_everywhere("web", 0)?;
    let _task = cluster.whoami("a2", 1, "web")?;
    cluster.wait_served("web", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a2")?;
    ensure!(cluster.metric(0, "portolan_log_dropped_lines_total", &[])? > 0.0);
    for node in 0..2 {
        cluster.agent(node)?.signal(Signal::QUIT)?;
        ensure!(cluster.agent(node)?.wait(Duration::from_secs(10))?.success());
    }
    Ok(())
}

#[test]
fn changes_that_the_disk_refuses_come_with_a_warning_and_outlive_a_reload() -> Result<()> {
    let mut cluster = Cluster::with_stack("disk", Options::nodes(1), STACK)?;
    cluster.apply(0, "services:\n  old:\n")?;
    let (netns, new) = (cluster.lab.task("a1")?, cluster.file(0, "state/node.json.new"));
    fs::create_dir(&new)?;
    for command in
        [&["rm", "old"][..], &["task", "add", "web", "--netns", &netns.path().to_string_lossy()]]
    {
        let output = cluster.try_cli(0, command)?.success()?;
        ensure!(output.stderr.contains("warning: changes are kept in memory only"), "{output:?}");
    }
    cluster.reload(0)?;
    cluster.wait_healthy(0, "web", 1)?;

    // A disk that does not answer: nobody reads this pipe.
    fs::remove_dir(&new)?;
    cluster.wait_for(0, "the save", &["status"], |status| {
        !status.to_string().contains("in memory only")
    })?;
    cluster.node(0).run(["mkfifo".as_ref(), new.as_os_str()])?;
    let output = cluster.try_cli(0, &["node", "drain"])?.success()?;
    ensure!(output.stderr.contains("the disk has not responded"), "{output:?}");
    cluster.agent(0)?.signal(Signal::QUIT)?;
    ensure!(cluster.agent(0)?.wait(Duration::from_secs(10))?.success());
    Ok(())
}

#[test]
fn tasks_outlive_a_torn_or_lost_state() -> Result<()> {
    let mut cluster = Cluster::with_stack("torn", Options::nodes(2), STACK)?;
    cluster.wait_healthy_everywhere("web", 0)?;
    let task = cluster.task("a2", 1, "web")?;
    let _echo = echo_server(&task.netns, 90)?;
    cluster.wait_served("web", 1)?;
    let mut stream = connect(&cluster.client, cluster.node(0).at(9000))?;
    let file = cluster.file(1, "state/node.json");
    for (is_torn, notice) in [(true, "was damaged"), (false, "was missing")] {
        cluster.kill_agent(1)?;
        if is_torn {
            fs::write(&file, "{\"form")?;
        } else {
            fs::remove_file(&file)?;
        }
        cluster.start_agent(1)?;
        cluster.wait_ready()?;
        cluster.wait_problem(1, notice)?;
        cluster.wait_served("web", 1)?;
        echo(&mut stream, b"still open")?;
    }
    cluster.kill_agent(1)?;
    fs::remove_dir_all(cluster.file(1, "state"))?;
    let links = task.netns.run(["ip", "-4", "-o", "address"])?.stdout;
    cluster.start_agent(1)?;
    cluster.wait_ready()?;
    cluster.wait_problem(1, "lost its state")?;
    let again = cluster.add_task(task.netns, 1, "web")?;
    cluster.wait_served("web", 1)?;
    ensure!(
        (&again.id, again.netns.run(["ip", "-4", "-o", "address"])?.stdout) == (&task.id, links),
        "its links have changed: {:?}",
        again.endpoints
    );
    echo(&mut connect(&cluster.client, cluster.node(0).at(9000))?, b"new")
}

#[test]
fn an_nft_that_hangs_stops_neither_gossip_nor_the_ports() -> Result<()> {
    let mut cluster = Cluster::prepare("nft", under_shell(2, r#"PATH=$dir:$PATH exec "$@""#))?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    let nft = cluster.file(0, "nft");
    fs::write(&nft, "#!/bin/sh\nexec sleep 100\n")?;
    fs::set_permissions(&nft, fs::Permissions::from_mode(0o755))?;
    cluster.apply(0, STACK)?;
    cluster.wait_healthy_everywhere("web", 0)?;
    let _task = cluster.whoami("a2", 1, "web")?;
    cluster.wait_served("web", 1)?;
    cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, "a2")?;
    ensure!(cluster.metric(0, "portolan_cluster_nodes", &[])? > 1.5, "a member is gone");
    fs::remove_file(nft)?;
    cluster.cli(0, &["verify"]).map(drop)
}

#[test]
fn a_drained_task_is_avoided_while_a_new_agent_loads_its_fast_path() -> Result<()> {
    // The loader waits for ever if the file with the kernel's types is a pipe.
    let script = r#"[ -p "$dir/types" ] || exec "$@"
        exec unshare -m sh -c 'mount --bind "$0" /sys/kernel/btf/vmlinux && exec "$@"' "$dir/types" "$@""#;
    let options = under_shell(2, script).plane(Plane::Ebpf);
    let stack = "services: {web: {ports: ['8080:80'], x-portolan: {drain: 10m}}}";
    let (mut cluster, [_staying, drained]) = Cluster::with_web("loading", options, stack, [0, 1])?;
    cluster.kill_agent(0)?;
    cluster.node(0).run(["mkfifo".as_ref(), cluster.file(0, "types").as_os_str()])?;
    cluster.start_agent(0)?;
    let is_loading = |status: &Value| status.to_string().contains("is loading its programs");
    cluster.wait_for(0, "the loading begins", &["status"], is_loading)?;
    for task in ["a1", "a2"] {
        cluster.answered_by(cluster.node(0).at(8080), Protocol::Tcp, task)?;
    }

    cluster.cli(1, &["task", "drain", &drained.id])?;
    wait_until(PATIENCE, "only the other task gets clients", || {
        for _ in 0..10 {
            let task = cluster.ask(cluster.node(0).at(8080), Protocol::Tcp)?;
            ensure!(task == "a1", "{task} answers");
        }
        Ok(Some(()))
    })?;
    ensure!(is_loading(&cluster.json(0, &["status"])?), "the new programs have taken over");
    cluster.kill_agent(0)
}
