//! `make test-changed` selects stages that exist, and all required ones for a file that it does not know.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Result, ensure};

use crate::root;

fn stages(files: &[&str]) -> Result<Vec<String>> {
    let output = Command::new(root().join("tests/changed")).args(files).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

#[test]
fn a_file_selects_its_own_stages_once() -> Result<()> {
    let cases: [(&[&str], &[&str]); 7] = [
        (
            &["tests/e2e/tests/kernels/data_path.rs"],
            &["test", "lint", "test-kernels KERNELS=data-path"],
        ),
        (&["docs/a new page.md", "ebpf/README.md"], &["test"]),
        (&["mesh/gossip/tests/simulation/main.rs"], &["test", "lint"]),
        (&["tests/e2e/tests/swarm/preview.rs"], &["test", "lint", "test-swarm"]),
        (&["tests/chaos/tests/second_day.rs"], &["test", "lint", "test-second-day"]),
        (
            &["mesh/components/floating/src/lib.rs"],
            &["test", "lint", "test-namespaces ONLY=floating::"],
        ),
        (
            &["docs/operate.md", "mesh/firewall/src/lib.rs", "mesh/firewall/src/nft.rs"],
            &["test", "lint", "test-namespaces"],
        ),
    ];
    for (files, expected) in cases {
        assert_eq!(stages(files)?, expected, "{files:?}");
    }
    Ok(())
}

#[test]
fn an_unknown_file_selects_the_required_stages_of_ci() -> Result<()> {
    let script = fs::read_to_string(root().join(".ci/run"))?;
    let calls = script.lines().filter_map(|line| Some(line.split_once(".ci/stages ")?.1));
    // An optional stage begins with its minutes.
    let words = calls.flat_map(|call| call.split([' ', '\'']));
    let required: BTreeSet<&str> =
        words.filter(|word| word.starts_with("test") || word.starts_with("lint")).collect();

    let selected = stages(&["new/file"])?;
    assert_eq!(required, selected.iter().filter_map(|stage| stage.split(' ').next()).collect());
    Ok(())
}

#[test]
fn the_table_names_only_paths_and_targets_that_exist() -> Result<()> {
    let table = fs::read_to_string(root().join("tests/changes"))?;
    let makefile = fs::read_to_string(root().join("Makefile"))?;
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (pattern, stages) = line.split_once(' ').unwrap_or_default();
        let mut list = Command::new("sh");
        list.current_dir(root()).args(["-c", &format!("ls -d {pattern}")]);
        ensure!(list.output()?.status.success(), "{pattern} matches no file");

        for target in stages.split_whitespace().filter_map(|stage| stage.split(',').next()) {
            ensure!(
                target == "-" || makefile.contains(&format!("\n{target}:")),
                "no target {target}"
            );
        }
    }
    Ok(())
}
