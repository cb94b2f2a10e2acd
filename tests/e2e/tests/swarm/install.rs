//! `portolan swarm` on Swarms that are in its way, or that have an installation already.

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{self, DOCKER_RUN, IMAGE, REGISTRY, deploy, refused, sh},
};
use portolan_testbed::{Engine, wait_until};
use serde_json::Value;

const INSTALL: &str = "$PORTOLAN swarm install";
/// The user `me` with the password `secret`.
const USERS: &str = "me:$2b$04$O/6Jar9Y96jsFsJInFJD6erREynHyl4cPk/2R1gvRQx1HVzJA4IO6\n";

fn machines(prefix: &str) -> Result<Cluster> {
    let cluster = Cluster::prepare(prefix, Options::nodes(2).on(Machines::Swarm))?;
    (0..cluster.len()).try_for_each(|node| installation::prepare(cluster.engine(node)?))?;
    Ok(cluster)
}

fn says(printed: &str, words: &[&str]) -> Result<()> {
    ensure!(words.iter().all(|word| printed.contains(word)), "not all of {words:?} in:\n{printed}");
    Ok(())
}

/// Checks that a command fails with these words, and leaves no service and no secret.
fn changes_nothing(manager: &Engine, line: &str, words: &[&str]) -> Result<()> {
    says(&refused(manager, line)?, words)?;
    let objects = sh(manager, "docker service ls -q; docker secret ls -q")?;
    ensure!(objects.is_empty(), "{line} has left {objects}");
    Ok(())
}

fn spec(manager: &Engine) -> Result<Value> {
    let inspect = ["service", "inspect", "-f", "{{json .Spec}}", "portolan_agent"];
    Ok(serde_json::from_str(&manager.docker(&inspect)?)?)
}

fn containers(engines: [&Engine; 2]) -> Result<Vec<String>> {
    engines.iter().map(|engine| engine.docker(&["ps", "-qf", "name=portolan_agent"])).collect()
}

/// Checks the runs after a finished installation. Only on a kernel without WireGuard is there something to try again.
fn later_runs_encrypt_unless_told_not_to(manager: &Engine) -> Result<()> {
    let tries = |line: &str| anyhow::Ok(sh(manager, line)?.contains("The overlay is "));
    let is_on = sh(manager, "$PORTOLAN encryption")?.contains("Overlay encryption: on");
    let printed = sh(manager, INSTALL)?;
    ensure!(printed.contains("2 of 2 nodes, without encryption.") != is_on, "{printed}");
    sh(manager, "$PORTOLAN encryption off")?;
    ensure!(!tries(INSTALL)?, "encryption was turned off");
    let running = containers([manager; 2])?;
    ensure!(!tries(&format!("{INSTALL} --no-encryption"))?, "the flag is ignored");
    ensure!(spec(manager)?["Labels"]["org.portolan.encryption"] == "false");
    ensure!(containers([manager; 2])? == running, "the agent has restarted");
    Ok(())
}

#[test]
fn each_obstacle_is_named_with_its_remedy() -> Result<()> {
    let cluster = machines("pl-ob")?;
    let (manager, worker) = (cluster.engine(0)?, cluster.engine(1)?);
    let (first, second) = (cluster.node(0).ipv4(), cluster.node(1).ipv4());
    says(&refused(worker, INSTALL)?, &["is a worker", &first.to_string()])?;
    changes_nothing(manager, INSTALL, &["make image"])?;

    let tar = installation::pack(manager)?;
    installation::load(manager, &tar)?;
    let copy = format!("docker save {IMAGE} | ssh {second} docker load");
    changes_nothing(manager, &format!("{DOCKER_RUN} {IMAGE} swarm install"), &[&copy])?;
    changes_nothing(manager, &format!("{INSTALL} --ssh"), &["n2", "Connection refused"])?;
    installation::load(worker, &tar)?;

    let mut unit = worker.command(cluster.program(1)?);
    unit.args(["agent", "--plane", "relay", "--key-file"]).arg(cluster.file(1, "key"));
    let mut unit = worker.spawn(unit.arg("--state-dir").arg(cluster.file(1, "state")))?;
    wait_until(PATIENCE, "the agent answers", || sh(worker, "$PORTOLAN status").map(Some))?;
    changes_nothing(manager, INSTALL, &["an agent is already running on n2"])?;
    sh(worker, "$PORTOLAN leave --clean")?;
    unit.wait(PATIENCE)?;

    // The firewall of a Swarm's node lets in only Docker's own ports.
    let firewall = "iptables -A INPUT -i lo -j ACCEPT && \
        iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && \
        iptables -A INPUT -p tcp --dport 7946 -j ACCEPT && \
        iptables -A INPUT -p udp -m multiport --dports 7946,4789 -j ACCEPT && iptables -P INPUT DROP";
    sh(worker, firewall)?;
    let printed = refused(manager, INSTALL)?;
    says(&printed, &["a firewall blocks Portolan on n2;"])?;
    for command in printed.lines().filter(|line| line.starts_with("    ")) {
        sh(worker, command)?;
    }

    // Another program has the port of gossip, so this node's agent ends at once.
    let mut squatter = worker.command(cluster.program(1)?);
    let squatter = worker.spawn(squatter.args(["whoami", "--http", "7948"]))?.listening(7948)?;
    says(
        &refused(manager, INSTALL)?,
        &["ready, ", "failed: ", "7948", "the new agent is not running on n2;"],
    )?;
    drop(squatter);
    // This run finishes the installation. The outcome of encryption depends on the kernel.
    says(&sh(manager, INSTALL)?, &["is up to date", "The overlay is ", "runs on 2 of 2 nodes"])?;
    later_runs_encrypt_unless_told_not_to(manager)?;

    // No rule of a node shows what the network between the nodes drops.
    let cloud = "nft 'add table bridge cloud; add chain bridge cloud between { type filter hook forward priority 0; }; \
        add rule bridge cloud between udp dport 4799 drop'";
    cluster.lab.switch().run(["sh", "-c", cloud])?;
    says(
        &refused(manager, INSTALL)?,
        &["no overlay packets arrive", "UDP port 4799", "a cloud's firewall"],
    )?;

    sh(manager, "docker node update --availability drain n2")?;
    let printed = refused(manager, "$PORTOLAN swarm uninstall")?;
    says(&printed, &["not cleaned: the node is drained"])?;
    for command in printed.lines().filter(|line| line.starts_with("    ")) {
        sh(worker, command)?;
    }
    [manager, worker].into_iter().try_for_each(installation::is_clean)?;
    sh(worker, "docker swarm leave")?;
    says(&refused(worker, INSTALL)?, &["docker swarm init"])
}

#[test]
fn a_failed_installation_is_removed_whole() -> Result<()> {
    let cluster = machines("pl-fail")?;
    let engines @ [manager, worker] = [cluster.engine(0)?, cluster.engine(1)?];
    let tar = installation::pack(manager)?;
    engines.iter().try_for_each(|engine| installation::load(engine, &tar).map(drop))?;

    // This node's agent ends at once, so the job that waits for it keeps running.
    let mut squatter = worker.command(cluster.program(1)?);
    let _squatter = worker.spawn(squatter.args(["whoami", "--http", "7948"]))?.listening(7948)?;
    refused(manager, INSTALL)?;
    // Later versions of Docker stop the job's container when the installer removes the job.
    if sh(worker, "docker version -f {{.Server.Version}}")?.starts_with("20.10") {
        let list = "docker ps -q -f label=com.docker.swarm.service.name=portolan_report";
        ensure!(
            !sh(worker, list)?.trim().is_empty(),
            "the failed installation left no running job"
        );
    }

    sh(manager, "$PORTOLAN swarm uninstall")?;
    engines.into_iter().try_for_each(installation::is_clean)
}

#[test]
fn an_installation_by_hand_is_upgraded_from_a_private_registry() -> Result<()> {
    let cluster = machines("pl-hand")?;
    let engines @ [manager, worker] = [cluster.engine(0)?, cluster.engine(1)?];
    let _registry = installation::start_registry(&engines, USERS)?;
    installation::load(manager, &installation::pack(manager)?)?;
    let image = format!("{REGISTRY}/portolan:1");
    sh(manager, &format!("echo secret | docker login -u me --password-stdin {REGISTRY}"))?;
    sh(manager, &format!("docker tag {IMAGE} {image} && docker push -q {image}"))?;
    let install = format!("{INSTALL} --image {image}");
    changes_nothing(manager, &install, &["missing on n2", "it says: "])?;

    let by_hand = format!(
        "docker secret create portolan_key_2 {} && \
         sed -e 's/name: portolan_key/&_2/' -e 's/^    environment:/&\\n      PORTOLAN_LOG: warn/' {} | \
         PORTOLAN_IMAGE={IMAGE} docker stack deploy --resolve-image never -c - portolan",
        cluster.file(0, "key").display(),
        deploy("portolan-stack.yml").display()
    );
    sh(manager, &by_hand)?;
    let before = spec(manager)?;
    let printed = sh(manager, &format!("{install} --with-registry-auth"))?;
    says(&printed, &["Updating the service", "runs on 2 of 2 nodes"])?;
    let container = |spec: &Value| spec["TaskTemplate"]["ContainerSpec"].clone();
    let (old, new) = (container(&before), container(&spec(manager)?));
    for key in ["Secrets", "Env", "Mounts", "CapabilityAdd", "Args"] {
        ensure!(old[key] == new[key], "{key}: {} became {}", old[key], new[key]);
    }
    ensure!(new["Env"].to_string().contains("PORTOLAN_LOG=warn"), "{new}");
    let options = sh(
        manager,
        "docker inspect -f '{{.HostConfig.SecurityOpt}}' $(docker ps -qf name=portolan_agent)",
    )?;
    says(&options, &["label=disable"])?;

    // Without the image's name and credentials, as if the registry were down.
    let running = containers(engines)?;
    says(&sh(manager, INSTALL)?, &["is up to date", &image, "runs on 2 of 2 nodes"])?;
    ensure!(containers(engines)? == running, "agents have restarted");

    // docs/security.md reads the key in this way.
    let pid = "$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=portolan_agent))";
    let key = cluster.file(0, "key");
    sh(manager, &format!("cmp /proc/{pid}/root/etc/portolan.key {}", key.display()))?;

    // The operator adds a mount whose source the worker lacks.
    let mount = "--mount-add type=bind,src=/run/extra,dst=/extra";
    sh(manager, &format!("mkdir /run/extra && docker service update -d {mount} portolan_agent"))?;
    wait_until(PATIENCE, "the worker rejects its task", || {
        let states = sh(
            manager,
            "docker service ps -f node=n2 --format '{{.CurrentState}}' portolan_agent",
        )?;
        Ok((states.contains("Rejected") && !states.contains("Running")).then_some(()))
    })?;
    says(&refused(manager, INSTALL)?, &["cannot run Portolan: ", "/run/extra", "ready, "])?;
    sh(worker, "mkdir /run/extra")?;
    says(&sh(manager, INSTALL)?, &["runs on 2 of 2 nodes"])?;

    cluster.load_images()?;
    sh(worker, "docker run -d --name closed -l portolan.from=none busybox:testbed sleep 600")?;
    let tables = || {
        sh(
            worker,
            "nsenter --net=$(docker inspect -f {{.NetworkSettings.SandboxKey}} closed) nft list tables",
        )
    };
    wait_until(PATIENCE, "the container has its rules", || {
        Ok(tables()?.contains("portolan").then_some(()))
    })?;
    sh(manager, "$PORTOLAN swarm uninstall")?;
    ensure!(!tables()?.contains("portolan"), "rules are left");
    engines.into_iter().try_for_each(installation::is_clean)
}

#[test]
fn private_mounts_and_remapped_users_are_refused_with_a_remedy() -> Result<()> {
    let mut cluster = Cluster::prepare("dt-odd", Options::nodes(1).on(Machines::Swarm))?;
    let engine = cluster.engine_mut(0)?;
    installation::prepare(engine)?;
    let image = installation::pack(engine)?;
    installation::load(engine, &image)?;
    sh(engine, "mount --make-rprivate /")?;
    changes_nothing(engine, INSTALL, &["run `mount --make-rshared /` on that node"])?;

    engine.stop()?;
    sh(
        engine,
        r#"mount --make-rshared / && echo nobody:200000:65536 >/run/ids && echo nogroup:200000:65536 >>/run/ids &&
        mount --bind /run/ids /etc/subuid && mount --bind /run/ids /etc/subgid &&
        echo '{"userns-remap": "nobody:nogroup"}' >/etc/docker/daemon.json"#,
    )?;
    engine.start_again()?;
    engine.init_swarm()?;
    installation::load(engine, &image)?;
    changes_nothing(engine, INSTALL, &["with `userns-remap`", "install the package"])
}
