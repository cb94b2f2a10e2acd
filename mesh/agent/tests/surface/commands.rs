//! The commands and flags of the built program, as its help lists them. The flags of `agent` are also the configuration's
//! keys and variables.

use std::{collections::BTreeSet, path::Path, process::Command};

use anyhow::{Result, ensure};

pub(crate) fn of(program: &Path) -> Result<BTreeSet<String>> {
    // The help hides these. The installers, the packages and the reloads of other versions run them.
    let hidden = ["portolan swarm node", "portolan man", "portolan agent --check-reload=1"];
    let mut pending: Vec<String> =
        hidden.into_iter().chain(["portolan"]).map(str::to_owned).collect();
    let mut facts = BTreeSet::new();
    while let Some(command) = pending.pop() {
        let output = Command::new(program)
            .args(command.split(' ').skip(1))
            .arg("-h")
            .env_clear()
            .env("COLUMNS", "10000")
            .output()?;
        ensure!(output.status.success(), "`{command} -h` fails");
        facts.insert(format!("command {command}"));
        let mut lists_commands = false;
        for line in String::from_utf8(output.stdout)?.lines() {
            let Some(entry) = line.strip_prefix("  ") else {
                lists_commands = line.ends_with("Commands:");
                continue;
            };
            let name = entry.trim_start().split("  ").next().unwrap_or_default();
            if lists_commands && name != "help" {
                pending.push(format!("{command} {name}"));
            } else if name.starts_with('-') && !name.ends_with("--help") {
                let values =
                    entry.split_once("[possible values: ").and_then(|(_, it)| it.split_once(']'));
                for flag in name.split([' ', ',', '[']).filter(|word| word.starts_with('-')) {
                    let value = if name.contains(" <") { " VALUE" } else { "" };
                    facts.insert(format!("flag {command} {flag}{value}"));
                    let values = values.iter().flat_map(|(list, _)| list.split(", "));
                    facts.extend(values.map(|value| format!("flag {command} {flag} {value}")));
                }
            }
        }
    }
    Ok(facts)
}
