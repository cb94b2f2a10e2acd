//! This version beside the release 0.7, with which it does not work in one cluster.

use std::{env, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options,
    installation::{self, DOCKER_RUN, IMAGE, refused, sh},
};
use portolan_testbed::output_within;

fn path_in(variable: &str) -> Result<PathBuf> {
    env::var_os(variable).map(PathBuf::from).with_context(|| format!("{variable} is not set"))
}

#[test]
#[ignore = "needs the release 0.7: `make test-unsupported` builds it"]
fn an_agent_reports_an_old_member_and_goes_on() -> Result<()> {
    let mut cluster = Cluster::prepare("old", Options::nodes(2))?;
    cluster.install(0, &path_in("PORTOLAN_PREVIOUS")?)?;
    (0..2).try_for_each(|node| cluster.start_agent(node))?;
    cluster.wait_ready()?;
    cluster.wait_problem(1, "node n1: it runs version 0.7.")?;
    cluster.cli(1, &["identity", "on"])?;
    for command in [["identity", "restrict", "on"].as_slice(), &["encryption", "on"]] {
        let output = cluster.try_cli(1, command)?;
        let names_node = output.stderr.contains("node n1: its version is older than 0.8");
        ensure!(!output.status.success() && names_node, "{command:?}: {output:?}");
    }
    cluster.install(0, &portolan_testbed::binary()?)?;
    cluster.reload(0)?;
    cluster.wait_no_problem(1)
}

#[test]
#[ignore = "needs the release 0.7: `make test-unsupported` builds it"]
fn neither_installer_upgrades_an_old_swarm_and_the_new_one_removes_it() -> Result<()> {
    const OLD: &str = "portolan:previous";
    let cluster = Cluster::prepare("pl-old", Options::nodes(1).on(Machines::Swarm))?;
    let manager = cluster.engine(0)?;
    let old = manager.dir().join("previous.tar");
    let mut pack = Command::new(path_in("PORTOLAN_PREVIOUS_SOURCE")?.join("deploy/image"));
    pack.arg(path_in("PORTOLAN_PREVIOUS")?).arg(OLD).arg(&old);
    output_within(&mut pack, Duration::from_mins(2))?.success()?;
    installation::prepare(manager)?;
    for image in [old, installation::pack(manager)?] {
        installation::load(manager, &image)?;
    }
    let printed = refused(manager, &format!("{DOCKER_RUN} {IMAGE} swarm install --image {OLD}"))?;
    ensure!(printed.contains("installs only 0.8 and later"), "{printed}");
    sh(manager, &format!("{DOCKER_RUN} {OLD} swarm install"))?;
    let spec = || sh(manager, "docker service inspect -f '{{json .Spec}}' portolan_agent");
    let before = spec()?;
    let refuses = |installer: &str| {
        let printed =
            sh(manager, &format!("! {DOCKER_RUN} {installer} swarm install --image {IMAGE} 2>&1"))?;
        ensure!(printed.contains("one release at a time") && spec()? == before, "{printed}");
        Ok(())
    };
    refuses(OLD)?;
    refuses(IMAGE)?;
    // An agent that does not answer may be old too.
    sh(manager, "rm /run/portolan/portolan.sock")?;
    refuses(IMAGE)?;
    sh(manager, &format!("{DOCKER_RUN} {IMAGE} swarm uninstall --image {IMAGE}")).map(drop)
}
