//! The table of kernels in docs/limits.md.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use portolan_e2e::Plane;

const HEADING: &str = "## Kernels";
const COLUMNS: [&str; 4] =
    ["kernel", "who has it", "published ports", "tasks see the client's own address"];

/// The first two numbers of a kernel's release.
type Version = (u32, u32);

/// Returns the plane that docs/limits.md promises for the running kernel.
///
/// # Errors
/// Fails if the table does not have the expected form, or begins with a later kernel.
pub(crate) fn promised() -> Result<Plane> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/limits.md");
    let page = fs::read_to_string(&page).with_context(|| page.display().to_string())?;
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    plane_of(&page, version(&release)?)
}

/// Returns the plane for a kernel. A row of the table counts for all kernels before the next row's first one.
fn plane_of(page: &str, kernel: Version) -> Result<Plane> {
    let rows = rows(page).context("the table \"Kernels\" of docs/limits.md")?;
    let mut older = rows.iter().rev().filter(|(from, _)| *from <= kernel);
    let (_, plane) = older
        .next()
        .with_context(|| format!("docs/limits.md promises nothing for kernel {kernel:?}"))?;
    Ok(*plane)
}

/// Returns the first kernel of each row, and its plane.
fn rows(page: &str) -> Result<Vec<(Version, Plane)>> {
    let (_, section) = page
        .split_once(&format!("\n{HEADING}\n"))
        .with_context(|| format!("there is no heading {HEADING:?}"))?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let mut lines = section.lines().filter(|line| line.starts_with('|'));
    ensure!(
        lines.next().map(cells).as_deref() == Some(&COLUMNS),
        "its columns have to be {COLUMNS:?}"
    );
    // All kernels of the tests have BTF.
    let rows = lines
        .skip(1)
        .filter(|line| !line.contains("without BTF"))
        .map(|line| row(line).with_context(|| line.to_owned()));
    let rows = rows.collect::<Result<Vec<_>>>()?;
    ensure!(rows.is_sorted_by(|(a, _), (b, _)| a < b), "its kernels have to be in order");
    Ok(rows)
}

fn row(line: &str) -> Result<(Version, Plane)> {
    let cells = cells(line);
    let [kernels, _, published, client] = cells.as_slice() else {
        bail!("a row has {} cells", COLUMNS.len());
    };
    ensure!(*published == "yes", "every kernel serves published ports");
    let plane = match *client {
        "yes" => Plane::Ebpf,
        "no" => Plane::Relay,
        other => bail!("{other:?} has to be yes or no"),
    };
    Ok((version(kernels)?, plane))
}

fn cells(line: &str) -> Vec<&str> {
    line.trim_matches('|').split('|').map(str::trim).collect()
}

/// Parses a release such as `6.12.117+deb13-amd64`, or the first kernel of a cell such as `6.6 to 6.12` or `7.x`.
fn version(text: &str) -> Result<Version> {
    let mut numbers = text.split(|c: char| !c.is_ascii_alphanumeric());
    let mut next = || numbers.next().unwrap_or_default();
    let (major, minor) = (next(), next());
    let minor = if minor == "x" { "0" } else { minor };
    major
        .parse()
        .and_then(|major| Ok((major, minor.parse()?)))
        .with_context(|| format!("{text:?} is no kernel"))
}

#[test]
fn a_row_counts_up_to_the_next() -> Result<()> {
    let table = |rows: &str| {
        let columns = COLUMNS.join(" | ");
        format!(
            "# P\n\n{HEADING}\nWords.\n\n| {columns} |\n|---|---|---|---|\n{rows}\n## More\n| 9 |"
        )
    };
    let good = table(
        "| 5.10 | Debian 11 | yes | no |\n| 6.6 to 6.12 | Debian 13 | yes | yes |\n| 7.x | | yes | no |",
    );
    for (kernel, plane) in [
        ("5.15.0-91-generic\n", Plane::Relay),
        ("6.12.117+deb13-amd64", Plane::Ebpf),
        ("6.14", Plane::Ebpf),
        ("7.3.4", Plane::Relay),
    ] {
        ensure!(plane_of(&good, version(kernel)?)? == plane, "{kernel}");
    }
    ensure!(plane_of(&good, (4, 19)).is_err());
    for bad in [
        "| 6.x | | yes | maybe |",
        "| 6.x | | yes |",
        "| new | | yes | yes |",
        "| 7.x | | yes | yes |\n| 6.x | | yes | yes |",
    ] {
        ensure!(plane_of(&table(bad), (7, 0)).is_err(), "{bad}");
    }
    ensure!(plane_of("# P\n", (7, 0)).is_err());
    Ok(())
}
