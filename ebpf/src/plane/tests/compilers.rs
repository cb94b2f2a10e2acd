//! Tests that this kernel accepts the programs of every installed clang. The other tests use the programs of this
//! build, which only one clang has compiled.

use std::{env, process::Command};

use super::*;
use crate::maps;

const SOURCES: [&str; 3] = ["fast_path", "sockets", "docker_vips"];

/// Returns one clang of each version that `build.rs` may choose, by the version.
fn clangs() -> BTreeMap<String, String> {
    let names = (14..=25).map(|version| format!("clang-{version}")).chain(["clang".into()]);
    let with_version = |name| {
        let version = Command::new(&name).arg("-dumpversion").output().ok()?.stdout;
        Some((String::from_utf8(version).unwrap(), name))
    };
    names.filter_map(with_version).collect()
}

/// Returns an object with the `mode` `-c`, and assembly with `-S`.
pub(super) fn compile(clang: &str, mode: &str, source: &str) -> Vec<u8> {
    let output = Command::new(clang)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/bpf"))
        .args(env!("FAST_PATH_FLAGS").split_whitespace())
        .args([mode, &format!("{source}.bpf.c"), "-o", "-"])
        .output()
        .unwrap();
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{clang}, {source}: {complaints}");
    output.stdout
}

#[test]
fn the_kernel_takes_the_programs_of_every_clang() {
    let clangs = clangs();
    assert!(!clangs.is_empty(), "there is no clang");
    in_namespaces(|bpf, _| {
        for (version, clang) in &clangs {
            println!("{clang}: {version}");
            for source in SOURCES {
                let object = compile(clang, "-c", source);
                let loaded = maps::load(&object, &bpf.join(clang), &[("flows", 1024)]).unwrap();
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
        for program in [FROM_OUTSIDE, FROM_MESH, FROM_TASK] {
            let frames = frames(&assembly, program);
            println!("{clang}: {frames:?}");
            assert!(frames.len() > 1 && bytes_of(&frames) <= 512, "{clang}: {frames:?}");
        }
    }
}
