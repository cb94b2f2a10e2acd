//! Nodes on which `portolan swarm` installs Portolan: their mounts, the image, a registry and sshd.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use portolan_testbed::{Engine, Output, Process, binary, output_within, require};
use serde_json::Value;

use crate::{Cluster, Machines, Options, Plane};

/// The name under which `make image` loads the image.
pub const IMAGE: &str = concat!("portolan:", env!("CARGO_PKG_VERSION"));
/// The beginning of the command that needs nothing but Docker.
pub const DOCKER_RUN: &str = "docker run --rm -v /var/run/docker.sock:/var/run/docker.sock";
/// The address of the registry on every node. Docker accepts plain HTTP only from the node itself.
pub const REGISTRY: &str = "127.0.0.1:5000";
/// The maximum time of a command. An upgrade takes 10 s for each node, and emulated machines are slow.
pub(crate) const COMMAND: Duration = Duration::from_mins(10);

/// Returns the path of a file in `deploy`.
pub fn deploy(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy").join(file)
}

/// Creates a Swarm of three nodes with the tests' images. Only the manager has Portolan's.
pub fn swarm(prefix: &str) -> Result<Cluster> {
    let options = Options::nodes(3).on(Machines::Swarm).plane(Plane::Ebpf);
    let cluster = Cluster::prepare(prefix, options)?;
    cluster.load_images()?;
    for node in 0..cluster.len() {
        // Give each node a second address. The service is the same for all nodes, so it cannot say which address to use.
        let second = format!("192.0.2.{}/24", node + 1);
        cluster.node(node).run(["ip", "address", "add", &second, "dev", "eth0"])?;
        prepare(cluster.engine(node)?)?;
    }
    let manager = cluster.engine(0)?;
    load(manager, &pack(manager)?)?;
    Ok(cluster)
}

/// Like [`swarm`], and installs Portolan without encryption, which not every kernel has.
pub fn installed_swarm(prefix: &str) -> Result<Cluster> {
    let cluster = swarm(prefix)?;
    let tar = pack(cluster.engine(0)?)?;
    (1..cluster.len()).try_for_each(|node| load(cluster.engine(node)?, &tar))?;
    sh(cluster.engine(0)?, "$PORTOLAN swarm install --no-encryption")?;
    Ok(cluster)
}

/// Runs `portolan WORDS --format json` against the agent that is a service on a node.
pub fn ask(engine: &Engine, words: &str) -> Result<Value> {
    Ok(serde_json::from_str(&sh(engine, &format!("$PORTOLAN {words} --format json"))?)?)
}

/// Gives a node shared mounts and the BPF file system, as systemd does, and a `/usr/local/bin` of its own.
///
/// Docker checks the first mount at `/run`, which is the machine's own if it has one.
pub fn prepare(engine: &Engine) -> Result<()> {
    let script = "mount --make-rshared / && mount -t bpf bpf /sys/fs/bpf && mkdir /run/upper /run/work && \
        mount -t overlay -o lowerdir=/usr/local/bin,upperdir=/run/upper,workdir=/run/work bin /usr/local/bin && \
        rm -f /usr/local/bin/portolan /usr/local/bin/.portolan.sha256";
    sh(engine, script).map(drop)
}

/// Packs the program under test as [`IMAGE`], and returns the file, which is in the engine's directory. A virtual machine
/// gets the file from its host, by `PORTOLAN_IMAGE`.
pub fn pack(engine: &Engine) -> Result<PathBuf> {
    if let Some(tar) = env::var_os("PORTOLAN_IMAGE") {
        return Ok(tar.into());
    }
    let tar = engine.dir().join("portolan.tar");
    if tar.exists() {
        return Ok(tar);
    }
    let mut pack = Command::new(deploy("image"));
    output_within(pack.arg(binary()?).arg(IMAGE).arg(&tar), COMMAND)?.success()?;
    Ok(tar)
}

/// Loads a file of [`pack`] into an engine.
pub fn load(engine: &Engine, tar: &Path) -> Result<()> {
    sh(engine, &format!("docker load -i {}", tar.display())).map(drop)
}

/// Runs a line of the shell on a node, with any exit status. `$PORTOLAN` is the program under test.
pub fn try_sh(engine: &Engine, line: &str) -> Result<Output> {
    let mut shell = engine.command("sh");
    shell.env("PORTOLAN", binary()?).env("DOCKER_HOST", "unix:///run/docker.sock");
    shell.env("DOCKER_CONFIG", engine.dir().join("docker"));
    output_within(shell.args(["-c", line]), COMMAND)
}

/// Like [`try_sh`], for a line that has to succeed. Returns its output.
pub fn sh(engine: &Engine, line: &str) -> Result<String> {
    Ok(try_sh(engine, line)?.success()?.stdout)
}

/// Like [`try_sh`], for a line that has to exit with 1. Returns both outputs.
pub fn refused(engine: &Engine, line: &str) -> Result<String> {
    let output = try_sh(engine, line)?;
    let printed = output.stdout + &output.stderr;
    ensure!(output.status.code() == Some(1), "{line}: {}\n{printed}", output.status);
    Ok(printed)
}

/// Checks that a node has nothing of Portolan, except its image and the container of the last job.
pub fn is_clean(engine: &Engine) -> Result<()> {
    let list = "ip -br link | cut -d' ' -f1; ip -o address; nft list tables; iptables-save; docker volume ls -q; \
        docker ps --format '{{.Names}}'; docker service ls 2>/dev/null; docker secret ls 2>/dev/null; \
        docker ps -f status=exited -f name=portolan_check --format '{{.Names}}'; \
        ls -A /run /sys/fs/bpf /usr/local/bin";
    let all = sh(engine, list)?;
    let is_ours = |line: &&str| {
        line.to_lowercase().contains("portolan")
            || ["ptbr", "ptv", "ptg"].iter().any(|link| line.contains(link))
    };
    let left: Vec<&str> = all.lines().filter(is_ours).collect();
    ensure!(left.is_empty(), "left on {}: {left:#?}", engine.node().label());
    Ok(())
}

/// Starts a registry at [`REGISTRY`] of each node. All have the same images. `users` are the lines of an htpasswd file,
/// or empty for a public registry.
pub fn start_registry(engines: &[&Engine], users: &str) -> Result<Vec<Process>> {
    require(&["docker-registry"])?;
    let Some(dir) = engines.first().map(|engine| engine.dir()) else { return Ok(Vec::new()) };
    let shown = dir.display();
    fs::write(dir.join("users"), users)?;
    let auth = format!("auth: {{htpasswd: {{realm: test, path: {shown}/users}}}}");
    let config = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {shown}/registry}}}}\nhttp: {{addr: '{REGISTRY}'}}\n{}\n",
        if users.is_empty() { "" } else { &auth }
    );
    fs::write(dir.join("registry.yml"), config)?;
    let start = |engine: &&Engine| {
        let mut serve = engine.command("docker-registry");
        engine.spawn(serve.arg("serve").arg(dir.join("registry.yml")))?.listening(5000)
    };
    engines.iter().map(start).collect()
}

/// Starts sshd on some nodes, and lets root of the node `client` log in there with a key made for the test.
pub fn start_sshd(client: &Engine, servers: &[&Engine]) -> Result<Vec<Process>> {
    require(&["ssh", "ssh-keygen", "/usr/sbin/sshd"])?;
    let dir = client.dir();
    let dir = dir.display();
    let keys = format!(
        "cd {dir} && ssh-keygen -q -t ed25519 -N '' -f host && ssh-keygen -q -t ed25519 -N '' -f user && \
         echo \"* $(cat host.pub)\" >known && \
         printf '%s\\n' 'IdentityFile {dir}/user' 'IdentitiesOnly yes' 'IdentityAgent none' \
             'UserKnownHostsFile {dir}/known' >ssh_config && \
         chmod 644 ssh_config && mount --bind ssh_config /etc/ssh/ssh_config"
    );
    sh(client, &keys)?;
    let start = |engine: &&Engine| {
        sh(engine, "mkdir -p /run/sshd")?;
        let mut sshd = engine.command("/usr/sbin/sshd");
        sshd.args(["-D", "-e", "-f", "/dev/null", "-h", &format!("{dir}/host")]);
        sshd.args(["-o", &format!("AuthorizedKeysFile={dir}/user.pub"), "-o", "StrictModes=no"]);
        sshd.args(["-o", "PidFile=none", "-o", "UsePAM=yes"]);
        engine.spawn(&mut sshd)?.listening(22)
    };
    servers.iter().map(start).collect()
}
