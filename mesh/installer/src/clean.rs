//! Removes Portolan from one node, after an uninstallation or after the node has left its Swarm.

use std::{fs, io, os::unix::net::UnixStream, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_command::Host;
use portolan_config::{
    Config, DEFAULT_SOCKET,
    swarm_service::{CLEANUP_STEP, HELPER_LABEL, NODE_USR},
};
use portolan_docker::Control;
use serde_json::{Value, json};
use tokio::{
    runtime::Runtime,
    time::{Instant, sleep},
};

use crate::{
    boot_unit,
    job::POLL_INTERVAL,
    json::text,
    program,
    spec::{SERVICE, STACK, VOLUME},
};

/// The label in which Swarm names a container's service.
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";
/// The time that Docker has to stop an agent, or to remove its container.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(1);
/// The interval of the questions whether the node has left its Swarm.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a node without an agent is watched.
const WATCH_TIMEOUT: Duration = Duration::from_hours(30 * 24);

/// Waits for the end of the agent, and removes all that it and the installation have left.
pub(super) fn node(
    host: &Host,
    runtime: &Runtime,
    engine: &Control,
    socket: &Path,
    config: &Config,
) -> Result<()> {
    runtime.block_on(end_of_agent(engine, config))?;
    let mut errors = (host.clean)(config).err().unwrap_or_default();
    // The list of the containers with rules is in the volume, which a job does not have.
    let rules = (host.remove_rules)(socket).map_err(anyhow::Error::msg);
    let rest = [
        rules,
        remove_files(config),
        // This comes before the volume, whose removal can take a minute. By then a new installation may run its jobs.
        runtime.block_on(remove_job_containers(engine)),
        runtime.block_on(remove_with_retries(engine, &format!("/volumes/{VOLUME}"))),
    ];
    errors.extend(rest.into_iter().filter_map(|done| Some(format!("{:#}", done.err()?))));
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    Ok(())
}

/// Removes the containers that agents have created, also those that a slow engine has never started.
pub(super) async fn remove_helpers(engine: &Control) -> Result<()> {
    let begin = Instant::now();
    loop {
        // An agent that is still ending may start one.
        let has_agent = !agents(engine).await?.is_empty();
        let helpers: Vec<Value> =
            engine.list("/containers/json?all=true", ("label", HELPER_LABEL)).await?;
        for helper in &helpers {
            // The engine refuses this for a container that it is removing already.
            drop(engine.remove(&format!("/containers/{}?force=1", text(helper, "/Id"))).await);
        }
        if (!has_agent && helpers.is_empty()) || begin.elapsed() > REMOVAL_TIMEOUT {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes the clean-up containers that do not run, and then the one for the task `own`, which ends this process. Docker
/// would restart it otherwise.
pub(super) async fn remove_cleanup_containers(engine: &Control, own: &str) -> Result<()> {
    let (own, others) = cleanup_containers(engine, own).await?;
    let ended = others.into_iter().filter(|container| text(container, "/State") == "exited");

    for container in ended.chain(own) {
        // The engine refuses this for a container that it is removing already.
        drop(engine.remove(&format!("/containers/{}?force=1", text(&container, "/Id"))).await);
    }
    Ok(())
}

/// Keeps Docker from restarting the clean-up container for the task `own`.
pub(super) async fn end_restarts(engine: &Control, own: &str) -> Result<()> {
    for container in cleanup_containers(engine, own).await?.0 {
        let path = format!("/containers/{}/update", text(&container, "/Id"));
        let _: Value = engine.post(&path, &json!({"RestartPolicy": {"Name": "no"}})).await?;
    }
    Ok(())
}

/// Returns the clean-up container for the task `own`, and the others.
async fn cleanup_containers(engine: &Control, own: &str) -> Result<(Vec<Value>, Vec<Value>)> {
    let label = format!("{HELPER_LABEL}={CLEANUP_STEP}");
    let all: Vec<Value> = engine.list("/containers/json?all=true", ("label", &label)).await?;
    Ok(all.into_iter().partition(|container| text(container, "/Command").ends_with(own)))
}

/// Removes the containers of earlier jobs. Docker 20.10 keeps them when a job is removed, even if they run (moby/moby#42789).
async fn remove_job_containers(engine: &Control) -> Result<()> {
    let containers: Vec<Value> =
        engine.list("/containers/json?all=true", ("label", SERVICE_LABEL)).await?;
    for container in containers.iter().filter(|container| is_of_earlier_job(container)) {
        let path = format!("/containers/{}?force=1", text(container, "/Id"));
        remove_with_retries(engine, &path).await?;
    }
    Ok(())
}

fn is_of_earlier_job(container: &Value) -> bool {
    let service = text(container, &format!("/Labels/{SERVICE_LABEL}"));
    service.strip_prefix(&format!("{STACK}_")).is_some_and(|step| {
        // This process may be the running step `clean`.
        let may_be_own = step == "clean" && text(container, "/State") == "running";
        !may_be_own && text(container, "/Command").contains(&format!(" swarm node {step}"))
    })
}

/// Waits for the end of an agent's task. Returns true once the node has left its Swarm, and false if another agent starts first.
pub(super) async fn leaves_swarm(engine: &Control, socket: &Path, last_agent: &str) -> bool {
    let label = format!("com.docker.swarm.task.id={last_agent}");
    let listed: Vec<Value> =
        engine.list("/containers/json", ("label", &label)).await.unwrap_or_default();
    for agent in listed {
        // After an error the questions below notice the end.
        drop(engine.wait(text(&agent, "/Id")).await);
    }
    let ask = async || {
        let engine = Control::connect(socket).await.ok()?;
        let info: Value = engine.get("/info").await.ok()?;
        Some((text(&info, "/Swarm/LocalNodeState") == "inactive", agents(&engine).await.ok()?))
    };
    let (begin, mut had_left) = (Instant::now(), false);
    while begin.elapsed() < WATCH_TIMEOUT {
        let (has_left, agents) = ask().await.unwrap_or_default();
        // An engine that stops also leaves its Swarm, but takes no more connections.
        if has_left && had_left {
            return true;
        }
        if agents.iter().any(|task| task != last_agent) {
            return false;
        }
        had_left = has_left;
        sleep(if has_left || begin.elapsed() < WATCH_INTERVAL {
            POLL_INTERVAL
        } else {
            WATCH_INTERVAL
        })
        .await;
    }
    false
}

/// Returns the ids of the service's tasks that run on this node.
pub(super) async fn agents(engine: &Control) -> Result<Vec<String>> {
    let label = format!("{SERVICE_LABEL}={SERVICE}");
    let containers: Vec<Value> = engine.list("/containers/json", ("label", &label)).await?;
    Ok(containers
        .iter()
        .map(|it| text(it, "/Labels/com.docker.swarm.task.id").to_owned())
        .collect())
}

pub(super) fn is_answered(config: &Config) -> bool {
    UnixStream::connect(&config.socket).is_ok()
}

pub(super) async fn end_of_agent(engine: &Control, config: &Config) -> Result<()> {
    let begin = Instant::now();
    while !agents(engine).await?.is_empty() {
        ensure!(
            begin.elapsed() < REMOVAL_TIMEOUT,
            "the agent is still running; `docker ps -f name={SERVICE}` shows its container"
        );
        sleep(POLL_INTERVAL).await;
    }
    ensure!(
        !is_answered(config),
        "another agent is running on this node; stop it with `portolan leave --clean`"
    );
    Ok(())
}

fn remove_files(config: &Config) -> Result<()> {
    let absent = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    };
    let socket = &config.socket;
    fs::remove_file(socket).or_else(absent).with_context(|| socket.display().to_string())?;
    if let Some(dir) = Path::new(DEFAULT_SOCKET).parent() {
        fs::remove_dir(dir).or_else(absent).with_context(|| dir.display().to_string())?;
    }
    boot_unit::remove(Path::new(NODE_USR))
        .context("cannot remove the unit portolan-boot.service")?;
    program::remove(Path::new(NODE_USR)).context("cannot remove /usr/local/bin/portolan")
}

/// Removes a volume or a container. The engine refuses while Swarm is still removing that container, or one that uses the volume.
async fn remove_with_retries(engine: &Control, path: &str) -> Result<()> {
    let begin = Instant::now();
    loop {
        match engine.remove(path).await {
            Err(_) if begin.elapsed() < REMOVAL_TIMEOUT => sleep(POLL_INTERVAL).await,
            done => return Ok(done?),
        }
    }
}
