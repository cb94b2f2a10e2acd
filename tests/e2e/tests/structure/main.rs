//! Checks ARCHITECTURE.md against the code: the direction of dependencies, the length of files, and the paths that the
//! page names.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

mod changes;
mod imports;
mod tiers;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

/// The crates of this workspace on which each crate may depend. Planes, providers, gossip, overlay and DNS are
/// independent of one another.
const ALLOWED: &[(&str, &[&str])] = &[
    ("portolan-model", &[]),
    ("portolan-identity", &["portolan-model"]),
    ("portolan-gossip", &["portolan-model", "portolan-identity"]),
    ("portolan-netfilter", &["portolan-model", "portolan-firewall"]),
    ("portolan-overlay", &["portolan-model", "portolan-firewall", "portolan-netfilter"]),
    ("portolan-provider", &["portolan-model"]),
    ("portolan-docker", &["portolan-model", "portolan-provider"]),
    ("portolan-plugin", &[]),
    ("portolan-dns", &["portolan-model"]),
    ("portolan-firewall", &["portolan-model"]),
    ("portolan-plane", &["portolan-model", "portolan-firewall"]),
    ("portolan-relay", &["portolan-model", "portolan-plane"]),
    ("portolan-ebpf", &["portolan-model", "portolan-plane"]),
    ("portolan-testbed", &[]),
    ("portolan-api", &["portolan-model", "portolan-provider"]),
    (
        "portolan-config",
        &[
            "portolan-model",
            "portolan-identity",
            "portolan-gossip",
            "portolan-provider",
            "portolan-docker",
        ],
    ),
    (
        "portolan-node",
        &[
            "portolan-model",
            "portolan-api",
            "portolan-provider",
            "portolan-docker",
            "portolan-overlay",
        ],
    ),
    ("portolan-demo", &["portolan-model", "portolan-api", "portolan-testbed"]),
    (
        "portolan-command",
        &[
            "portolan-model",
            "portolan-api",
            "portolan-config",
            "portolan-docker",
            "portolan-overlay",
            "portolan-provider",
        ],
    ),
    (
        "portolan-installer",
        &[
            "portolan-model",
            "portolan-api",
            "portolan-command",
            "portolan-config",
            "portolan-docker",
            "portolan-gossip",
            "portolan-identity",
            "portolan-netfilter",
            "portolan-provider",
        ],
    ),
    (
        "portolan-cli",
        &[
            "portolan-model",
            "portolan-api",
            "portolan-command",
            "portolan-config",
            "portolan-demo",
            "portolan-gossip",
            "portolan-identity",
            "portolan-installer",
            "portolan-provider",
            "portolan-relay",
        ],
    ),
    ("portolan-e2e", &["portolan-testbed"]),
    ("portolan-chaos", &["portolan-testbed", "portolan-e2e"]),
    ("portolan-random", &["portolan-testbed", "portolan-e2e"]),
    ("portolan-parity", &["portolan-testbed", "portolan-e2e"]),
    (
        "portolan-fuzz",
        &[
            "portolan-model",
            "portolan-identity",
            "portolan-gossip",
            "portolan-provider",
            "portolan-docker",
            "portolan-dns",
            "portolan-firewall",
            "portolan-config",
        ],
    ),
    ("portolan-bench", &["portolan-testbed", "portolan-e2e"]),
];

/// The words by which code changes the kernel.
const CHANGES_THE_KERNEL: &[&str] = &[
    "EbpfPlane::open",
    "Overlay::open",
    "Tracer::start",
    "pins::remove",
    "Command::new",
    "mount(",
];

/// Crates that do no I/O, and the dependencies that they must not have.
const PURE: &[&str] = &[
    "portolan-model",
    "portolan-identity",
    "portolan-firewall",
    "portolan-plane",
    "portolan-api",
    "portolan-node",
];
const IMPURE: &[&str] = &[
    "tokio",
    "socket2",
    "rustix",
    "rtnetlink",
    "hickory-server",
    "axum",
    "nix",
    "libc",
    "getrandom",
];

/// The crates that do cryptography for the program, and the traits below them. Not `rand_core`: `imbl` has its own, for
/// the pivots with which it sorts.
const CRYPTOGRAPHIC: &[&str] = &[
    "aead",
    "chacha20",
    "chacha20poly1305",
    "cipher",
    "crypto-common",
    "curve25519-dalek",
    "digest",
    "ed25519-dalek",
    "getrandom",
    "hkdf",
    "hmac",
    "poly1305",
    "sha2",
    "snow",
    "subtle",
    "universal-hash",
    "x25519-dalek",
    "zeroize",
];

/// Names that say nothing about a file's contents.
const NAMELESS: &[&str] = &["common", "util", "utils", "helper", "helpers", "types", "misc"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns cargo's description of each crate of the workspace.
fn packages() -> Result<Vec<serde_json::Value>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .context("cargo metadata")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cargo metadata: {stderr}");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    metadata["packages"].as_array().cloned().context("no packages")
}

/// Returns the normal dependencies of each crate of the workspace, by name.
fn dependencies() -> Result<BTreeMap<String, BTreeSet<String>>> {
    let name = |v: &serde_json::Value| v["name"].as_str().map(str::to_owned);
    packages()?
        .iter()
        .map(|package| {
            let all = package["dependencies"].as_array().into_iter().flatten();
            let normal = all.filter(|d| d["kind"].is_null()).filter_map(name);
            Ok((name(package).context("a package without a name")?, normal.collect()))
        })
        .collect()
}

#[test]
fn crates_depend_in_one_direction() -> Result<()> {
    let found = dependencies()?;
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED.iter().copied().collect();
    ensure!(found.len() >= allowed.len(), "too few crates: {:?}", found.keys());
    for (name, dependencies) in &found {
        // These join the other crates, and cargo refuses circles among them.
        if name.starts_with("portolan-agent") || name == "portolan-fixtures" {
            let uses_commands = ["cli", "command", "installer"]
                .iter()
                .any(|it| dependencies.contains(&format!("portolan-{it}")));
            ensure!(
                name == "portolan-agent" || !uses_commands,
                "{name} must not depend on commands"
            );
            continue;
        }
        let may =
            allowed.get(name.as_str()).with_context(|| format!("{name} has no line in ALLOWED"))?;
        for dependency in dependencies.iter().filter(|d| d.starts_with("portolan-")) {
            ensure!(may.contains(&dependency.as_str()), "{name} must not depend on {dependency}");
        }
        let pure = PURE.contains(&name.as_str());
        for dependency in dependencies.iter().filter(|_| pure) {
            ensure!(
                !IMPURE.contains(&dependency.as_str()),
                "{name} does no I/O: why {dependency}?"
            );
        }
    }
    Ok(())
}

/// An advisory then concerns one copy, and one update removes it.
#[test]
fn the_program_links_one_version_of_each_cryptographic_crate() -> Result<()> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--edges", "normal", "--prefix", "none"])
        .args(["--package", "portolan-agent"])
        .current_dir(root())
        .output()
        .context("cargo tree")?;
    ensure!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout)?;
    for name in CRYPTOGRAPHIC {
        let lines = tree.lines().filter_map(|line| line.strip_prefix(&format!("{name} v")));
        let versions: BTreeSet<&str> = lines.filter_map(|rest| rest.split(' ').next()).collect();
        ensure!(
            versions.len() == 1,
            "{name} is linked as {versions:?}; see `cargo tree -i {name}`"
        );
    }
    Ok(())
}

/// Returns every Rust file of the workspace.
fn rust_files() -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders: Vec<PathBuf> =
        ["mesh", "dns", "tests", "bench", "ebpf"].iter().map(|f| root().join(f)).collect();
    while let Some(folder) = folders.pop() {
        let Ok(entries) = std::fs::read_dir(&folder) else {
            continue;
        };
        for entry in entries {
            let path = entry?.path();
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                files.push(path);
            }
        }
    }
    Ok(files)
}

/// Returns the text of a file without its tests.
fn code(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

/// Returns the source files of all crates by their paths from the root, without comments, empty lines and tests.
fn workspace_code() -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for file in rust_files()? {
        let path = file.strip_prefix(root())?.to_string_lossy().into_owned();
        let Some((_, module)) = path.split_once("/src/") else { continue };
        let is_test = module.split(['/', '.']).any(|name| ["tests", "testing"].contains(&name));
        if !is_test {
            let text = std::fs::read_to_string(&file)?;
            let lines =
                code(&text).lines().filter(|it| !it.is_empty() && !it.trim().starts_with("//"));
            all.insert(path, lines.collect::<Vec<_>>().join("\n"));
        }
    }
    Ok(all)
}

/// Like [`workspace_code`], without the crates that test or measure the program.
fn product_code() -> Result<BTreeMap<String, String>> {
    let mut files = workspace_code()?;
    files.retain(|path, _| !path.split('/').any(|folder| ["bench", "tests"].contains(&folder)));
    Ok(files)
}

/// Fails if one of the selected files has one of these words.
fn forbid(words: &[&str], is_selected: impl Fn(&str) -> bool) -> Result<()> {
    let mut files = product_code()?;
    files.retain(|path, _| is_selected(path));
    ensure!(files.len() > 20, "only {} files found", files.len());
    for (path, text) in files {
        let found = words.iter().find(|word| text.contains(**word));
        ensure!(found.is_none(), "{path} must not have {found:?}");
    }
    Ok(())
}

#[test]
fn the_agents_core_and_the_probes_do_not_change_the_kernel() -> Result<()> {
    forbid(CHANGES_THE_KERNEL, |path| {
        let core = path.strip_prefix("mesh/agent/src/");
        core.is_some_and(|file| !["clean.rs", "reload.rs"].contains(&file))
            || path.starts_with("mesh/components/probes")
    })
}

#[test]
fn only_one_component_finds_namespaces() -> Result<()> {
    forbid(
        &["on_docker_overlays", "ContainerNetns::open", "DOCKER_SANDBOXES", "/SandboxKey"],
        |path| {
            !["mesh/components/sandboxes", "mesh/docker", "mesh/overlay"]
                .iter()
                .any(|it| path.starts_with(it))
        },
    )
}

/// A service of a Swarm has no flags and no unit, so advice that names them has to be a `Remedy`.
#[test]
fn the_agents_messages_fit_every_deployment() -> Result<()> {
    let exempt = [
        "cli",
        "command",
        "config",
        "demo",
        "installer",
        "model/src/remedy.rs",
        // It restarts firewalld, whose unit is on the host in any deployment.
        "netfilter/src/firewalld.rs",
        "plugin",
        "provider",
    ];
    forbid(
        &[
            "--new-cluster",
            "--name",
            "--join-token",
            "LimitNOFILE",
            "systemctl",
            "--cluster",
            "--gossip-port",
            "--data-path-port",
            "--wireguard-port",
            "--http",
        ],
        |path| !exempt.iter().any(|it| path.starts_with(&format!("mesh/{it}"))),
    )
}

#[test]
fn no_crate_has_more_than_a_fifth_of_the_code() -> Result<()> {
    let (files, mut crates) = (product_code()?, BTreeMap::<&str, usize>::new());
    for (path, text) in &files {
        *crates.entry(path.split("/src/").next().unwrap_or(path)).or_default() +=
            text.lines().count();
    }
    let all: usize = crates.values().sum();
    ensure!(crates.values().all(|lines| lines * 5 <= all), "{crates:#?}");
    Ok(())
}

#[test]
fn only_one_crate_runs_the_programs_of_the_packet_filter() -> Result<()> {
    let mut runners = BTreeSet::new();
    for file in rust_files()? {
        let Ok(module) = file.strip_prefix(root().join("mesh")) else { continue };
        let text = std::fs::read_to_string(&file)?;
        let has = |words: &[&str]| words.iter().any(|word| code(&text).contains(word));
        if has(&["Command"]) && has(&["\"nft\"", "\"iptables", "\"ip6tables"]) {
            runners.extend(
                module
                    .iter()
                    .next()
                    .filter(|_| module.iter().any(|it| it == "src"))
                    .map(ToOwned::to_owned),
            );
        }
    }
    ensure!(runners.iter().eq(["netfilter"]), "{runners:?} run nft or iptables");
    Ok(())
}

#[test]
fn files_fit_in_the_head_and_have_names() -> Result<()> {
    let files = rust_files()?;
    ensure!(files.len() > 50, "only {} files found", files.len());
    for file in files {
        let lines = std::fs::read_to_string(&file)?.lines().count();
        ensure!(lines <= 600, "{} has {lines} lines; split it by idea", file.display());
        let stem = file.file_stem().and_then(|s| s.to_str()).unwrap_or_default();
        ensure!(!NAMELESS.contains(&stem), "{}: name it after what is in it", file.display());
        ensure!(stem != "mod", "{}: foo.rs beside foo/", file.display());
    }
    Ok(())
}

#[test]
fn the_readme_quotes_the_tested_trial() -> Result<()> {
    portolan_e2e::trial::check_readme()
}

#[test]
fn the_architecture_page_names_what_exists() -> Result<()> {
    let page =
        std::fs::read_to_string(root().join("ARCHITECTURE.md")).context("ARCHITECTURE.md")?;
    let code = page.split('`').skip(1).step_by(2);
    let named: Vec<&str> = code
        .filter(|text| text.contains('/') && !text.contains(char::is_whitespace))
        .filter(|text| {
            let first = text.split('/').next().unwrap_or_default();
            ["mesh", "dns", "tests", "docs", ".ci"].contains(&first)
        })
        .collect();
    ensure!(named.len() > 15, "only {} places named", named.len());
    for place in named {
        ensure!(root().join(place).exists(), "ARCHITECTURE.md names {place}, which is not there");
    }
    Ok(())
}
