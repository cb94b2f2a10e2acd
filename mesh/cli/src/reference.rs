//! Generates `docs/commands.md` from the commands' help, and checks that the page is current.

use std::{env, fs, path::Path};

use clap::Command;

use crate::help;

const INTRODUCTION: &str = "\
# Commands

This page has the text of `portolan COMMAND -h` for every command. `make docs` generates it. All commands take `--socket` and
`--help`.
";

/// Returns the sections of a command and of those below it.
fn sections(command: &Command, depth: usize) -> String {
    let name = command.get_bin_name().unwrap();
    let mut own = command.clone().term_width(120).mut_args(|arg| {
        let is_common = depth > 0 && ["socket", "help"].contains(&arg.get_id().as_str());
        if is_common { arg.hide(true) } else { arg }
    });
    let help = own.render_help().to_string();
    let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
    let section = format!("\n## {name}\n\n```text\n{}\n```\n", lines.join("\n"));
    let below = command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
    below.fold(section, |text, it| text + &sections(it, depth + 1))
}

#[test]
fn the_page_of_commands_is_current() {
    let mut command = help::command().bin_name("portolan");
    command.build();
    let page = INTRODUCTION.to_owned() + &sections(&command, 0);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/commands.md");
    if env::var_os("PORTOLAN_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        fs::read_to_string(path).unwrap() == page,
        "docs/commands.md is outdated; run `make docs`"
    );
}
