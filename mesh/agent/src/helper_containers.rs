//! The work on its node that an agent cannot do as a service of a Swarm. A plain container from the agent's image does it.
//!
//! A node that leaves its Swarm kills the agent without a warning, and the agent cannot write to the node's `/usr`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use portolan_config::swarm_service::{
    CLEANUP_STEP, HELPER_LABEL, NODE_ROOT, NODE_USR, SERVICE, VERSION_LABEL,
};
use portolan_docker::{Control, EngineView};
use serde_json::{Value, json};
use tokio::sync::watch;

/// The places of the program, as the agent sees them.
const PROGRAMS: [&str; 2] = ["/host/root/usr/local/bin/portolan", "/host/root/usr/bin/portolan"];
/// The word in whose place a helper container gets the id of the agent's task.
const OWN_TASK: &str = "TASK";
/// The time within which an installation gives the program to a manager whose agent has started.
const INSTALLATION_WINDOW: Duration = Duration::from_secs(45);

/// Starts the helper containers when they are due.
pub(super) async fn run(socket: PathBuf, docker: watch::Receiver<EngineView>) {
    tokio::join!(start_cleanup(&socket), keep_program(&socket, docker));
}

/// Starts the container that waits for this agent's end, and cleans the node if it leaves the Swarm before the next agent starts.
/// It restarts with the engine, so `docker system prune -a` on a drained node never removes the agent's image.
async fn start_cleanup(socket: &Path) {
    for pause in [1, 5, 30].map(Duration::from_secs) {
        tokio::time::sleep(pause).await;
        match start(socket, &[CLEANUP_STEP, "--after", OWN_TASK]).await {
            Ok(()) => return,
            Err(error) => tracing::info!(
                error = format!("{error:#}"),
                "cannot start the container that cleans up this node if it leaves the Swarm"
            ),
        }
    }
}

/// Gives the program to a node that has become a manager since the installation.
async fn keep_program(socket: &Path, mut docker: watch::Receiver<EngineView>) {
    // Only a manager lists services.
    let is_manager = |view: &EngineView| {
        let mut services = view.known.iter().flat_map(|known| &known.observed.services);
        services.any(|it| it.name == SERVICE && it.labels.contains_key(VERSION_LABEL))
    };
    if docker.wait_for(|view| view.known.is_some()).await.is_ok_and(|view| is_manager(&view)) {
        tokio::time::sleep(INSTALLATION_WINDOW).await;
    }
    if docker.wait_for(is_manager).await.is_ok()
        && !PROGRAMS.iter().any(|path| Path::new(path).symlink_metadata().is_ok())
        && let Err(error) = start(socket, &["program"]).await
    {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "cannot install /usr/local/bin/portolan; run `portolan swarm install` on another manager"
        );
    }
}

/// Runs `portolan swarm node WORDS` in a container like the agent's, without its key and its volume.
async fn start(socket: &Path, words: &[&str]) -> Result<()> {
    let engine = Control::connect(socket).await?;
    let label = format!("com.docker.swarm.service.name={SERVICE}");
    let listed: Vec<Value> = engine.list("/containers/json", ("label", &label)).await?;
    let id = listed.first().and_then(|it| it.get("Id")?.as_str()).context("no agent is listed")?;
    let own: Value = engine.get(&format!("/containers/{id}/json")).await?;
    let name = format!("portolan_{}.{id:.12}", words.first().unwrap_or(&""));
    Ok(engine.run(&name, &container(&own, words)).await?)
}

fn container(own: &Value, words: &[&str]) -> Value {
    let list = |pointer| own.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    let is_key = |it: &&Value| it.as_str().is_some_and(|it| it.starts_with("PORTOLAN_KEY_FILE="));
    let usr = json!({"Type": "bind", "Source": "/usr", "Target": NODE_USR});
    let binds = list("/HostConfig/Mounts").filter(|it| it.get("Type") == usr.get("Type"));
    let binds = binds.filter(|it| it.get("Target").is_none_or(|target| target != NODE_ROOT));
    let task = own.pointer("/Config/Labels/com.docker.swarm.task.id").and_then(Value::as_str);
    let filled = words.iter().map(|word| task.filter(|_| *word == OWN_TASK).unwrap_or(word));
    // The clean-up removes its container itself.
    let restarts = words.first() == Some(&CLEANUP_STEP);
    json!({
        "Image": own.get("Image"),
        "Cmd": (["swarm", "node"].into_iter().chain(filled).collect::<Vec<_>>()),
        "Env": list("/Config/Env").filter(|it| !is_key(it)).collect::<Vec<_>>(),
        "Labels": {HELPER_LABEL: words.first()},
        // The engine must not wait for it when it stops.
        "StopSignal": "SIGKILL",
        "HostConfig": {
            "AutoRemove": !restarts,
            "RestartPolicy": {"Name": if restarts { "unless-stopped" } else { "no" }},
            "NetworkMode": "host",
            "CapAdd": own.pointer("/HostConfig/CapAdd"),
            "CapDrop": own.pointer("/HostConfig/CapDrop"),
            "SecurityOpt": own.pointer("/HostConfig/SecurityOpt"),
            "Mounts": binds.chain([&usr]).collect::<Vec<_>>(),
        },
    })
}
