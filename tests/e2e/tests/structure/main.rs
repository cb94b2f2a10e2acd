//! Checks ARCHITECTURE.md against the code: the direction of dependencies, the length of files, and the paths that the
//! page names.

#![expect(clippy::indexing_slicing, reason = "a test of missing JSON has failed")]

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
        "portolan-agent",
        &[
            "portolan-model",
            "portolan-identity",
            "portolan-gossip",
            "portolan-overlay",
            "portolan-provider",
            "portolan-docker",
            "portolan-dns",
            "portolan-firewall",
            "portolan-netfilter",
            "portolan-plane",
            "portolan-relay",
            "portolan-ebpf",
            "portolan-api",
            "portolan-config",
            "portolan-node",
            "portolan-demo",
        ],
    ),
    ("portolan-e2e", &["portolan-testbed"]),
    ("portolan-chaos", &["portolan-testbed", "portolan-e2e"]),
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

/// The other modules of the agent's crate that each module may import.
const AGENT: &[(&str, &[&str])] = &[
    ("whoami", &[]),
    ("advice", &[]),
    ("client", &["advice"]),
    ("terminal", &[]),
    ("log", &["advice", "terminal"]),
    ("reload", &["log"]),
    ("agent", &["advice", "log", "reload"]),
    ("cli", &["advice", "agent", "client", "log", "reload", "terminal", "whoami"]),
];

/// The other parts of the daemon that each part may import.
const DAEMON: &[(&str, &[&str])] = &[
    ("process", &[]),
    ("kernel", &[]),
    ("errands", &[]),
    ("identity", &[]),
    ("sources", &[]),
    ("monitor", &["kernel"]),
    ("runner", &["kernel", "monitor"]),
    ("shared", &["identity", "kernel", "monitor", "runner"]),
    ("serve", &["identity", "kernel", "monitor", "runner", "shared", "sources"]),
    ("start", &["identity", "runner", "serve"]),
    ("systemd", &["shared"]),
    ("address", &["kernel", "systemd"]),
    ("supervise", &["address", "kernel", "runner", "shared", "systemd"]),
];

/// The words by which code changes the kernel. In the daemon, only `kernel/` has them.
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

/// Returns every path in the tree of a `use`: `a::{b, c::d}` has `a::b` and `a::c::d`.
fn expand(tree: &str) -> Vec<String> {
    let Some((prefix, rest)) = tree.split_once('{') else {
        return vec![tree.trim().to_owned()];
    };
    let (mut depth, mut branches) = (0, vec![String::new()]);
    for c in rest.chars() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth < 0 {
            break;
        }
        if c == ',' && depth == 0 {
            branches.push(String::new());
        } else if let Some(branch) = branches.last_mut() {
            branch.push(c);
        }
    }
    let paths = branches.iter().filter(|branch| !branch.trim().is_empty());
    paths.flat_map(|branch| expand(branch)).map(|path| prefix.trim().to_owned() + &path).collect()
}

/// Returns the text of a file without its tests.
fn code(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default()
}

/// Returns the paths from the crate's root that a module imports, without those in its tests.
fn imports(module: &[&str], text: &str) -> Vec<Vec<String>> {
    let trees = code(text).split(';').filter_map(|statement| {
        let (before, tree) = statement.rsplit_once("use ")?;
        let line = before.rsplit('\n').next()?;
        (line.is_empty() || line.starts_with("pub")).then_some(tree)
    });
    let own = trees.flat_map(expand).filter(|path| {
        ["crate::", "super::", "self::"].iter().any(|prefix| path.starts_with(prefix))
    });
    own.map(|path| {
        let mut at: Vec<String> = module.iter().map(|&name| name.to_owned()).collect();
        for name in path.split("::") {
            match name {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => {}
                name => at.push(name.to_owned()),
            }
        }
        at
    })
    .collect()
}

#[test]
fn the_agents_modules_depend_in_one_direction() -> Result<()> {
    let source = root().join("mesh/agent/src");
    let allowed: BTreeMap<&str, &[&str]> = AGENT.iter().copied().collect();
    let mut parts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in rust_files()? {
        let Ok(module) = file.strip_prefix(&source) else {
            continue;
        };
        let module = module.with_extension("");
        let module: Vec<&str> = module.iter().filter_map(|name| name.to_str()).collect();
        if ["lib", "main"].contains(&module[0])
            || module.iter().any(|name| name.starts_with("test"))
        {
            continue;
        }
        let may = allowed.get(module[0]);
        let may = may.with_context(|| format!("{} has no line in AGENT", module[0]))?;
        for path in imports(&module, &std::fs::read_to_string(&file)?) {
            let crosses = path[0] != module[0];
            ensure!(!crosses || may.contains(&&*path[0]), "{module:?} must not import {path:?}");
            // Items of the daemon's root, such as `now_ms`, are for all its parts.
            if let (false, "agent", [_, part, ..], [_, other, ..]) =
                (crosses, module[0], &module[..], &path[..])
                && source.join(format!("agent/{other}.rs")).exists()
            {
                let may = DAEMON.iter().find(|(name, _)| name == part);
                let (_, may) = may.with_context(|| format!("{part} has no line in DAEMON"))?;
                ensure!(
                    part == other || may.contains(&&**other),
                    "{module:?} must not import {path:?}"
                );
                if let ([_, _, file, ..], [_, _, sibling, ..]) = (&module[..], &path[..])
                    && part == other
                    && file != sibling
                {
                    let imported = parts.entry(format!("{part}/{file}")).or_default();
                    imported.insert(format!("{part}/{sibling}"));
                }
            }
        }
    }
    ensure!(parts.len() > 10, "only {} parts of the daemon found", parts.len());
    let parts = circles(parts);
    ensure!(parts.is_empty(), "these parts of the daemon import one another: {parts:#?}");
    Ok(())
}

#[test]
fn no_files_of_the_command_line_import_one_another() -> Result<()> {
    let source = root().join("mesh/agent/src");
    let is_file = |path: &String| source.join(format!("{path}.rs")).exists();
    let mut files: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in rust_files()? {
        let Ok(name) = file.strip_prefix(&source) else { continue };
        let name = name.with_extension("").to_string_lossy().into_owned();
        let module: Vec<&str> = name.split('/').collect();
        if module[0] != "cli" || module.contains(&"tests") {
            continue;
        }
        let text = std::fs::read_to_string(&file)?;
        // An item is in the file with the longest path that leads to it.
        let imported = imports(&module, &text).into_iter().filter_map(|path| {
            (1..=path.len()).rev().map(|length| path[..length].join("/")).find(is_file)
        });
        let children = code(&text).lines().filter_map(|line| {
            Some(format!("{name}/{}", line.strip_suffix(';')?.split_once("mod ")?.1))
        });
        let used = imported.chain(children).filter(|other| *other != name).collect();
        files.insert(name, used);
    }
    ensure!(files.len() > 30, "only {} files of the command line found", files.len());
    let files = circles(files);
    ensure!(files.is_empty(), "these files import one another: {files:#?}");
    Ok(())
}

/// Returns the modules that lie on circles of imports, or between them.
fn circles(mut modules: BTreeMap<String, BTreeSet<String>>) -> BTreeMap<String, BTreeSet<String>> {
    loop {
        let names: BTreeSet<String> = modules.keys().cloned().collect();
        let used: BTreeSet<String> = modules.values().flatten().cloned().collect();
        modules.retain(|name, imported| used.contains(name) && !imported.is_disjoint(&names));
        if modules.len() == names.len() {
            return modules;
        }
    }
}

#[test]
fn only_one_folder_changes_the_kernel() -> Result<()> {
    let daemon = root().join("mesh/agent/src/agent");
    let mut read = 0;
    for file in rust_files()? {
        let Ok(module) = file.strip_prefix(&daemon) else { continue };
        let module = module.to_string_lossy();
        if module.starts_with("kernel") || module.contains("test") {
            continue;
        }
        read += 1;
        let text = std::fs::read_to_string(&file)?;
        for line in code(&text).lines().filter(|line| !line.trim_start().starts_with("//")) {
            let found = CHANGES_THE_KERNEL.iter().find(|word| line.contains(**word));
            ensure!(found.is_none(), "{module} must not use {found:?}: {line}");
        }
    }
    ensure!(read > 20, "only {read} files of the daemon found");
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
                    .filter(|_| module.iter().nth(1) == Some("src".as_ref()))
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
fn the_architecture_page_names_what_exists() -> Result<()> {
    let page =
        std::fs::read_to_string(root().join("ARCHITECTURE.md")).context("ARCHITECTURE.md")?;
    ensure!(page.lines().count() < 300, "ARCHITECTURE.md is a page, not a book");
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
