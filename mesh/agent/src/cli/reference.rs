//! Generates `docs/commands.md` from the commands' help, and checks that the page is current.

use std::{env, fs, path::Path};

use clap::{Command, CommandFactory};

use super::args::Cli;

const INTRODUCTION: &str = "\
# Commands

This page has the text of `portolan COMMAND --help` for every command. `make docs` generates it. All commands take `--socket` and
`--help`.
";

/// Returns the sections of a command and of those below it.
fn sections(command: &Command, depth: usize) -> String {
    let (name, mut own) = (command.get_bin_name().unwrap(), command.clone());
    let is_common =
        |line: &&str| depth > 0 && ["--socket <", "--help "].iter().any(|it| line.contains(it));
    let help = own.render_long_help().to_string();
    let help = if help.contains("--help\n") { own.render_help().to_string() } else { help };
    let lines: Vec<&str> =
        help.lines().filter(|line| !is_common(line)).map(str::trim_end).collect();
    let help = (lines.join("\n") + "\n\n").replace("\nOptions:\n\n", "\n");
    let section = format!("\n## {name}\n\n```text\n{}\n```\n", help.trim_end());
    let below = command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
    below.fold(section, |text, it| text + &sections(it, depth + 1))
}

#[test]
fn the_page_of_commands_is_current() {
    let mut command = Cli::command().bin_name("portolan");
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
