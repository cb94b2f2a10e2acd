//! Network namespaces, and work inside them.

pub(crate) mod engine_mounts;

use std::{
    collections::BTreeSet,
    fmt,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr},
    os::fd::{AsFd, BorrowedFd},
    path::{Path, PathBuf},
    thread,
};

use portolan_netfilter::Table;
use rustix::{
    fs::fstat,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use crate::{abort::abort, netlink::Netlink};

/// The path of the machine's `/proc` in a container. The container's own `/proc` shows only the container's
/// processes.
const IN_CONTAINERS: &str = "/host/proc";

/// Returns the directory that lists all processes of the machine by the pids that they have on the machine.
pub fn processes() -> &'static Path {
    let machines = Path::new(IN_CONTAINERS);
    if machines.join("1").exists() { machines } else { Path::new("/proc") }
}

/// Returns true if an error of opening a namespace means that it does not exist. Docker creates the file before it mounts the
/// namespace there, and removes it afterwards; setns(2) answers EINVAL in between.
pub fn is_missing_netns(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH | libc::EINVAL))
}

/// Turns the error of a namespace that does not exist into `None`.
pub(crate) fn if_present<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if is_missing_netns(&error) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Aborts the connections to these addresses in a namespace, or in that of the calling thread. Their processes get
/// `ECONNABORTED` or `ECONNRESET`. Returns their number.
///
/// # Errors
/// Fails if the namespace is gone, or if some connections may still be open.
pub fn abort_connections(
    inside: Option<&NetnsRef>,
    peers: &BTreeSet<Ipv4Addr>,
) -> io::Result<usize> {
    let work = || {
        abort(|connection| matches!(connection.peer.ip(), IpAddr::V4(ip) if peers.contains(&ip)))
    };
    inside.map_or_else(work, |at| Netns::open(at)?.run(work))
}

/// A reference to a network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetnsRef {
    /// The path of the namespace: `/run/netns/NAME`, `/proc/PID/ns/net` or a container's sandbox key.
    Path(PathBuf),
    /// The pid, on the machine, of a process in the namespace.
    Pid(u32),
}

impl NetnsRef {
    /// Returns the file of the namespace.
    pub fn path(&self) -> PathBuf {
        match self {
            Self::Path(path) => path.clone(),
            Self::Pid(pid) => processes().join(format!("{pid}/ns/net")),
        }
    }
}

impl fmt::Display for NetnsRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().display().fmt(f)
    }
}

/// An open network namespace. It exists at least as long as this value.
#[derive(Debug)]
pub(crate) struct Netns {
    file: File,
    path: PathBuf,
}

impl Netns {
    /// Opens a namespace.
    pub(crate) fn open(at: &NetnsRef) -> io::Result<Self> {
        let netns = Self::open_unchecked(at)?;
        // Enter it once, so that a file that is no namespace fails here and not halfway through the work.
        netns.run(|| Ok(()))?;
        Ok(netns)
    }

    /// Opens a file that may be no namespace.
    pub(crate) fn open_unchecked(at: &NetnsRef) -> io::Result<Self> {
        let path = engine_mounts::visible_netns(&at.path());
        Ok(Self { file: File::open(&path)?, path })
    }

    /// Names tables of nftables in the namespace. The result does not keep the namespace alive.
    pub(crate) fn table(&self, names: &[&str]) -> io::Result<Table> {
        Ok(Table::in_container(names, self.path.clone(), self.number()?))
    }

    /// Returns a number that no other namespace has while this one exists.
    pub(crate) fn number(&self) -> io::Result<u64> {
        Ok(fstat(&self.file)?.st_ino)
    }

    /// Returns true if the calling thread is in this namespace.
    pub(crate) fn is_current(&self) -> io::Result<bool> {
        let (this, current) = (fstat(&self.file)?, File::open("/proc/thread-self/ns/net")?);
        let current = fstat(current)?;
        Ok((this.st_dev, this.st_ino) == (current.st_dev, current.st_ino))
    }

    /// Opens a netlink socket in the namespace.
    pub(crate) fn netlink(&self) -> io::Result<Netlink> {
        self.run(Netlink::open)
    }

    /// Runs a closure in the namespace, on a thread of its own, because entering changes the thread for good.
    /// Programs that the closure starts run in the namespace too.
    pub(crate) fn run<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let inside = || {
            move_into_link_name_space(self.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        };
        thread::scope(|scope| scope.spawn(inside).join())
            .unwrap_or_else(|_| Err(io::Error::other("the thread inside the namespace panicked")))
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
