//! Tests that this kernel accepts the programs of every installed clang. The other tests use the programs of this
//! build, which only one clang has compiled.

use std::{env, path::PathBuf, process::Command};

use aya::{EbpfLoader, programs::Program};

use super::*;
use crate::trace;

const SOURCES: [&str; 3] = ["fast_path", "sockets", "docker_vips"];

/// The oldest version that knows the flags of the programs.
const OLDEST: u32 = 14;

/// Returns the files in `PATH` named `clang` or `clang-<version>`, each with its name. Links count as the file they
/// lead to.
fn installed() -> BTreeMap<PathBuf, String> {
    let path = env::var_os("PATH").unwrap();
    let is_clang = |name: &str| {
        let number = name.strip_prefix("clang-").and_then(|n| n.parse().ok());
        name == "clang" || number.is_some_and(|number: u32| number >= OLDEST)
    };
    let entries = env::split_paths(&path)
        .filter_map(|dir| fs::read_dir(dir).ok())
        .flat_map(Iterator::flatten);
    let named = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let file = entry.path().canonicalize().ok()?;
        is_clang(&name).then_some((file, name))
    });
    named.collect()
}

/// Returns one clang of each version, by the version.
fn clangs() -> BTreeMap<String, String> {
    let version = |(file, name): (PathBuf, String)| {
        let output = Command::new(&file).arg("--version").output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        let version = said.lines().next().unwrap_or_default().to_owned();
        assert!(version.contains("clang version"), "{name} says {said:?}");
        (version, name)
    };
    installed().into_iter().map(version).collect()
}

/// Returns an object with the `mode` `-c`, and assembly with `-S`.
fn compile(clang: &str, mode: &str, source: &str) -> Vec<u8> {
    let output = Command::new(clang)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(env!("FAST_PATH_FLAGS").split_whitespace())
        .args([mode, &format!("bpf/{source}.bpf.c"), "-o", "-"])
        .output()
        .unwrap();
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{clang}, {source}: {complaints}");
    output.stdout
}

/// Loads all programs of an object.
pub(super) fn load(object: &[u8], pins: &Path, what: &str) -> Ebpf {
    fs::create_dir_all(pins).unwrap();
    let mut loaded = EbpfLoader::new()
        .default_map_pin_directory(pins)
        .map_pin_path(trace::SECTION, pins.join(trace::TRACED))
        .map_max_entries("flows", 1024)
        .load(object)
        .unwrap_or_else(|error| panic!("{what}: {error}"));
    for (name, program) in loaded.programs_mut() {
        let taken = match program {
            Program::SchedClassifier(program) => program.load(),
            Program::CgroupSockAddr(program) => program.load(),
            other => panic!("{what}: {name} is a {:?}", other.prog_type()),
        };
        taken.unwrap_or_else(|error| panic!("{what}: {name}: {error}"));
    }
    loaded
}

#[test]
fn the_kernel_takes_the_programs_of_every_clang() {
    let clangs = clangs();
    assert!(!clangs.is_empty(), "there is no clang");
    on_rig(|rig| {
        for (version, clang) in &clangs {
            println!("{clang}: {version}");
            let pins = rig.plane.pins.with_file_name(clang);
            for source in SOURCES {
                let object = compile(clang, "-c", source);
                let loaded = load(&object, &pins, &format!("{clang}, {source}"));
                assert!(loaded.programs().count() > 0);
            }
        }
    });
}

/// Returns the stack frames of a function's deepest calls, in bytes. Older kernels such as 6.1 round each one up to 32.
fn frames<'a>(assembly: &'a str, function: &'a str) -> Vec<(&'a str, u32)> {
    let (_, body) = assembly.split_once(&format!("\n{function}:")).unwrap();
    let (body, _) = body.split_once("# -- End function").unwrap();
    let number = |text: &str| text.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok();
    // r10 is the frame pointer. An instruction names an offset from it, or copies it and then subtracts the offset.
    let direct = body.split("r10 - ").skip(1);
    let copied = body.split("= r10\n").skip(1).filter_map(|rest| Some(rest.split_once("+= -")?.1));
    let own = direct.chain(copied).filter_map(number).max().unwrap_or(1);
    // Helpers of the kernel are called by number.
    let called = body.lines().filter_map(|line| line.trim().strip_prefix("call "));
    let chains = called.filter(|name| number(name).is_none()).map(|name| frames(assembly, name));
    let mut deepest = chains.max_by_key(|chain| bytes_of(chain)).unwrap_or_default();
    deepest.insert(0, (function, own.next_multiple_of(32)));
    deepest
}

fn bytes_of(frames: &[(&str, u32)]) -> u32 {
    frames.iter().map(|(_, bytes)| bytes).sum()
}

/// Newer kernels accept programs that older ones refuse, and a program may run on another machine than it was built on.
#[test]
fn the_programs_of_every_clang_fit_the_stack_of_older_kernels() {
    for clang in clangs().values() {
        let assembly = String::from_utf8(compile(clang, "-S", "fast_path")).unwrap();
        for program in links::PROGRAMS {
            let frames = frames(&assembly, program);
            println!("{clang}: {frames:?}");
            assert!(frames.len() > 1 && bytes_of(&frames) <= 512, "{clang}: {frames:?}");
        }
    }
}
