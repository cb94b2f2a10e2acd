//! Installs and removes the systemd unit that restricts a node's ports before Docker starts. It cannot run in a container, so it gets
//! a copy of this binary. Jobs can write only to the node's `/usr`, and systemd also reads units below `/usr/local`.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use portolan_config::swarm_service::{BOOT_UNIT, BOOT_UNIT_LINK, NODE_USR};
use portolan_docker::Control;
use serde_json::Value;

use crate::{json::text, spec::VOLUME};

/// The package's unit, and the state directory in it.
const TEMPLATE: &str = include_str!("../../../deploy/portolan-boot.service");
const PACKAGE_STATE_DIR: &str = "/var/lib/portolan";
/// The directories below the node's `/usr`.
const UNITS: &str = "local/lib/systemd/system";
/// Under `SELinux`, systemd starts a program here (`usr_t`) in `unconfined_service_t`. One below `lib` (`lib_t`) would stay in
/// `init_t`, which may not run `nft`. See `corecmd_bin_domtrans` in Fedora's policy.
const PROGRAMS: &str = "local/libexec/portolan";
/// The place of the programs in 0.7. An upgrade to 0.8 left a link there.
const OLD_PROGRAMS: &str = "local/lib/portolan";
/// The image's `nft`.
const NFT: &str = "/bin/nft";

/// Installs or upgrades the unit. Does nothing on a node without systemd, whose agent warns if it has restrictions.
pub(super) async fn install(engine: &Control) -> Result<()> {
    if !Path::new("/run/systemd/system").exists() {
        return Ok(());
    }
    let volume: Value = engine.get(&format!("/volumes/{VOLUME}")).await?;
    let usr = Path::new(NODE_USR);

    let programs = usr.join(PROGRAMS);
    replace_file(&programs.join("portolan"), &fs::read("/proc/self/exe")?, 0o755)?;
    if portolan_netfilter::has_nft_of_node() {
        remove_if_present(fs::remove_dir_all(programs.join("nft")))?;
    } else {
        copy_nft(&programs.join("nft")).context("cannot copy nft")?;
    }
    write_unit(usr, text(&volume, "/Mountpoint"))
}

/// Removes the unit and its programs.
pub(super) fn remove(usr: &Path) -> io::Result<()> {
    let link = usr.join(BOOT_UNIT_LINK);
    // On a read-only `/usr`, even the removal of a missing file fails.
    for file in [&link, &usr.join(UNITS).join(BOOT_UNIT)] {
        if file.symlink_metadata().is_ok() {
            fs::remove_file(file)?;
        }
    }
    for programs in [OLD_PROGRAMS, PROGRAMS].map(|path| usr.join(path)) {
        if programs.symlink_metadata().is_ok() {
            fs::remove_dir_all(programs)?;
        }
    }

    // These stay if they have other units.
    for directory in link.ancestors().skip(1).take(3) {
        drop(fs::remove_dir(directory));
    }
    Ok(())
}

fn write_unit(usr: &Path, state_dir: &str) -> Result<()> {
    replace_file(&usr.join(UNITS).join(BOOT_UNIT), unit(state_dir)?.as_bytes(), 0o644)?;

    let link = usr.join(BOOT_UNIT_LINK);
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    if link.symlink_metadata().is_err() {
        symlink(format!("../{BOOT_UNIT}"), link)?;
    }
    Ok(())
}

/// Returns the unit for an agent whose state is in this directory of the node.
fn unit(state_dir: &str) -> Result<String> {
    let needs_quoting =
        |letter: char| letter.is_whitespace() || letter.is_control() || "\"'\\%$;".contains(letter);
    ensure!(
        state_dir.starts_with('/') && !state_dir.contains(needs_quoting),
        "the path of volume {VOLUME}, {state_dir:?}, cannot be used in a systemd unit"
    );

    let command = format!(
        "Environment=PATH=/usr/{PROGRAMS}/nft:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin\nExecStart=/usr/{PROGRAMS}/portolan "
    );
    Ok(TEMPLATE.replace("ExecStart=portolan ", &command).replace(PACKAGE_STATE_DIR, state_dir))
}

/// Copies the image's `nft` with its libraries, for a node that has none or an old one. A script starts it through its own loader.
fn copy_nft(directory: &Path) -> Result<()> {
    let libraries = portolan_netfilter::libraries_of_nft(NFT)?;

    let mut loader = None;
    for path in libraries.iter().map(String::as_str).chain([NFT]) {
        let name = path.rsplit('/').next().unwrap_or(path);
        replace_file(&directory.join("lib").join(name), &fs::read(path)?, 0o755)?;
        if name.starts_with("ld-") {
            loader = Some(name);
        }
    }

    let loader = loader.context("it has no dynamic loader")?;
    let lib = format!("/usr/{PROGRAMS}/nft/lib");
    let script = format!(
        "#!/bin/sh\nexec {lib}/{loader} --inhibit-cache --library-path {lib} {lib}/nft \"$@\"\n"
    );
    Ok(replace_file(&directory.join("nft"), script.as_bytes(), 0o755)?)
}

/// Writes a file so that a power cut leaves the old or the new one.
fn replace_file(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    if fs::read(path).is_ok_and(|present| present == contents) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;

    let partial = path.with_added_extension("part");
    let written = fs::write(&partial, contents)
        .and_then(|()| fs::set_permissions(&partial, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::File::open(&partial)?.sync_all())
        .and_then(|()| fs::rename(&partial, path));
    written.inspect_err(|_| drop(fs::remove_file(&partial)))
}

fn remove_if_present(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_names_the_volume_and_leaves_nothing_behind() {
        let usr = tempfile::tempdir().unwrap();
        write_unit(usr.path(), "/srv/old").unwrap();
        write_unit(usr.path(), "/srv/docker/volumes/portolan_state/_data").unwrap();

        let unit = fs::read_to_string(usr.path().join(BOOT_UNIT_LINK)).unwrap();
        let command = "ExecStart=/usr/local/libexec/portolan/portolan boot /srv/docker/volumes/portolan_state/_data\n";
        assert!(unit.contains(command) && !unit.contains(PACKAGE_STATE_DIR), "{unit}");

        remove(usr.path()).unwrap();
        assert_eq!(fs::read_dir(usr.path().join("local/lib")).unwrap().count(), 0);
    }

    #[test]
    fn a_removal_deletes_the_link_at_the_old_place_of_the_programs() {
        let usr = tempfile::tempdir().unwrap();
        let [old, new] = [OLD_PROGRAMS, PROGRAMS].map(|path| usr.path().join(path));
        replace_file(&new.join("portolan"), b"new", 0o755).unwrap();
        fs::create_dir_all(old.parent().unwrap()).unwrap();
        symlink(&new, &old).unwrap();

        remove(usr.path()).unwrap();
        assert!(old.symlink_metadata().is_err() && !new.exists());
    }

    #[test]
    fn a_path_that_would_change_the_unit_is_refused() {
        for path in ["", "/srv/a b", "/srv/%n", "/srv\nExecStart=/bin/true"] {
            assert!(unit(path).is_err(), "{path}");
        }
    }
}
