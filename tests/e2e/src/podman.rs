//! Podman on a node, which agents follow through its Docker-compatible API.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use portolan_testbed::{Node, Process, output_within, require, wait_until};

use crate::{Cluster, PATIENCE};

/// Some test machines allow no higher limits, and have cgroups that crun refuses.
const CONFIG: &str = r#"
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
runtime = "runc"
helper_binaries_dir = ["/usr/lib/podman", "/usr/libexec/podman", "/usr/bin"]
"#;

/// Runs a command as the user `nobody`, who gets a range of ids, a device for pasta, and access to Podman's files.
const AS_USER: &str = r#"
set -e
mount -t tmpfs tmpfs /run
mkdir -p /run/podman-files /run/user/65534
mount --bind "$(dirname "$(command -v podman)")/.." /run/podman-files
mknod -m 666 /run/tun c 10 200
mount -o remount,dev /run
mount --bind /run/tun /dev/net/tun
echo nobody:100000:65536 >/run/ids
mount --bind /run/ids /etc/subuid
mount --bind /run/ids /etc/subgid
chown -R nobody "$HOME" /run/user/65534
cd "$HOME"
PATH=/run/podman-files/bin:/usr/sbin:/usr/bin:/sbin:/bin XDG_RUNTIME_DIR=/run/user/65534 \
    exec setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
"#;

/// Podman with its own images, containers and networks. Drop removes them. The image `web` has the tests' server.
pub struct Podman {
    dir: PathBuf,
    /// The process that serves the API.
    service: Process,
    /// The command that started it.
    command: Command,
}

impl Podman {
    /// Starts Podman with its files in a new directory, whose path has to be short.
    pub fn start(node: &Node, dir: &Path) -> Result<Self> {
        Self::serve(node, dir, node.command("podman"), &dir.join("run"))
    }

    /// Starts Podman for a user. Everybody must be able to reach `dir`.
    pub fn rootless(node: &Node, dir: &Path) -> Result<Self> {
        require(&["pasta", "newuidmap"])?;
        let mut command = node.command("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c", AS_USER, "sh", "podman"]);
        command.env("HOME", dir);
        Self::serve(node, dir, command, Path::new("/run/user/65534/containers"))
    }

    fn serve(node: &Node, dir: &Path, mut podman: Command, run: &Path) -> Result<Self> {
        require(&["podman", "runc", "busybox"])?;
        fs::create_dir_all(dir.join("image/bin"))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
        fs::write(dir.join("containers.conf"), CONFIG)?;
        podman.env("CONTAINERS_CONF", dir.join("containers.conf")).arg("--runroot").arg(run);
        for (flag, name) in
            [("--root", "root"), ("--tmpdir", "tmp"), ("--network-config-dir", "networks")]
        {
            podman.arg(flag).arg(dir.join(name));
        }
        podman.args([
            "--storage-driver",
            "vfs",
            "--cgroup-manager",
            "cgroupfs",
            "--events-backend",
            "file",
        ]);
        podman.args(["system", "service", "--time=0", &url(dir)]);
        let service = node.spawn(&mut podman)?;
        let podman = Self { dir: dir.to_owned(), service, command: podman };
        podman.wait_for_socket()?;
        podman.import(Path::new(Cluster::WEB_SERVER), "web")?;
        Ok(podman)
    }

    /// Restarts the process that serves the API. The containers keep running.
    pub fn restart(&mut self, node: &Node) -> Result<()> {
        self.service.terminate(PATIENCE)?;
        let socket = Self::socket(&self.dir);
        if socket.exists() {
            fs::remove_file(socket)?;
        }

        self.service = node.spawn(&mut self.command)?;
        self.wait_for_socket()
    }

    fn wait_for_socket(&self) -> Result<()> {
        wait_until(PATIENCE, "Podman serves its API", || {
            ensure!(Self::socket(&self.dir).exists(), "{}", self.service.log_tail());
            Ok(Some(()))
        })
    }

    /// Creates an image with a static program and busybox, both in `/bin`.
    pub fn import(&self, program: &Path, name: &str) -> Result<()> {
        let script = format!(
            "cp {} $(command -v busybox) image/bin && tar -C image -cf image.tar .",
            program.display()
        );
        let mut pack = Command::new("sh");
        output_within(pack.current_dir(&self.dir).args(["-c", &script]), PATIENCE)?.success()?;

        let command = program.file_name().context("no file name")?.display();
        self.run(&format!(r#"import -q -c CMD=["/bin/{command}"] image.tar {name}"#)).map(drop)
    }

    /// Returns the socket of the Podman that has its files in a directory.
    pub fn socket(dir: &Path) -> PathBuf {
        dir.join("podman.sock")
    }

    /// Runs `podman` in its directory with the arguments in a line, and returns what it prints.
    pub fn run(&self, line: &str) -> Result<String> {
        let mut command = Command::new("podman");
        command
            .current_dir(&self.dir)
            .args(["--url", &url(&self.dir)])
            .args(crate::cluster::words(line));
        let output = output_within(&mut command, PATIENCE)?.success();
        Ok(output.with_context(|| self.service.log_tail())?.stdout.trim().to_owned())
    }
}

fn url(dir: &Path) -> String {
    format!("unix://{}", Podman::socket(dir).display())
}

impl Drop for Podman {
    fn drop(&mut self) {
        self.run("pod rm -fa -t 0").ok();
        self.run("rm -fa -t 0").ok();
    }
}
