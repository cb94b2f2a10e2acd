//! The unix socket of the admin API.

use std::{
    fs, io,
    os::{
        fd::OwnedFd,
        unix::{fs::FileTypeExt, net::UnixStream},
    },
    path::Path,
};

use anyhow::{Context, bail};
use rustix::fs::{Mode, fchmod};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 4096;

/// Listens on a socket that only the agent's user can open. Creates its directory if necessary.
/// Replaces a socket that a dead agent left.
///
/// # Errors
/// Fails if another agent answers on the socket, or if the system refuses.
pub(crate) fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)
            .with_context(|| format!("socket: cannot create {}", dir.display()))?;
    }
    make_room(path)?;
    listen(path).with_context(|| {
        format!("socket: cannot listen on {}; choose another path with --socket", path.display())
    })
}

/// Removes the socket. Accepts that it may be gone already.
pub(crate) fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("socket: cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Removes a socket on which nobody answers.
fn make_room(path: &Path) -> anyhow::Result<()> {
    let present = match fs::symlink_metadata(path) {
        Ok(present) => present,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(error).with_context(|| format!("socket: cannot check {}", path.display()));
        }
    };
    if !present.file_type().is_socket() {
        bail!(
            "socket: {} exists but is not a socket; move it away, or choose another path with --socket",
            path.display()
        );
    }
    match UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => remove(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => {
            Err(error).with_context(|| format!("socket: cannot connect to {}", path.display()))
        }
        Ok(_) => bail!(
            "socket: another agent is already listening on {}; stop it, or choose another path with --socket",
            path.display()
        ),
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The file gets the mode that the socket has when it is bound (`unix_bind` in the kernel). So
    // other users cannot open it at any moment.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    socket.bind(&SockAddr::unix(path)?)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(OwnedFd::from(socket).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn the_socket_is_closed_to_others_and_its_directory_made() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/portolan/agent.sock");
        let _listener = bind(&path).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_living_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.sock");
        drop(bind(&path).unwrap());
        assert!(path.exists());
        let _living = bind(&path).unwrap();
        let error = bind(&path).unwrap_err().to_string();
        assert!(error.contains("another agent is already listening"), "{error}");
        assert!(UnixStream::connect(&path).is_ok());
    }

    #[tokio::test]
    async fn files_other_than_sockets_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.sock");
        fs::write(&path, "precious").unwrap();
        let error = bind(&path).unwrap_err().to_string();
        assert!(error.contains("is not a socket"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }

    #[tokio::test]
    async fn a_path_too_long_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let error = bind(&dir.path().join("x".repeat(200))).unwrap_err();
        assert!(error.to_string().contains("--socket"), "{error}");
    }
}
