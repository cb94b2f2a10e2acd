//! Builds `images/probe.rs`, the server of the scenarios. It is static, so it needs no libraries in a container.

use std::{env, error::Error, path::Path, process::Command};

const SOURCE: &str = "images/probe.rs";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let rustc = env::var_os("RUSTC").ok_or("cargo gives RUSTC")?;
    let out = env::var_os("OUT_DIR").ok_or("cargo gives OUT_DIR")?;
    let status = Command::new(rustc)
        .args(["--edition=2024", "-O", "-Dwarnings", "-Ctarget-feature=+crt-static", SOURCE, "-o"])
        .arg(Path::new(&out).join("probe"))
        .status()?;
    status.success().then_some(()).ok_or(format!("{SOURCE} was not compiled: {status}").into())
}
