//! The network namespace of a table.

use std::{
    fs::{self, File},
    io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::PathBuf,
    thread,
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

#[derive(Debug)]
pub(super) enum Namespace {
    /// The namespace of the calling thread.
    Node,
    /// A file with another inode belongs to a later namespace.
    Container { file: PathBuf, inode: u64 },
}

impl Namespace {
    /// Runs a function in the namespace. Returns `None` if the namespace has ended.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<Option<T>> {
        let Self::Container { file, inode } = self else { return Ok(Some(work())) };
        let file = match File::open(file) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => {
                return Ok(None);
            }
            opened => opened?,
        };
        if file.metadata()?.ino() != *inode {
            return Ok(None);
        }
        // Entering a namespace changes the thread for good.
        let inside = || {
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(Some(work()))
        };
        thread::scope(|scope| {
            let ended = thread::Builder::new().spawn_scoped(scope, inside)?.join();
            ended.unwrap_or_else(|_| Err(io::Error::other("the thread inside it panicked")))
        })
    }
}

/// Returns the inode of the calling thread's namespace, or 0 without `/proc`.
pub(super) fn current() -> u64 {
    fs::metadata("/proc/thread-self/ns/net").map_or(0, |file| file.ino())
}
