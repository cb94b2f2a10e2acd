//! The contents of the packages and of the image.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::installation::{IMAGE, deploy};
use portolan_testbed::{Lab, Output, binary, output_within};

const PACKING: Duration = Duration::from_mins(4);

/// Unpacks each format in `packages` into a directory of its name.
const UNPACK: &str = "
(cd packages && sha256sum --check SHA256SUMS)
mkdir deb rpm tar image
dpkg-deb --extract packages/*.deb deb
rpm2cpio packages/*.rpm | (cd rpm && busybox cpio -id)
tar -C tar -xf packages/*.tar.gz
tar -xOf packages/portolan-image_*.tar layer.tar | tar -C image -x
";

/// Packs the program under test in some formats, and returns their directory, which is `packages` in `dir`.
pub(crate) fn pack(dir: &Path, formats: &[&str]) -> Result<PathBuf> {
    let packages = dir.join("packages");
    let mut pack = Command::new(deploy("packages"));
    pack.arg("--quick").arg(binary()?).arg(IMAGE).arg(&packages).args(formats);
    let warnings = output_within(&mut pack, PACKING)?.success()?.stderr;
    ensure!(!warnings.contains("deploy/licences:"), "{warnings}");
    Ok(packages)
}

fn sh(dir: &Path, script: &str) -> Result<Output> {
    output_within(Command::new("sh").args(["-ec", script]).current_dir(dir), PACKING)
}

#[test]
fn every_format_has_its_sum_and_the_licences_of_its_contents() -> Result<()> {
    let lab = Lab::unique("licences")?;
    let dir = lab.switch().dir();
    pack(dir, &[])?;
    let sums = sh(dir, UNPACK)?.success()?.stdout;
    ensure!(sums.matches(": OK").count() == 5, "the installer and four formats: {sums}");

    let everywhere = [
        ("LICENSE", "Apache License"),
        ("GPL-2.0-only", "GNU GENERAL PUBLIC LICENSE"),
        ("BSD-2-Clause", "Redistribution and use in source and binary forms"),
        ("crates.txt", "https://crates.io/crates/foca/"),
        ("crates.txt", "Mozilla Public License Version 2.0"),
        ("crates.txt", "Tokio Contributors"),
        ("rust.html", "The Rust Standard Library"),
        ("system/libc6", "GNU C Library"),
        ("system/common-licenses/LGPL-2.1", "GNU LESSER GENERAL PUBLIC LICENSE"),
    ];
    let in_image = [
        ("system/nftables", "GPL"),
        ("system/iptables", "GPL"),
        ("system/libmnl0", "GPL"),
        ("system/PACKAGES", "source libnftnl"),
    ];
    let installed = |format: &str| dir.join(format).join("usr/share/licenses/portolan");
    let places = [installed("deb"), installed("rpm"), installed("image"), dir.join("tar/licences")];
    let texts = places.iter().flat_map(|at| everywhere.map(|(file, words)| (at.join(file), words)));
    let of_image = in_image.map(|(file, words)| (installed("image").join(file), words));
    for (file, words) in texts.chain(of_image) {
        let text = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        ensure!(text.contains(words), "{} lacks {words:?}", file.display());
    }

    let scripts =
        sh(dir, "rpm --dbpath \"$PWD/db\" -qp --scripts packages/*.rpm")?.success()?.stdout;
    for name in ["postinst", "prerm", "postrm"] {
        let script = fs::read_to_string(deploy("package").join(name))?;
        ensure!(scripts.contains(script.trim()), "the .rpm lacks {name}: {scripts}");
    }
    Ok(())
}

#[test]
fn a_program_of_more_than_45_mb_is_not_packed() -> Result<()> {
    let lab = Lab::unique("large")?;
    let script = format!(
        "truncate -s 45000000 ballast; objcopy --add-section ballast=ballast /bin/true program; \
         {} program {IMAGE} packages tar",
        deploy("packages").display()
    );
    let refused = sh(lab.switch().dir(), &script)?;
    ensure!(!refused.status.success() && refused.stderr.contains("more than 45 MB"), "{refused:?}");
    Ok(())
}
