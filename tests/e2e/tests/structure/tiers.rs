//! Every test belongs to one tier of `tests/tiers`, and something runs each tier.

use std::{collections::BTreeSet, fs, process::Command, time::UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use portolan_e2e::rows;

use crate::{packages, root};

fn read(file: &str) -> Result<String> {
    fs::read_to_string(root().join(file)).with_context(|| file.to_owned())
}

/// Returns each tier of the file with its programs.
fn tiers(table: &str) -> impl Iterator<Item = (&str, Vec<&str>)> {
    let lines = table.lines().filter(|line| !line.starts_with('#')).map(str::split_whitespace);
    lines.filter_map(|mut words| Some((words.next()?, words.collect())))
}

#[test]
fn every_test_program_is_in_one_tier() -> Result<()> {
    let (table, packages) = (read("tests/tiers")?, packages()?);
    let mut listed = BTreeSet::new();
    for (tier, programs) in tiers(&table) {
        for program in programs {
            ensure!(listed.insert(program), "tests/tiers lists {program} twice");
            ensure!(
                tier == "smoke" || !program.starts_with("lib:"),
                "only smoke can have {program}"
            );
        }
    }
    let mut unknown = listed.clone();
    for target in packages.iter().flat_map(|package| rows(&package["targets"])) {
        let (name, file) = (target["name"].as_str().context("no name")?, &target["src_path"]);
        match target["kind"][0].as_str() {
            Some("test") => {
                ensure!(listed.contains(name), "{file} is in no tier: add {name} to tests/tiers");
                unknown.remove(name);
            }
            Some("lib") => drop(unknown.remove(&*format!("lib:{name}"))),
            _ => {}
        }
    }
    ensure!(unknown.is_empty(), "tests/tiers lists {unknown:?}, which no crate has");
    Ok(())
}

#[test]
fn every_tier_has_a_target_a_description_and_a_job() -> Result<()> {
    let workflow = read(".github/workflows/test.yml")?;
    let (table, makefile, manual) =
        (read("tests/tiers")?, read("Makefile")?, read("CONTRIBUTING.md")?);
    for (tier, _) in tiers(&table).filter(|(tier, _)| !["unit", "smoke"].contains(tier)) {
        // Whole machines need two idle cores, which a shared runner does not promise.
        ensure!(
            tier == "machines" || workflow.contains(&format!("- test-{tier}")),
            "test.yml lacks test-{tier}"
        );
        ensure!(makefile.contains(&format!("\ntest-{tier}:")), "the Makefile lacks test-{tier}");
        ensure!(
            manual.contains(&format!("`make test-{tier}`")),
            "CONTRIBUTING.md lacks test-{tier}"
        );
    }
    Ok(())
}

#[test]
fn every_module_of_the_kernels_has_a_virtual_machine() -> Result<()> {
    let (program, script) = (read("tests/e2e/tests/kernels/main.rs")?, read("tests/kernels/run")?);
    ensure!(!program.contains("#[test]"), "no machine runs a test outside a module");
    let modules: Vec<&str> =
        program.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';')).collect();
    ensure!(!modules.is_empty(), "no module found");
    let defaults =
        script.lines().find(|line| line.contains("|| set -- ")).context("no default machines")?;
    let of_kernels = script
        .lines()
        .find(|line| line.contains("*) command="))
        .context("no command for the kernels")?;
    for module in modules {
        let is_default = defaults.split(' ').any(|machine| machine == module.replace('_', "-"))
            || of_kernels.contains(&format!("&& ${module}"));
        ensure!(
            is_default && script.contains(&format!("--include-ignored {module}::")),
            "tests/kernels/run has no machine for {module}"
        );
    }
    Ok(())
}

#[test]
fn the_workflow_publishes_only_after_the_tests_and_the_audit() -> Result<()> {
    let workflow = read(".github/workflows/release.yml")?;
    let job = |name: &str| {
        let lines = workflow.lines().skip_while(|line| *line != format!("  {name}:")).skip(1);
        lines.take_while(|line| line.starts_with("    ")).collect::<Vec<_>>().join("\n")
    };
    ensure!(
        job("test").contains("uses: ./.github/workflows/test.yml")
            && job("newest-docker").contains("uses: ./.github/workflows/newest-docker.yml")
            && job("audit").contains("- run: make audit")
    );
    ensure!(job("release").contains("needs: [test, newest-docker, audit, packages, install]"));
    let may_publish = |text: &str| text.matches(": write").count();
    ensure!(may_publish(&workflow) == may_publish(&job("release")), "another job may publish");
    Ok(())
}

#[test]
fn ci_leaves_out_only_the_optional_stages_that_would_end_too_late() -> Result<()> {
    let deadline = UNIX_EPOCH.elapsed()?.as_secs() + 600;
    let output = Command::new(root().join(".ci/stages"))
        .args(["11:long A=1", "1:short", "required ONLY=dns::"])
        .env("MAKE", "false")
        .env("STAGE_DEADLINE", deadline.to_string())
        .env_remove("STAGE_TIMES")
        .output()?;
    let printed = String::from_utf8(output.stdout)?;
    for line in [
        "LEFT OUT for lack of time: make long A=1",
        "FAILED  make short",
        "FAILED  make required ONLY=dns::",
    ] {
        ensure!(printed.contains(line), "{printed}");
    }
    ensure!(!printed.contains("==== make long") && !output.status.success(), "{printed}");
    Ok(())
}
