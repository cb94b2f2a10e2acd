//! A Swarm as tutorials build it: one manager and three workers, each a privileged container of one engine.

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{self, DOCKER_RUN, IMAGE, sh},
};
use portolan_testbed::{http_get, wait_until};

const NODES: [&str; 4] = ["manager", "worker1", "worker2", "worker3"];

/// Makes an image that is empty but for the links to `/usr`. Its containers mount the machine's programs.
const SKELETON: &str = "mkdir -p root/etc root/run root/tmp root/usr root/var/lib && ln -s ../run root/var/run && \
    for dir in bin sbin lib lib64; do ln -s usr/$dir root/$dir; done && \
    cp -a /etc/alternatives /etc/passwd /etc/group root/etc && \
    tar -C root -c . | docker import - dind";

/// The options that come closest to `--privileged` on a machine whose root lacks `CAP_SYS_RESOURCE`. Docker 20.10 asks for
/// all capabilities, and so cannot start a privileged container there.
const LESS_PRIVILEGED: &str = "--cap-add ALL --cap-drop SYS_RESOURCE --device-cgroup-rule 'a *:* rwm' \
    --security-opt seccomp=unconfined --security-opt systempaths=unconfined";

/// Starts an engine as the entry point of Docker's image `dind` does.
const DIND: &str = "mount --make-rshared / && \
    for dir in /sys $(findmnt -Rnlo TARGET /sys/fs/cgroup); do mount -o remount,bind,rw $dir; done && \
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then \
        mkdir /sys/fs/cgroup/init && echo 1 >/sys/fs/cgroup/init/cgroup.procs; \
    fi && exec dockerd";

#[test]
fn one_command_installs_portolan_on_a_swarm_of_containers() -> Result<()> {
    let cluster = Cluster::prepare("pl-dind", Options::nodes(1).on(Machines::Engines))?;
    cluster.load_images()?;
    let outer = cluster.engine(0)?;
    let (dir, tar) = (outer.dir(), installation::pack(outer)?);
    let (dir, tar) = (dir.display(), tar.display());
    sh(outer, &format!("cd {dir} && docker save -o web.tar web:blue && {SKELETON}"))?;
    let on = |node: &str, line: &str| sh(outer, &format!("docker exec {node} {line}"));
    let is_possible = sh(outer, "docker run --rm --privileged -v /usr:/usr:ro dind true").is_ok();
    let privileges = if is_possible { "--privileged" } else { LESS_PRIVILEGED };
    for node in NODES {
        let run = format!(
            "docker run -d {privileges} --name {node} --hostname {node} --dns 127.0.0.1 -v /usr:/usr:ro -v {dir}:{dir}:ro \
             --tmpfs /usr/local/bin:exec -v /var/lib/docker dind sh -c '{DIND}'"
        );
        sh(outer, &run)?;
    }
    let address = |node: &str| {
        outer.docker(&["inspect", "-f", "{{.NetworkSettings.Networks.bridge.IPAddress}}", node])
    };
    for node in NODES {
        wait_until(PATIENCE, format!("the engine of {node} answers"), || {
            on(node, "docker version").map(Some)
        })
        .with_context(|| sh(outer, &format!("docker logs {node} 2>&1")).unwrap_or_default())?;
        on(node, &format!("docker load -i {tar}"))?;
        on(node, &format!("docker load -i {dir}/web.tar"))?;
        if node == "manager" {
            on(node, "docker swarm init --default-addr-pool 10.96.0.0/12")?;
        } else {
            let token = on("manager", "docker swarm join-token -q worker")?;
            on(
                node,
                &format!("docker swarm join --token {} {}", token.trim(), address("manager")?),
            )?;
        }
    }
    on(
        "manager",
        "docker service create -d --no-resolve-image --name web --replicas 2 -p 8080:80 web:blue",
    )?;

    let printed = on("manager", &format!("{DOCKER_RUN} {IMAGE} swarm install"))?;
    println!("{printed}");
    ensure!(printed.contains("runs on 4 of 4 nodes"), "{printed}");
    let gateway = ["inspect", "-f", "{{.NetworkSettings.Networks.bridge.Gateway}}", "manager"];
    let client = format!("client: {}:", outer.docker(&gateway)?);
    for node in NODES {
        let at = format!("{}:8080", address(node)?);
        wait_until(PATIENCE, format!("a task behind {node} sees its client"), || {
            let answer = http_get(outer.node(), &at)?.body;
            ensure!(answer.contains(&client), "{answer}");
            Ok(Some(()))
        })?;
    }
    let status = on("manager", "portolan status")?;
    ensure!(status.contains("4 alive"), "{status}");

    on("manager", "portolan swarm uninstall")?;
    for node in NODES {
        let list =
            "sh -c 'ip -br link; nft list tables; docker volume ls -q; ls -A /run /usr/local/bin'";
        let left = on(node, list)?;
        ensure!(!left.contains("portolan") && !left.contains("ptvx"), "{node}: {left}");
    }
    Ok(())
}
