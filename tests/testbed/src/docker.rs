//! Docker engines on the nodes of a lab. Each has its own mounts, network and host name.

mod cgroup;
mod image;

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::net::Ipv4Addr;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::process::{Output, Process, output_within};
use crate::programs::require;
use crate::{Lab, Node, wait_until};

const START: Duration = Duration::from_secs(20);
const STOP: Duration = Duration::from_secs(30);
const COMMAND: Duration = Duration::from_secs(30);

/// The variable that gives all engines a `--firewall-backend`.
const FIREWALL: &str = "PORTOLAN_TEST_FIREWALL";

const CONTAINERD_PID: &str = "/run/docker/containerd/containerd.pid";

/// A shell script that prepares the mounts of an engine.
///
/// Each engine has its own `/run` and `/var/lib/docker`. Otherwise engines would share their sockets and
/// `/var/lib/docker/network`. `/sys/fs/cgroup` remains the machine's. `/run` is a shared mount, as with systemd. DNS
/// lookups fail at once, because no server listens. Otherwise each service would wait for a registry.
const MOUNTS: &str = "\
set -e
mount --make-rprivate /
mount -t tmpfs tmpfs /run
mount --make-shared /run
mkdir -p /run/lock /run/docker/plugins /var/lib/docker /etc/docker
mount --bind \"$1/etc\" /etc/docker
mount --bind \"$1/lib\" /var/lib/docker
mount --bind \"$1/resolv.conf\" /etc/resolv.conf
touch \"$1/mounted\"
exec sleep infinity
";

/// A Docker engine on a node of a lab. Drop removes its containers, files and mounts.
///
/// The engine uses no registry. Its only image is [`Engine::IMAGE`] with busybox, which has the same id on all engines.
#[derive(Debug)]
pub struct Engine {
    // Dropped in this order.
    daemon: Option<Process>,
    containers: cgroup::Parent,
    holder: Process,
    node: Node,
    dir: tempfile::TempDir,
    /// The host name of the next start, if it is not the node's.
    host_name: Option<String>,
}

impl Engine {
    /// An image of busybox, with all its commands in `/bin`.
    pub const IMAGE: &str = "busybox:testbed";

    /// Returns true if the engines have the `nftables` back end, as with `make test-docker TEST_FIREWALL=nftables`.
    pub fn uses_nftables() -> bool {
        env::var_os(FIREWALL).is_some_and(|name| name == "nftables")
    }

    /// Returns true if Swarm's own mesh and virtual addresses work on this machine.
    pub fn has_balancer() -> bool {
        Self::uses_nftables() || Path::new("/proc/net/ip_vs").exists()
    }

    /// Starts an engine on a node. Waits until it answers.
    ///
    /// # Errors
    /// Names missing requirements: root, dockerd, iptables and a static busybox.
    pub fn start(node: Node) -> Result<Self> {
        require(&["dockerd", "docker", "busybox", "iptables", "nsenter", "unshare"])?;
        let dir = tempfile::Builder::new().prefix(&format!("{}-", node.name())).tempdir()?;
        for sub in ["etc", "lib", "data", "config", "files"] {
            fs::create_dir(dir.path().join(sub))?;
        }
        // The node itself, where no DNS server listens.
        fs::write(dir.path().join("resolv.conf"), "nameserver 127.0.0.1\n")?;
        let mut mounts = node.command("unshare");
        mounts.args(["--mount", "--propagation", "private", "sh", "-c", MOUNTS, "sh"]);
        let holder = node.spawn(mounts.arg(dir.path()))?;
        let mounted = dir.path().join("mounted");
        wait_until(START, "the engine's mounts are made", || {
            ensure!(holder.is_running(), "{}", holder.log_tail());
            Ok(mounted.exists().then_some(()))
        })?;
        let mut engine = Self {
            daemon: None,
            containers: cgroup::Parent::new(node.name())?,
            holder,
            dir,
            node,
            host_name: None,
        };
        engine.start_again()?;
        Self::load(&[&engine], &[], &[(Self::IMAGE, r#"{"Cmd":["/bin/sh"]}"#)])?;
        Ok(engine)
    }

    /// Starts this many engines on new nodes `n1`, `n2` and so on.
    pub fn start_many(lab: &Lab, engines: u32) -> Result<Vec<Self>> {
        let nodes: Vec<Node> =
            (1..=engines).map(|number| lab.node(&format!("n{number}"))).collect::<Result<_>>()?;
        for_each(nodes, Self::start)
    }

    /// Returns the engine's node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the socket of the engine's API. All processes of the machine can reach it.
    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("docker.sock")
    }

    /// Returns a directory for files of programs on the node. Its path is the same for all processes of the machine,
    /// but only programs with the engine's mounts see what is mounted there. It is removed with the engine.
    pub fn dir(&self) -> PathBuf {
        self.dir.path().join("files")
    }

    /// Returns a command that runs on the node with the engine's mounts. There the engine's paths of network namespaces
    /// are valid, and `/run/docker.sock` is the engine's socket.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.node.command("nsenter");
        command.arg(format!("--mount=/proc/{}/ns/mnt", self.holder.pid()));
        command.arg("--").arg(program);
        command
    }

    /// Starts a command from [`Engine::command`] in the background.
    pub fn spawn(&self, command: &mut Command) -> Result<Process> {
        self.node.spawn(command)
    }

    /// Runs `docker` with these arguments. Returns its output without the final newline.
    ///
    /// # Errors
    /// Fails if the command fails or takes more than 30 s. The error contains the command's output.
    pub fn docker(&self, words: &[&str]) -> Result<String> {
        let output = self.docker_output(words)?.success()?;
        Ok(output.stdout.trim_end().to_owned())
    }

    /// Like [`Engine::docker`], with any exit status.
    pub fn docker_output(&self, words: &[&str]) -> Result<Output> {
        let mut command = Command::new("docker");
        command
            .env("DOCKER_HOST", format!("unix://{}", self.socket().display()))
            .env("DOCKER_CONFIG", self.dir.path().join("config"))
            .args(words);
        output_within(&mut command, COMMAND)
    }

    /// Loads images into engines. Each image has a name and the JSON of its `config` (OCI image configuration). All
    /// contain busybox and these programs with their libraries, in `/bin`.
    pub fn load(engines: &[&Self], programs: &[&Path], images: &[(&str, &str)]) -> Result<()> {
        let dir = tempfile::tempdir()?;
        let packed = image::pack(dir.path(), programs, images)?;
        for_each(engines, |engine| {
            engine.docker(&["load", "-q", "-i", &packed.to_string_lossy()])
        })?;
        Ok(())
    }

    /// Creates a service from [`Engine::IMAGE`] and returns its id. `options` are those of `docker service create`.
    /// Waits neither for a registry nor for the tasks.
    pub fn create_service(&self, name: &str, options: &[&str], program: &[&str]) -> Result<String> {
        let mut words = vec!["service", "create", "-d", "-q", "--no-resolve-image", "--name", name];
        words.extend(options);
        // Use the image's id: Docker would look up a name in a registry.
        let image = image::identity(self)?;
        words.push(&image);
        words.extend(program);
        self.docker(&words)
    }

    /// Initialises a Swarm with the node's address. Returns the workers' join token.
    pub fn init_swarm(&self) -> Result<String> {
        let address = self.node.ipv4().to_string();
        // Labs do not use this range.
        self.docker(&[
            "swarm",
            "init",
            "--advertise-addr",
            &address,
            "--default-addr-pool",
            "10.96.0.0/12",
        ])?;
        self.docker(&["swarm", "join-token", "-q", "worker"])
    }

    /// Joins the Swarm of the manager with this address.
    pub fn join_swarm(&self, token: &str, manager: Ipv4Addr) -> Result<()> {
        let address = self.node.ipv4().to_string();
        let manager = format!("{manager}:2377");
        self.docker(&["swarm", "join", "--advertise-addr", &address, "--token", token, &manager])?;
        Ok(())
    }

    /// Stops the engine with SIGTERM, as a restart of its unit does. It stops its containers.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        let mut daemon = self.daemon.take().context("the engine does not run")?;
        daemon.terminate(STOP)
    }

    /// Kills the engine. Its containers continue.
    pub fn kill(&mut self) -> Result<ExitStatus> {
        let mut daemon = self.daemon.take().context("the engine does not run")?;
        let status = daemon.kill()?;
        // The kernel kills containerd together with dockerd. If the machine's first process does not reap orphans, the
        // next dockerd would believe that the dead containerd is still running.
        let mut read = self.command("cat");
        let pid = output_within(read.arg(CONTAINERD_PID), COMMAND)?.success()?;
        let pid = pid.stdout.trim().to_owned();
        wait_until(STOP, "containerd has ended", || Ok(has_ended(&pid).then_some(())))?;
        output_within(self.command("rm").args(["-f", CONTAINERD_PID]), COMMAND)?.success()?;
        Ok(status)
    }

    /// Sets the host name that the engine and its containers on the node's network have from its next start on.
    pub fn rename(&mut self, host_name: &str) {
        self.host_name = Some(host_name.to_owned());
    }

    /// Starts the engine after [`Engine::stop`] or [`Engine::kill`]. Waits until it answers.
    pub fn start_again(&mut self) -> Result<()> {
        self.start_unshared(&[])
    }

    /// Like [`Engine::start_again`], in a mount namespace of its own, as Ubuntu's snap has.
    pub fn start_with_own_mounts(&mut self) -> Result<()> {
        self.start_unshared(&["--mount", "--propagation", "slave"])
    }

    fn start_unshared(&mut self, options: &[&str]) -> Result<()> {
        ensure!(self.daemon.is_none(), "the engine runs");
        let host = |path: &Path| format!("unix://{}", path.display());
        let mut command = self.command("unshare");
        let name = self.host_name.as_deref().unwrap_or(self.node.label());
        command.args(options).args([
            "--uts",
            "sh",
            "-c",
            "echo \"$0\" >/proc/sys/kernel/hostname && exec dockerd \"$@\"",
            name,
        ]);
        command
            .arg("--data-root")
            .arg(self.dir.path().join("data"))
            .args(["--exec-root", "/run/docker", "--pidfile", "/run/docker.pid"])
            .args(["-H", &host(&self.socket()), "-H", "unix:///run/docker.sock"])
            // With systemd's driver, the containers would be in a slice of the machine.
            .args(["--exec-opt", "native.cgroupdriver=cgroupfs"])
            .args(["--cgroup-parent", &self.containers.path()])
            // dockerd starts itself several times for each container. Collecting garbage would be a quarter of that.
            .env("GOGC", "400");
        if Self::uses_nftables() {
            self.select_nftables(&mut command)?;
        }
        let daemon = self.node.spawn(&mut command)?;
        wait_until(START, "the engine answers", || {
            if !daemon.is_running() {
                return Ok(Some(false));
            }
            let answer = self.docker_output(&["version", "--format", "{{.Server.Version}}"])?;
            Ok(answer.success().is_ok().then_some(true))
        })
        .and_then(|answers| answers.then_some(()).context("dockerd has ended"))
        .map_err(|error| error.context(daemon.log_tail()))?;
        self.daemon = Some(daemon);
        Ok(())
    }

    fn select_nftables(&self, dockerd: &mut Command) -> Result<()> {
        // This back end leaves forwarding to the operator.
        self.node.set_sysctl("net.ipv4.ip_forward", "1")?;
        self.node.set_sysctl("net.ipv6.conf.all.forwarding", "1")?;
        dockerd.args(["--firewall-backend", "nftables"]);
        Ok(())
    }

    /// Returns the end of the engine's log.
    pub fn log_tail(&self) -> String {
        self.daemon.as_ref().map_or_else(String::new, Process::log_tail)
    }
}

/// Returns true if the process does not exist or is a zombie (`proc_pid_stat(5)`, field 3).
fn has_ended(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(')').map(|(_, fields)| fields.trim_start());
    state.is_none_or(|fields| fields.starts_with(['Z', 'X']))
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Plugins do not run in the engine's cgroup, and continue when the engine is killed.
        let plugins = self.docker(&["plugin", "ls", "--quiet"]);
        for plugin in plugins.unwrap_or_default().lines() {
            self.docker(&["plugin", "disable", "--force", plugin]).ok();
        }
        // Kill the engine first, so that it restarts no container. The next start of an engine removes what remains.
        // Mounts disappear with the last process that uses them.
        drop(self.daemon.take());
        self.containers.remove().ok();
    }
}

/// Several engines in one Swarm. The first one is the manager.
#[derive(Debug)]
pub struct Swarm {
    /// The engines, on the nodes `n1`, `n2` and so on.
    pub engines: Vec<Engine>,
}

impl Swarm {
    /// Starts this many engines on new nodes of a lab and joins them. Takes some seconds.
    pub fn start(lab: &Lab, engines: u32) -> Result<Self> {
        let swarm = Self { engines: Engine::start_many(lab, engines)? };
        let manager = swarm.manager()?;
        let token = manager.init_swarm()?;
        for worker in swarm.engines.iter().skip(1) {
            worker.join_swarm(&token, manager.node().ipv4())?;
        }
        Ok(swarm)
    }

    /// Returns the manager's engine.
    pub fn manager(&self) -> Result<&Engine> {
        self.engines.first().context("a Swarm has an engine")
    }
}

/// Calls a function for all items in parallel. Returns the results in the items' order.
fn for_each<T: Send, R: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let work = &work;
    thread::scope(|scope| {
        let all = all.into_iter();
        let started: Vec<_> = all.map(|one| scope.spawn(move || work(one))).collect();
        let ends =
            started.into_iter().map(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)));
        ends.collect()
    })
}
