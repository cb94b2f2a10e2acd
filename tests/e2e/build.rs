//! Builds each Rust program in a crate's `images`. They are static, so they need no libraries in a container.
//! The crates in `tests/parity` and `tests/random` use this script too.

use std::{env, error::Error, fs, path::Path, process::Command};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=images");
    for entry in fs::read_dir("images")? {
        let source = entry?.path();
        if source.extension().is_some_and(|extension| extension == "rs") {
            build(&source)?;
        }
    }
    Ok(())
}

fn build(source: &Path) -> Result<(), Box<dyn Error>> {
    let rustc = env::var_os("RUSTC").ok_or("cargo gives RUSTC")?;
    let out = env::var_os("OUT_DIR").ok_or("cargo gives OUT_DIR")?;
    let name = source.file_stem().ok_or("the source has no name")?;
    let status = Command::new(rustc)
        .args(["--edition=2024", "-O", "-Dwarnings"])
        .args(["-Ctarget-feature=+crt-static", "-Cstrip=symbols"])
        .arg("-o")
        .arg(Path::new(&out).join(name))
        .arg(source)
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("{} was not compiled: {status}", source.display()).into())
    }
}
