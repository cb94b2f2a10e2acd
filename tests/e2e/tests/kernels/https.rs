//! The README's installation and the HTTPS tutorial, as typed, on a Swarm with IPVS and WireGuard.

#![expect(clippy::print_stdout, reason = "the log of a virtual machine shows what users see")]

use anyhow::{Result, ensure};
use portolan_e2e::{
    Cluster, Machines, Options, PATIENCE,
    https_tutorial::{ADDRESS, Tutorial, wait_logged},
    installation::{self, sh},
    internet::Capture,
    manual,
};
use portolan_testbed::wait_until;
use serde_json::json;

use crate::swarm::load_ipvs;

/// Only the proxy's requests to the application have this header.
const MARKER: &[u8] = b"X-Forwarded-For";

#[test]
#[ignore = "needs IPVS, WireGuard and Traefik: `make test-kernels KERNELS=https` runs it with them"]
fn the_readme_and_the_tutorial_lead_to_an_encrypted_and_restricted_shop() -> Result<()> {
    load_ipvs()?;
    let cluster = Cluster::prepare("https", Options::nodes(2).on(Machines::Swarm))?;
    install(&cluster)?;

    let tutorial = Tutorial::prepare(&cluster)?;
    let typed = |word: &str| {
        println!("{}", tutorial.on_manager(&cluster, word)?.success()?.stdout);
        anyhow::Ok(())
    };
    let visit_all = || {
        for at in [ADDRESS, cluster.node(0).ipv4(), cluster.node(1).ipv4()] {
            for _ in 0..2 {
                ensure!(tutorial.visit(&cluster.client, at)?.stdout == "shop\n", "at {at}");
            }
        }
        Ok(())
    };
    let is_readable = || {
        let capture = Capture::start(&cluster)?;
        wait_until(3 * PATIENCE, "every address answers", || visit_all().map(Some))?;
        capture.finds(&cluster, MARKER)
    };

    typed("openssl req")?;
    typed("stack deploy")?;
    wait_until(3 * PATIENCE, "the stack runs", || {
        let replicas = cluster.docker(0, "stack services shop --format {{.Replicas}}")?;
        Ok(replicas
            .lines()
            .all(|line| line.starts_with("1/1") || line.starts_with("2/2"))
            .then_some(()))
    })?;
    ensure!(is_readable()?, "the capture finds nothing");
    wait_logged(&cluster, &cluster.client)?;
    println!("every address answers, and the application sees its client");

    typed("encryption on")?;
    ensure!(!is_readable()?, "the proxy's requests are in clear text");
    tutorial.limit_callers(&cluster)?;
    ensure!(!is_readable()?, "with rules, the proxy's requests are in clear text");

    wait_until(PATIENCE, "no node has a problem", || {
        let problems = installation::ask(cluster.engine(0)?, "problems")?;
        ensure!(problems["problems"] == json!([]), "{problems:#}");
        Ok(Some(()))
    })?;
    println!("{}\nplane: ebpf in the tutorial", sh(cluster.engine(0)?, "portolan status")?);
    Ok(())
}

/// Types the README's command on a manager that has the image, as it does after `make image`.
fn install(cluster: &Cluster) -> Result<()> {
    let (manager, worker) = (cluster.engine(0)?, cluster.engine(1)?);
    installation::prepare(manager)?;
    installation::prepare(worker)?;
    installation::load(manager, &installation::pack(manager)?)?;
    let _sshd = installation::start_sshd(manager, &[worker])?;

    let line = "swarm install --ssh --encryption auto";
    ensure!(manual::page("../README.md")?.contains(&format!("portolan {line} ")));
    println!("{}", sh(manager, &format!("$PORTOLAN {line} --timeout 8m"))?);
    Ok(())
}
