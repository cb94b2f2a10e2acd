//! Puts this program into a manager's `/usr/local/bin`, and removes it. Never touches a program of somebody else.

use std::{fs, io, os::unix::fs::PermissionsExt, path::Path};

use portolan_config::swarm_service::NODE_USR;
use sha2::{Digest, Sha256};

/// The paths below the node's `/usr`.
const PROGRAM: &str = "local/bin/portolan";
const PACKAGED: &str = "bin/portolan";
/// The file with the checksums of the programs that this module has written.
const RECEIPT: &str = "local/bin/.portolan.sha256";
const PARTIAL: &str = "local/bin/.portolan.part";

/// Does [`install`] with the running program, in a job or a helper container. One of them waits for the other.
pub(super) fn install_own() -> io::Result<()> {
    let usr = fs::File::open(NODE_USR)?;
    usr.lock()?;
    install(Path::new(NODE_USR), &fs::read("/proc/self/exe")?)
}

/// Installs or upgrades the program, unless the node has one of the package or the operator.
fn install(usr: &Path, program: &[u8]) -> io::Result<()> {
    if usr.join(PACKAGED).exists() {
        // Ours would hide the package's.
        return remove(usr);
    }
    let (path, sum) = (usr.join(PROGRAM), checksum(program));
    let old = own_checksum(usr);
    if old.as_ref() == Some(&sum) || (old.is_none() && path.symlink_metadata().is_ok()) {
        return Ok(());
    }
    let partial = usr.join(PARTIAL);
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| {
        fs::write(&partial, program)?;
        fs::set_permissions(&partial, fs::Permissions::from_mode(0o755))?;
        // The receipt is true whether or not the rename happens.
        fs::write(usr.join(RECEIPT), format!("{sum}\n{}", old.unwrap_or_default()))?;
        fs::rename(&partial, &path)
    });
    written.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Removes the program if [`install`] has put it there.
pub(super) fn remove(usr: &Path) -> io::Result<()> {
    let own = own_checksum(usr).map(|_| PROGRAM);
    let paths = own.into_iter().chain([PARTIAL, RECEIPT]).map(|name| usr.join(name));
    paths.filter(|path| path.exists()).try_for_each(fs::remove_file)
}

/// Returns the checksum of the node's program, if this module has written it.
fn own_checksum(usr: &Path) -> Option<String> {
    let receipt = fs::read_to_string(usr.join(RECEIPT)).ok()?;
    let sum = checksum(&fs::read(usr.join(PROGRAM)).ok()?);
    receipt.lines().any(|line| line == sum).then_some(sum)
}

fn checksum(program: &[u8]) -> String {
    Sha256::digest(program).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_program_is_replaced_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (usr, path) = (dir.path(), dir.path().join(PROGRAM));
        install(usr, b"one").unwrap();
        install(usr, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        remove(usr).unwrap();
        assert_eq!(fs::read_dir(usr.join("local/bin")).unwrap().count(), 0);

        install(usr, b"one").unwrap();
        fs::write(&path, "the operator's").unwrap();
        install(usr, b"two").unwrap();
        remove(usr).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"the operator's");
    }

    #[test]
    fn the_program_gives_way_to_a_package() {
        let dir = tempfile::tempdir().unwrap();
        install(dir.path(), b"one").unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        fs::write(dir.path().join(PACKAGED), "the package's").unwrap();
        install(dir.path(), b"two").unwrap();
        assert!(!dir.path().join(PROGRAM).exists());
    }
}
