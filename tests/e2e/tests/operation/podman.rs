//! Podman, which agents follow through its Docker-compatible API.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use portolan_e2e::{Cluster, Options, PATIENCE, Plane};
use portolan_testbed::{Node, Process, Protocol, output_within, require, wait_until};

/// The program in the image, see `images/web.rs`.
const WEB: &str = concat!(env!("OUT_DIR"), "/web");

/// Some test machines allow no higher limits, and have cgroups that crun refuses.
const CONFIG: &str = r#"
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
runtime = "runc"
"#;

/// Podman on a node, with its own images, containers and networks. Drop removes them.
struct Podman<'a> {
    node: &'a Node,
    dir: PathBuf,
    /// The process that serves the API.
    service: Option<Process>,
}

impl<'a> Podman<'a> {
    fn start(node: &'a Node, dir: PathBuf) -> Result<Self> {
        require(&["podman", "runc", "busybox"])?;
        fs::create_dir_all(dir.join("image/bin"))?;
        fs::write(dir.join("containers.conf"), CONFIG)?;
        let mut copy = Command::new("sh");
        copy.arg("-c").arg(format!("cp {WEB} $(command -v busybox) {}/image/bin", dir.display()));
        output_within(&mut copy, PATIENCE)?.success()?;
        let mut podman = Self { node, dir, service: None };
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(podman.dir.join("image")).args(["-c", "."]);
        let image = podman.dir.join("image.tar");
        output_within(tar.arg("-f").arg(&image), PATIENCE)?.success()?;
        podman.run(&[
            "import",
            "-q",
            "-c",
            "CMD=[\"/bin/web\"]",
            &image.to_string_lossy(),
            "web",
        ])?;
        let mut serve = podman.command();
        serve.args(["system", "service", "--time=0"]);
        serve.arg(format!("unix://{}", podman.socket().display()));
        podman.service = Some(node.spawn(&mut serve)?);
        wait_until(PATIENCE, "Podman serves its API", || {
            Ok(podman.socket().exists().then_some(()))
        })?;
        Ok(podman)
    }

    fn socket(&self) -> PathBuf {
        self.dir.join("podman.sock")
    }

    fn command(&self) -> Command {
        let mut command = self.node.command("podman");
        command.env("CONTAINERS_CONF", self.dir.join("containers.conf"));
        for (flag, value) in [
            ("--root", "root"),
            ("--runroot", "run"),
            ("--tmpdir", "tmp"),
            ("--network-config-dir", "networks"),
        ] {
            command.arg(flag).arg(self.dir.join(value));
        }
        command.args(["--storage-driver", "vfs", "--cgroup-manager", "cgroupfs"]);
        command
    }

    /// Runs `podman` with these arguments, and returns what it prints.
    fn run(&self, words: &[&str]) -> Result<String> {
        let output = output_within(self.command().args(words), PATIENCE)?.success()?;
        Ok(output.stdout.trim().to_owned())
    }
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        self.run(&["pod", "rm", "-fa", "-t", "0"]).ok();
        self.run(&["rm", "-fa", "-t", "0"]).ok();
    }
}

#[test]
fn podmans_containers_and_pods_are_published_and_have_names() -> Result<()> {
    let mut cluster = Cluster::prepare("pod", Options::nodes(2).plane(Plane::Ebpf))?;
    for node in 0..2 {
        let socket = cluster.file(node, "p/podman.sock");
        cluster.start_agent_with(node, &["--docker", &socket.to_string_lossy()])?;
    }
    cluster.wait_ready()?;
    // Podman allows no paths that are much longer.
    let start = |node| Podman::start(cluster.node(node), cluster.file(node, "p"));
    let (first, second) = (start(0)?, start(1)?);

    let publish = "--label=portolan.publish=8080:80";
    let task = ["--label=portolan.service=web", publish, "--label=portolan.networks=app"];
    first.run(&[&["run", "-d", "--name=alone"][..], &task, &["web"]].concat())?;
    // A pod has a container of its own, which keeps the network namespace.
    let sleep = "--infra-command=/bin/busybox sleep 600";
    second.run(&["pod", "create", "--name=shop", "--infra-image=web", sleep])?;
    second.run(&[&["run", "-d", "--pod=shop"][..], &task, &["web"]].concat())?;
    cluster.wait_served("web", 2)?;
    for node in 0..2 {
        let seen = cluster.answers(cluster.node(node).at(8080), Protocol::Tcp, 4)?;
        ensure!(seen.len() == 2, "{seen:?}");
    }

    // Another container finds the service by its name.
    let client = ["--label=portolan.service=client", "--label=portolan.networks=app"];
    first.run(&[&["run", "-d", "--name=client"][..], &client, &["web"]].concat())?;
    let pid = first.run(&["inspect", "client", "-f", "{{.State.Pid}}"])?;
    let inside = |words: &[&str]| {
        cluster.node(0).output([&["nsenter", "-n", "-t", &pid][..], words].concat())
    };
    let address = wait_until(PATIENCE, "the name web has an address", || {
        let found = inside(&["dig", "+short", "+time=1", "+tries=1", "@169.254.77.53", "web"])?;
        let address = found.stdout.trim().to_owned();
        Ok(address.starts_with("10.").then_some(address))
    })?;
    inside(&["curl", "-sS", "--max-time", "3", &format!("http://{address}/")])?.success()?;

    // Podman reports the end. Otherwise the agent would notice it half a minute later.
    first.run(&["stop", "-t", "0", "alone"])?;
    let stopped = Instant::now();
    cluster.wait_served("web", 1)?;
    ensure!(stopped.elapsed() < Duration::from_secs(15), "{:?}", stopped.elapsed());
    Ok(())
}
