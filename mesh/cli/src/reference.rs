//! Generates `docs/commands.md` from the commands' help, and checks that the page is current.

use std::{env, fs, path::Path};

use clap::Command;

use crate::help;

const INTRODUCTION: &str = "\
# Commands

This page lists every command's usage and options. `make docs` generates it from the built-in help, and
`portolan COMMAND --help` adds an example. All commands take `--socket`. With `[--format json]`, a command can print JSON for scripts.
";

/// Returns the sections of a command and of those below it. A command that only groups others gets none of its own.
fn sections(command: &Command, depth: usize) -> String {
    let is_group = depth > 0 && command.is_subcommand_required_set();
    let mut text = if is_group { String::new() } else { section(command, depth) };
    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() && subcommand.get_name() != "help" {
            text += &sections(subcommand, depth + 1);
        }
    }
    text
}

/// Returns the help of one command, without its examples and the options that most commands have.
fn section(command: &Command, depth: usize) -> String {
    let name = command.get_bin_name().unwrap();
    let has_format = command.get_arguments().any(|arg| arg.get_id() == "format");
    let mut own = command.clone().term_width(120).mut_args(|arg| {
        let is_common = depth > 0 && ["socket", "help", "format"].contains(&arg.get_id().as_str());
        if is_common { arg.hide(true) } else { arg }
    });
    let mut text = String::new();
    for line in own.render_help().to_string().lines() {
        if line.starts_with("Example") {
            break;
        }
        text += line.trim_end();
        text += if has_format && line.starts_with("Usage:") { " [--format json]\n" } else { "\n" };
    }
    format!("\n## {name}\n\n```text\n{}\n```\n", text.trim_end())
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
