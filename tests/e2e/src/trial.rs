//! Types the commands of `docs/trial.md` on a Swarm, and compares what they print with the page.

use std::{env, thread};

use anyhow::{Context, Result, bail, ensure};
use portolan_testbed::{Output, output_within, wait_until};

use crate::{
    Cluster, PATIENCE,
    installation::{self, COMMAND, is_clean, sh, try_sh},
    manual,
    transcript::{Typed, commands},
};

const NODE: &str = "192.0.2.12";
const LAPTOP: &str = "198.51.100.7";

/// Follows the page on a Swarm whose manager has the image. Without IPVS, Swarm's mesh serves nobody, so the laptop's
/// commands before the installation are left out.
pub fn follow(cluster: &Cluster, has_ipvs: bool) -> Result<()> {
    let manager = cluster.engine(0)?;
    let workers: Vec<_> =
        (1..cluster.len()).map(|node| cluster.engine(node)).collect::<Result<_>>()?;
    let _sshd = installation::start_sshd(manager, &workers)?;
    let bystander =
        "docker service ps -q shop; docker service inspect -f '{{.Version.Index}}' shop";
    cluster.docker(0, "service create -q --no-resolve-image --name shop -p 8081:80 web:blue")?;
    let before = sh(manager, bystander)?;

    let page = commands("trial.md")?;
    let install = page.iter().position(|command| command.line.contains("swarm install"));
    let install = install.context("the page installs nothing")?;
    let mut steps = page.iter().enumerate();
    while let Some((number, command)) = steps.next() {
        if !has_ipvs && number < install && command.machine == "laptop" {
            continue;
        }
        if command.line.starts_with("for ") {
            let (_, update) = steps.next().context("nothing happens during the loop")?;
            thread::scope(|scope| {
                let requests = scope.spawn(|| run(cluster, command));
                run(cluster, update)?;
                requests.join().ok().context("the loop panicked")?
            })?;
        } else {
            run(cluster, command)?;
        }
    }

    ensure!(sh(manager, bystander)? == before, "the trial changed another service");
    cluster.docker(0, "service rm shop")?;
    for node in 0..cluster.len() {
        wait_until(PATIENCE, "nothing is left", || is_clean(cluster.engine(node)?).map(Some))?;
    }
    Ok(())
}

/// Checks that the README shows only commands that this test runs, with the same output, and only measured figures.
pub fn check_readme() -> Result<()> {
    let readme = manual::page("../README.md")?.replace('\n', " ");
    let performance = manual::page("performance.md")?;
    for row in ["| Swarm's mesh | ", "| Portolan's fast path | "] {
        let mut cells =
            performance.lines().filter_map(|line| line.strip_prefix(row)?.split(" | ").next());
        let lost = cells.find(|cell| cell.contains(" of ")).context(row)?;
        ensure!(readme.contains(&format!("lost {lost}")), "the README should say `lost {lost}`");
    }

    let page = commands("trial.md")?;
    let mut quoted = commands("../README.md")?;
    quoted.retain(|command| !command.machine.is_empty());
    ensure!(!quoted.is_empty(), "the README quotes nothing");

    let mut rest = page.iter();
    for command in quoted {
        let is_same =
            |typed: &Typed| typed.line == command.line && command.check(&typed.shown).is_ok();
        ensure!(rest.any(is_same), "docs/trial.md lacks this, or has it earlier: {command:#?}");
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the log has the output to copy into the page")]
fn run(cluster: &Cluster, command: &Typed) -> Result<()> {
    let node = cluster.node(1).ipv4().to_string();
    let laptop = cluster.client.ipv4().to_string();
    let line = command.line.replace(NODE, &node).replace(LAPTOP, &laptop);

    let output = execute(cluster, &command.machine, &line)?.success()?;
    let printed = (output.stdout + &output.stderr).replace(&laptop, LAPTOP).replace(&node, NODE);
    println!("{}> {}\n{printed}", command.machine, command.line);
    command.check(&printed)
}

fn execute(cluster: &Cluster, machine: &str, line: &str) -> Result<Output> {
    match machine {
        "laptop" => output_within(cluster.client.command("sh").args(["-c", line]), COMMAND),
        "manager" => {
            let mut line = line.replace("target/release/portolan", "$PORTOLAN");
            if let Ok(slowness) = env::var("PORTOLAN_TEST_SLOWNESS")
                && line.contains(" swarm ")
            {
                line = format!("{line} --timeout {}m", 2 * slowness.parse::<u32>()?);
            }
            try_sh(cluster.engine(0)?, &line)
        }
        other => bail!("the trial has no machine `{other}`"),
    }
}
