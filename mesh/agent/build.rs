//! Sets `PORTOLAN_RUSTC_VERSION`, the version of the compiler that builds the agent, and options of the linker.

use std::{env, ffi::OsStr, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=RUSTC");
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let version = output(&rustc, &["--version"]);
    // `rustc 1.95.0 (0123abcd 2026-04-14)`
    let version = version.as_deref().and_then(|text| text.split(' ').nth(1)).unwrap_or("unknown");
    println!("cargo::rustc-env=PORTOLAN_RUSTC_VERSION={version}");

    // The tests start a debug build thousands of times. At a fixed address, it need not relocate 280,000 pointers each time.
    let is_static =
        env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|it| it == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_ENV", "gnu") && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }

    // These options save 3 MB.
    let target = "x86_64-unknown-linux-gnu";
    if is_static && is("TARGET", target) && is("HOST", target) {
        // Only the linker that comes with rustup's compiler merges identical functions.
        let libraries = output(&rustc, &["--print", "target-libdir"]);
        if libraries.is_some_and(|it| Path::new(it.trim()).with_file_name("bin/gcc-ld").exists()) {
            println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        }
        // A static program relocates itself, and glibc reads packed relocations from 2.36 on.
        let glibc = output("getconf".as_ref(), &["GNU_LIBC_VERSION"]);
        let minor = glibc.and_then(|it| it.trim().strip_prefix("glibc 2.")?.parse::<u32>().ok());
        if minor.is_some_and(|minor| minor >= 36) {
            println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
        }
    }
}

fn output(program: &OsStr, arguments: &[&str]) -> Option<String> {
    String::from_utf8(Command::new(program).args(arguments).output().ok()?.stdout).ok()
}
