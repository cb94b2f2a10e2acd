//! Drains and reboots of a Swarm on which Portolan is a service.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, HTTP_PORT, PATIENCE,
    installation::{self, IMAGE, ask, sh, try_sh},
    reboot::{BOOT_UNIT, imitate_systemd},
    rows,
};
use portolan_testbed::{Load, LoadOptions, Node, http_get, wait_until};

const DOCKER_TIMEOUT: Duration = Duration::from_mins(2);
const INSTALL: &str = "$PORTOLAN swarm install --no-encryption";
/// The public service, the one with an allow list, and the containers of `docker run -p` with one.
const WEB: u16 = 8080;
const ADMIN: u16 = 8081;
const PLAIN: u16 = 8082;

/// Creates a Swarm of three managers that have the image, with a public and a restricted service.
fn three_managers(prefix: &str) -> Result<Cluster> {
    let cluster = installation::swarm(prefix)?;
    let tar = installation::pack(cluster.engine(0)?)?;
    (1..3).try_for_each(|node| installation::load(cluster.engine(node)?, &tar))?;
    (0..3).try_for_each(|node| imitate_systemd(cluster.engine(node)?))?;
    cluster.docker(0, "node promote n2 n3")?;

    let create = "service create -d --no-resolve-image --replicas 2 --replicas-max-per-node 1";
    manage(&cluster, 0, &format!("{create} --name web -p {WEB}:80 web:blue"))?;
    let allow = format!("-l portolan.allow={}", cluster.client.ipv4());
    manage(&cluster, 0, &format!("{create} --name admin -p {ADMIN}:80 {allow} web:green"))?;
    Ok(cluster)
}

/// Runs `docker` on a manager, which refuses changes during an election.
fn manage(cluster: &Cluster, node: usize, line: &str) -> Result<()> {
    wait_until(DOCKER_TIMEOUT, line, || cluster.docker(node, line).map(|_| Some(())))
}

fn wait_agent(cluster: &Cluster, node: usize, is_running: bool) -> Result<()> {
    wait_until(DOCKER_TIMEOUT, format!("n{} has an agent: {is_running}", node + 1), || {
        let agent = cluster.docker(node, "ps -qf name=portolan_agent")?;
        Ok((agent.is_empty() != is_running).then_some(()))
    })
}

fn drain(cluster: &Cluster, node: usize) -> Result<()> {
    manage(cluster, (node + 1) % 3, &format!("node update --availability drain n{}", node + 1))?;
    wait_agent(cluster, node, false)
}

fn wait_replicas(cluster: &Cluster, node: usize) -> Result<()> {
    wait_until(DOCKER_TIMEOUT, "the fast path has two tasks of each service", || {
        let status = ask(cluster.engine(node)?, "status")?;
        let whole =
            rows(&status["ports"]).filter(|port| port["plane"] == "ebpf" && port["active"] == 2);
        ensure!(whole.count() == 2, "{:#}", status["ports"]);
        Ok(Some(()))
    })
}

/// Waits until the output of a command of `portolan` has some words.
fn wait_printed(cluster: &Cluster, node: usize, command: &str, words: &[&str]) -> Result<()> {
    wait_until(DOCKER_TIMEOUT, format!("`{command}` prints {words:?}"), || {
        let printed = try_sh(cluster.engine(node)?, &format!("$PORTOLAN {command}"))?.stdout;
        let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(words.iter().all(|word| printed.contains(word)), "{printed}");
        Ok(Some(()))
    })
}

fn metrics(cluster: &Cluster, node: usize) -> Result<String> {
    Ok(http_get(cluster.node(node), &format!("127.0.0.1:{HTTP_PORT}/metrics"))?.body)
}

/// Checks the conditions of the critical alerts in `deploy/prometheus/alerts.yml`, without their delays. The plain container of a
/// rebooted node has no replica elsewhere, so it may count as down.
fn pages_nobody(cluster: &Cluster, node: usize, drained: usize) -> Result<()> {
    let metrics = metrics(cluster, node)?;
    let is_set = |name: &str, label: &str| {
        metrics
            .lines()
            .any(|line| line.starts_with(name) && line.contains(label) && !line.ends_with(" 0"))
    };
    let is_excused = is_set("portolan_cluster_drained_node", &format!("\"n{}\"", drained + 1));
    let pages = !is_set("portolan_node_ready", "")
        || ["\"web\"", "\"admin\""].iter().any(|name| is_set("portolan_service_down", name))
        || is_set("portolan_plane_frontends", "failed")
        || is_set("portolan_node_findings", "member_down");
    ensure!(is_excused && !pages, "an alert would fire on n{}:\n{metrics}", node + 1);
    Ok(())
}

fn knock(cluster: &Cluster, stranger: &Node) -> Result<Vec<Load>> {
    let options = || LoadOptions::per_second(10).connect_timeout(Duration::from_millis(300));
    let ports = (0..3).flat_map(|node| [ADMIN, PLAIN].map(|port| cluster.node(node).at(port)));
    ports.map(|port| Load::start(stranger, &port.to_string(), options())).collect()
}

#[test]
fn three_managers_are_rebooted_one_by_one_and_neither_lose_nor_leak_a_request() -> Result<()> {
    let mut cluster = three_managers("dt-maint")?;
    if portolan_testbed::Engine::uses_nftables() {
        sh(cluster.engine(0)?, INSTALL)?;
    } else {
        // This node has no `nft`, so its unit needs the image's. Docker's nftables back end could not work there.
        let node = cluster.engine(2)?;
        sh(node, "touch /run/empty && mount --bind /run/empty $(readlink -f $(command -v nft))")?;
        sh(cluster.engine(0)?, INSTALL)?;
        sh(node, "umount /usr/sbin/nft && test -x /usr/local/libexec/portolan/nft/nft")?;
    }

    let stranger = cluster.lab.client("c2")?;
    let allow = format!("-l portolan.allow={}", cluster.client.ipv4());
    for node in 0..3 {
        cluster
            .docker(node, &format!("run -d --restart always -p {PLAIN}:80 {allow} web:green"))?;
        wait_printed(
            &cluster,
            node,
            &format!("explain {}", stranger.ipv4()),
            &["8081/tcp", "8082/tcp"],
        )?;
        wait_replicas(&cluster, node)?;
    }
    wait_printed(&cluster, 0, "problems", &["No problems"])?;

    let knocking = knock(&cluster, &stranger)?;
    for node in 0..3 {
        maintain(&mut cluster, node)?;
    }
    for load in knocking {
        let report = load.stop()?;
        ensure!(report.requests > 100 && report.by_body.is_empty(), "{report}");
    }

    sh(cluster.engine(0)?, "$PORTOLAN swarm uninstall")?;
    (0..3).try_for_each(|node| {
        sh(
            cluster.engine(node)?,
            &format!("! ls {BOOT_UNIT} && ! ls -d /usr/local/lib*/portolan"),
        )?;
        installation::is_clean(cluster.engine(node)?)
    })
}

/// Follows "Reboot a node" in docs/operate.md, with load on the other nodes.
fn maintain(cluster: &mut Cluster, node: usize) -> Result<()> {
    let others = [1, 2].map(|offset| (node + offset) % 3);
    let name = format!("n{}", node + 1);
    let options = || LoadOptions::per_second(10).patient(Duration::from_secs(20));
    let loads = others
        .iter()
        .map(|other| cluster.load_path(cluster.node(*other).at(WEB), "/page", options()));
    let loads: Vec<Load> = loads.collect::<Result<_>>()?;

    sh(cluster.engine(others[0])?, &format!("$PORTOLAN node cordon {name}"))?;
    drain(cluster, node)?;
    cluster.reboot_swarm_node(node)?;
    let plain = cluster.node(node).at(PLAIN).to_string();
    wait_until(DOCKER_TIMEOUT, "the container serves its friends", || {
        http_get(&cluster.client, &plain).map(Some)
    })?;
    for other in others {
        wait_replicas(cluster, other)?;
        wait_printed(cluster, other, "problems", &["it is drained and has no agent"])?;
        pages_nobody(cluster, other, node)?;
    }

    manage(cluster, others[0], &format!("node update --availability active {name}"))?;
    wait_agent(cluster, node, true)?;
    wait_replicas(cluster, node)?;
    sh(cluster.engine(others[0])?, &format!("$PORTOLAN node uncordon {name}"))?;
    wait_printed(cluster, node, "problems", &["No problems"])?;
    loads.into_iter().try_for_each(|load| {
        load.wait_answers(10, PATIENCE)?;
        load.stop()?.without_failures().map(drop)
    })
}

#[test]
fn a_drained_manager_is_reported_gives_its_ports_back_and_keeps_its_image() -> Result<()> {
    let mut cluster = three_managers("dt-drained")?;
    let stranger = cluster.lab.client("c2")?.ipv4();
    drain(&cluster, 2)?;
    for options in ["--dry-run", ""] {
        let printed = sh(cluster.engine(0)?, &format!("{INSTALL} {options}"))?;
        ensure!(printed.contains("after a reboot: 8081/tcp of admin."), "{printed}");
    }
    for command in ["problems", "explain admin", &format!("explain {stranger}")] {
        wait_printed(
            &cluster,
            1,
            command,
            &["Swarm node n3", "8081/tcp of admin", "docs/host.md"],
        )?;
    }

    // The installer has not run there, so the unit is missing.
    manage(&cluster, 0, "node update --availability active n3")?;
    wait_agent(&cluster, 2, true)?;
    wait_replicas(&cluster, 2)?;
    cluster.docker(2, &format!("run -d -p {PLAIN}:80 -l portolan.allow=192.0.2.1 web:green"))?;
    let missing = "portolan-boot.service is not installed";
    wait_printed(&cluster, 2, "problems", &[missing, "on a manager to install the unit"])?;
    sh(cluster.engine(2)?, "mkdir /run/snap.docker")?;
    wait_printed(&cluster, 2, "problems", &[missing, "install the unit by hand"])?;
    sh(cluster.engine(2)?, "rmdir /run/snap.docker")?;

    gives_ports_back(&cluster, 2)?;
    cluster.reboot_swarm_node(2)?;
    cluster.docker(2, "system prune -af")?;
    cluster.docker(2, &format!("image inspect {IMAGE}"))?;

    cluster.docker(2, &format!("rm -f {}", cluster.docker(2, "ps -aq")?))?;
    cluster.docker(2, &format!("rmi {IMAGE}"))?;
    manage(&cluster, 0, "node update --availability active n3")?;
    wait_printed(&cluster, 0, "problems", &["it has been down", "Swarm cannot start its agent"])?;
    wait_until(PATIENCE, "n3 no longer counts as drained", || {
        Ok((!metrics(&cluster, 0)?.contains("\nportolan_cluster_drained_node")).then_some(()))
    })
}

/// Drains a node. Unless Docker has opened the port, a listener stands in for Swarm's mesh, because the fast path gives
/// way to both at the same time.
fn gives_ports_back(cluster: &Cluster, node: usize) -> Result<()> {
    drain(cluster, node)?;
    let ended = Instant::now();
    let listeners = sh(cluster.engine(node)?, &format!("ss -Hltnp sport {WEB}"))?;
    let is_dockers = listeners.contains("docker");
    let stand_in = || portolan_e2e::answers::whoami_server(cluster.node(node), "mesh", WEB);
    let _mesh = (!is_dockers).then(stand_in).transpose()?;

    let port = cluster.node(node).at(WEB).to_string();
    let client = format!("client: {}:", cluster.client.ipv4());
    wait_until(PATIENCE, "the mesh gets the clients", || {
        let answer = http_get(&cluster.client, &port);
        let has_given_way = match (is_dockers, portolan_testbed::Engine::has_balancer()) {
            (false, _) => answer?.body.contains("mesh"),
            (true, true) => !answer?.body.contains(&client),
            (true, false) => answer.is_err(),
        };
        Ok(has_given_way.then_some(()))
    })?;
    ensure!(ended.elapsed() < Duration::from_secs(10), "{:?}", ended.elapsed());
    Ok(())
}
