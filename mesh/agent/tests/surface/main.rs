//! Guards the promise that a program written against a release keeps working.
//!
//! Each file in `releases` lists the surface of one release, one fact in a line. Every fact must still hold. At a release,
//! `PORTOLAN_PIN_RELEASE=COMMIT` makes this test write the next file. The files of earlier releases never change.

mod commands;
mod formats;

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

type Surface = BTreeSet<String>;

/// For a release's file, its names of Rust types with their present names. No format contains the name of a type.
const RENAMED: &[(&str, &[(&str, &str)])] = &[
    ("d89bc84c.txt", &[("CanaryCallers", "TaskCallers")]),
    ("7a6d972f.txt", &[("CanaryCallers", "TaskCallers")]),
    ("a48e3b40.txt", &[("CanaryCallers", "TaskCallers")]),
    (
        "c872df73.txt",
        &[
            ("DockerEnd", "Vtep"),
            ("Question::Address.", "AddressRequest."),
            ("Question::Dial.", "DialRequest."),
            ("Question::Packets.", "PacketsRequest."),
            ("Question::Ports.", "PortsRequest."),
            ("Question::Problems.", "ProblemsRequest."),
            ("Question::Records.", "RecordsRequest."),
            ("Question::Service.", "ServiceRequest."),
            ("Question::Trial.", "TrialRequest."),
        ],
    ),
];

/// The types that served only agents of releases that are now unsupported.
const RETIRED: &[&str] = &[
    " ListedServices",
    " ServicesRequest",
    " BansRequest",
    " BansResponse",
    " Question::Bans",
    " ListCapacity",
];

#[test]
fn the_surface_of_each_release_still_exists() -> Result<()> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (root, releases) = (here.join("../.."), here.join("tests/surface/releases"));
    let mut surface = commands::of(Path::new(env!("CARGO_BIN_EXE_portolan")))?;
    for file in source_files(&root.join("mesh"))? {
        let found = formats::of(&fs::read_to_string(&file)?);
        surface.extend(found.with_context(|| file.display().to_string())?);
    }
    // Other tests keep these two files equal to the code.
    surface.extend(metrics(&fs::read_to_string(root.join("deploy/prometheus/tests/metrics.txt"))?));
    surface.extend(problem_codes(&fs::read_to_string(root.join("docs/problems.md"))?));
    if let Ok(commit) = env::var("PORTOLAN_PIN_RELEASE") {
        let text: String = surface.iter().map(|fact| format!("{fact}\n")).collect();
        fs::write(releases.join(format!("{commit}.txt")), text)?;
    }
    for commit in ["c872df73", "3b041830", "129f0d4d", "d89bc84c", "7a6d972f", "a48e3b40"] {
        let file = format!("{commit}.txt");
        ensure!(releases.join(&file).exists(), "the surface {file} is missing");
    }
    for release in fs::read_dir(releases)? {
        let path = release?.path();
        let released: Surface = fs::read_to_string(&path)?
            .lines()
            .filter(|fact| !RETIRED.iter().any(|name| fact.contains(name)))
            .map(|fact| with_present_names(&path, fact))
            .collect();
        ensure!(released.len() > 1000, "{} is incomplete", path.display());
        let breaks = breaks(&released, &surface);
        ensure!(breaks.is_empty(), "this breaks with {}:\n{}", path.display(), breaks.join("\n"));
    }
    Ok(())
}

#[test]
fn only_compatible_changes_of_a_format_pass() -> Result<()> {
    let of = |fields: &str| {
        formats::of(&format!("#[derive(Deserialize, Decode)] struct Row {{ {fields} }}"))
    };
    let released = of("#[n(0)] port: u16")?;
    for (fields, is_compatible) in [
        (r#"#[n(0)] #[serde(rename = "port")] number: u16"#, true),
        ("#[n(0)] port: u16, #[n(1)] zone: Option<String>", true),
        ("#[n(0)] port: u16, #[n(1)] #[serde(default)] #[cbor(default)] zone: String", true),
        ("#[n(0)] port: u16, #[n(1)] #[serde(default)] zone: String", false),
        ("#[n(0)] port: u16, #[serde(skip)] #[cbor(skip)] zone: String", true),
        ("#[n(0)] #[serde(skip)] port: u16", false),
        ("#[n(0)] number: u16", false),
        ("#[n(1)] port: u16", false),
        ("#[n(0)] port: String", false),
        ("#[n(0)] port: Arc<u16>", true),
        ("#[n(0)] port: Arc<Vec<u16>>", false),
    ] {
        assert_eq!(breaks(&released, &of(fields)?).is_empty(), is_compatible, "{fields}");
    }
    Ok(())
}

/// Returns the released facts that are gone, and the new fields without which a released type cannot be read.
fn breaks(released: &Surface, present: &Surface) -> Vec<String> {
    let encoded = |surface: &Surface| surface.iter().map(|fact| as_encoded(fact)).collect();
    let (released, present): (&Surface, &Surface) = (&encoded(released), &encoded(present));

    // A skipped field is in no format.
    let is_promise = |fact: &&String| !fact.starts_with("required ") && !fact.ends_with(" skip");
    let lost = released.difference(present).filter(is_promise);
    let demanded = present.difference(released).filter(|fact| {
        let field = fact.strip_prefix("required ").and_then(|field| field.rsplit_once('.'));
        field.is_some_and(|(owner, _)| {
            released.iter().any(|it| it.starts_with(&format!("{owner}.")))
        })
    });
    lost.map(|fact| format!("gone: {fact}"))
        .chain(demanded.map(|fact| format!("new: {fact}")))
        .collect()
}

/// Replaces the types that only share memory by those whose encoding they have.
fn as_encoded(fact: &str) -> String {
    let mut fact = fact.replace("OrdMap<", "BTreeMap<");
    while let Some((before, inner)) = fact.split_once("Arc<") {
        let mut depth = 1;
        let end = inner.find(|letter| {
            depth += i32::from(letter == '<') - i32::from(letter == '>');
            depth == 0
        });
        let (wrapped, after) = inner.split_at(end.unwrap_or(inner.len()));
        fact = format!("{before}{wrapped}{}", after.strip_prefix('>').unwrap_or(after));
    }
    fact
}

fn with_present_names(release: &Path, fact: &str) -> String {
    let renamed = RENAMED.iter().filter(|(file, _)| release.ends_with(file));
    renamed
        .flat_map(|(_, names)| *names)
        .fold(fact.to_owned(), |fact, (old, new)| fact.replace(old, new))
}

/// Returns the Rust files below a path, without tests and without the code that reads the formats of other programs.
fn source_files(path: &Path) -> Result<Vec<PathBuf>> {
    const SKIPPED: &[&str] = &[
        "tests",
        "examples",
        "demo",
        "docker/src/engine",
        "docker/src/observed",
        "installer/src/manager",
        "installer/src/spec",
        // Only the status page of the same version reads these.
        "service_map/src/layout",
        "service_map/src/view",
    ];
    if SKIPPED.iter().any(|skipped| path.with_extension("").ends_with(skipped)) {
        return Ok(Vec::new());
    }
    if !path.is_dir() {
        return Ok(path
            .extension()
            .filter(|it| *it == "rs")
            .map(|_| path.to_owned())
            .into_iter()
            .collect());
    }
    let below = fs::read_dir(path)?.map(|entry| source_files(&entry?.path()));
    Ok(below.collect::<Result<Vec<_>>>()?.concat())
}

/// Returns the type and the labels of each metric.
fn metrics(sample: &str) -> impl Iterator<Item = String> {
    sample.lines().filter(|line| !line.starts_with("# HELP")).filter_map(|line| {
        let fact = line.strip_prefix("# TYPE ").or_else(|| Some(line.rsplit_once(' ')?.0))?;
        Some(format!("metric {}", fact.replace("=\"x\"", "")))
    })
}

/// Returns each problem code with its severity.
fn problem_codes(page: &str) -> impl Iterator<Item = String> {
    page.lines().filter_map(|row| {
        let (code, rest) = row.strip_prefix("| `")?.split_once("` | ")?;
        Some(format!("problem {code} {}", rest.split_once(" | ")?.0))
    })
}
