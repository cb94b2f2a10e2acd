//! The README's two commands on a manager without Rust.
//!
//! The nodes reach no registry. The base image is a stand-in: Debian's packages, this machine's toolchain, and its crates.

use std::{env, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    installation::{self, IMAGE, deploy, sh},
    manual::example,
};
use portolan_testbed::{Engine, Output, http_get, output_within, wait_until};

const BUILD_TIMEOUT: Duration = Duration::from_hours(1);

/// Imports the Debian system `$1` with the toolchain and the crates as the image `$2`.
const IMPORT: &str = r#"
set -e
crates=${CARGO_HOME:-$HOME/.cargo} toolchain=$(rustc --print sysroot)
mkdir /run/base
mount --bind "$1" /run/base
mkdir -p /run/base/opt/rust /run/base/opt/cargo/registry
mount --bind "$toolchain" /run/base/opt/rust
mount --bind "$crates/registry" /run/base/opt/cargo/registry
# A mirror's crates are stored under its name.
[ ! -e "$crates/config.toml" ] || cp "$crates/config.toml" /run/base/opt/cargo
tar -c -C /run/base --exclude=./opt/rust/share/doc/rust/html --exclude=./opt/cargo/registry/src . |
    docker import -c 'ENV PATH=/opt/rust/bin:/usr/sbin:/usr/bin CARGO_HOME=/opt/cargo CARGO_NET_OFFLINE=true' - "$2"
"#;

/// Runs a line in the copy of the checkout, as a user whose `PATH` has no Rust.
fn type_in(engine: &Engine, docker_host: &str, line: &str) -> Result<Output> {
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(env::split_paths(&path).filter(|dir| !dir.join("cargo").exists()))?;
    let line = format!("cd {}/checkout && {line}", engine.dir().display());

    let mut command = engine.command("sh");
    command.env_clear().env("PATH", path).env("HOME", engine.dir()).env("DOCKER_HOST", docker_host);
    output_within(command.args(["-c", &line]), BUILD_TIMEOUT)
}

/// Describes an image by its settings and the names of its files.
fn describe(engine: &Engine, image: &str) -> Result<String> {
    let settings = "{{.Config.Env}} {{.Config.Entrypoint}} {{.Config.Cmd}}";
    let files = format!(
        "docker export $(docker create {image}) | tar -t | grep -E '^(bin|var|usr)/' | sort"
    );
    sh(engine, &format!("docker inspect -f '{settings}' {image} && {files}"))
}

#[test]
#[ignore = "makes an optimised build: `make test-dockerfile` runs it"]
fn a_manager_without_rust_builds_and_installs_portolan() -> Result<()> {
    let cluster = Cluster::prepare("dfile", Options::nodes(2).on(Machines::Swarm))?;
    let (manager, worker) = (cluster.engine(0)?, cluster.engine(1)?);
    [manager, worker].into_iter().try_for_each(installation::prepare)?;
    let _sshd = installation::start_sshd(manager, &[worker])?;
    cluster.load_images()?;
    cluster.docker(0, "service create -d --no-resolve-image --name web -p 8080:80 web:blue")?;

    let root = deploy("..");
    let dockerfile = fs::read_to_string(root.join("Dockerfile"))?;
    let base = dockerfile.lines().find_map(|line| line.strip_prefix("FROM ")?.split(' ').next());
    let base = base.context("no base image")?;
    let system = env::var("PORTOLAN_TEST_BASE").context("run `make test-dockerfile`")?;
    fs::write(manager.dir().join("import"), IMPORT)?;
    let (root, dir) = (root.display(), manager.dir());
    let dir = dir.display();
    sh(manager, &format!("cd {root} && sh {dir}/import {system} {base}"))?;
    sh(
        manager,
        &format!(
            "mkdir {dir}/checkout && tar -cC {root} --exclude=target . | tar -xC {dir}/checkout"
        ),
    )?;

    let refusal = type_in(manager, "unix:///run/none.sock", "make image")?;
    ensure!(refusal.stderr.contains("Cannot reach a Docker engine"), "{}", refusal.stderr);
    for line in example("../README.md", "make image")?.lines() {
        type_in(manager, "unix:///run/docker.sock", line.trim_start_matches("$ "))?.success()?;
    }

    for node in 0..2 {
        wait_until(PATIENCE, "the task sees the client's address", || {
            let answer = http_get(&cluster.client, &cluster.node(node).at(8080).to_string())?.body;
            ensure!(answer.contains(&format!("client: {}:", cluster.client.ipv4())), "{answer}");
            Ok(Some(()))
        })?;
    }

    let built = describe(manager, IMAGE)?;
    installation::load(manager, &installation::pack(manager)?)?;
    let packed = describe(manager, IMAGE)?;
    ensure!(built.contains("bin/portolan\n") && built.contains("bin/nft\n"), "{built}");
    ensure!(built == packed, "the Dockerfile's image:\n{built}\nthe packed one:\n{packed}");
    Ok(())
}
