//! The tables of the results, in Markdown.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};
use portolan_testbed::binary;

use crate::{
    load::Measure,
    pairs::{NOTABLE_SPREAD, Ratio},
};

/// The text above the first column of the README's table.
pub(crate) const HEADLINE: &str = "Portolan's efficiency relative to";

/// A table of ratios, with a column for each measure.
pub(crate) struct Ratios {
    measures: &'static [Measure],
    rows: Vec<(String, Vec<Ratio>)>,
}

impl Ratios {
    pub(crate) const fn new(measures: &'static [Measure]) -> Self {
        Self { measures, rows: Vec::new() }
    }

    /// Adds a row, which may lack the last columns. Also prints it as progress.
    pub(crate) fn add(&mut self, name: &str, ratios: Vec<Ratio>) {
        let shown = ratios.iter().map(|it| format!("{:.3} ±{:.1}%", it.value, it.spread * 100.0));
        eprintln!("{name}: {}", shown.collect::<Vec<_>>().join("  "));
        self.rows.push((name.to_owned(), ratios));
    }

    /// Returns the ratios of a row.
    pub(crate) fn row(&self, name: &str) -> Vec<Ratio> {
        self.rows.iter().filter(|row| row.0 == name).flat_map(|row| row.1.clone()).collect()
    }

    /// Returns the ratios of one row, divided by those of another.
    pub(crate) fn divide(&self, name: &str, other: &str) -> Vec<Ratio> {
        self.row(name)
            .into_iter()
            .zip(self.row(other))
            .map(|(own, other)| own.over(other))
            .collect()
    }

    /// Returns the table with this text above the first column.
    pub(crate) fn text(&self, corner: &str) -> String {
        let head = [corner].into_iter().chain(self.measures.iter().map(|it| it.name()));
        let rows = self.rows.iter().map(|(name, ratios)| {
            let cell = |index| ratios.get(index).map_or("-".to_owned(), |ratio| cell(*ratio));
            [name.clone()].into_iter().chain((0..self.measures.len()).map(cell)).collect()
        });
        table(&head.collect::<Vec<_>>(), rows)
    }

    /// Prints the table, with the machine.
    pub(crate) fn print(&self, name: &str, corner: &str) -> Result<()> {
        print_block(name, &format!("{}\n{}\n", self.text(corner), origin()?));
        Ok(())
    }
}

pub(crate) fn cell(Ratio { value, spread }: Ratio) -> String {
    if spread > NOTABLE_SPREAD {
        format!("{value:.2} ±{:.0} %", spread * 100.0)
    } else {
        format!("{value:.2}")
    }
}

/// Returns the lines of a table.
pub(crate) fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<String> =
        rows.into_iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
    format!("| {} |\n|{}\n{}", head.join(" | "), "---|".repeat(head.len()), rows.concat())
}

/// Returns a sentence that names the program, the kernel and the CPU.
pub(crate) fn origin() -> Result<String> {
    let version = version(&binary()?)?;
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let kernel: Vec<&str> = kernel.split('.').take(2).collect();
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let cpu = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    Ok(format!(
        "Portolan {version}, Linux {}, {}.",
        kernel.join("."),
        cpu.map_or("unknown CPU", |it| it.1)
    ))
}

/// Returns the version that a `portolan` prints, such as `0.5.0`.
pub(crate) fn version(program: &Path) -> Result<String> {
    let printed = String::from_utf8(Command::new(program).arg("--version").output()?.stdout)?;
    let version = printed.split_whitespace().nth(1);
    version.map(str::to_owned).with_context(|| format!("{} prints no version", program.display()))
}

/// Prints lines between the marks by which `bench/run` finds their place in the docs.
pub(crate) fn print_block(name: &str, lines: &str) {
    println!("<!-- bench:{name} -->\n{lines}<!-- /bench -->");
}
