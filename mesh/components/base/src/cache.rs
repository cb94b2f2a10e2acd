//! Files in the state directory in which components remember what they can also learn again.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{sleep, timeout},
};

/// The least interval between two attempts to write a file.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the check that nobody has deleted a file.
pub const PRESENCE_INTERVAL: Duration = Duration::from_secs(10);

/// The least number of bytes by which a file of [`reserving_writer`] can grow on a full disk.
const RESERVE: usize = 16 << 10;

/// The result of reading a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stored<T> {
    /// The file does not exist.
    Missing,
    /// The file cannot be read or parsed, for this reason.
    Damaged(String),
    /// The file's value.
    Intact(T),
}

/// Reads a file. Returns its value, and the results of [`writer`].
pub fn open<T>(path: PathBuf) -> (T, watch::Sender<T>, impl Future<Output = ()>)
where
    T: Clone + Default + Serialize + DeserializeOwned,
{
    let value: T = read(&path).unwrap_or_else(|error| {
        tracing::warn!(%error, ?path, "cannot read a cache file; starting with an empty cache");
        T::default()
    });
    let (sender, work) = writer(vec![path], value.clone());
    (value, sender, work)
}

/// Returns a channel for the values after `initial`, and the work that writes them to each of the files. That work needs a
/// task of its own, so that nothing else waits for the disk.
pub fn writer<T: Clone + Serialize>(
    paths: Vec<PathBuf>,
    initial: T,
) -> (watch::Sender<T>, impl Future<Output = ()>) {
    start(paths, initial, write, watch::Sender::default())
}

/// Like [`writer`], for files that have to change even on a full disk. `failure` gets the reason while they cannot. Pass
/// two paths, because a crash may leave one of the files half written.
pub fn reserving_writer<T: Clone + Serialize>(
    paths: Vec<PathBuf>,
    initial: T,
    failure: watch::Sender<Option<String>>,
) -> (watch::Sender<T>, impl Future<Output = ()>) {
    start(paths, initial, write_with_reserve, failure)
}

fn start<T: Clone + Serialize>(
    paths: Vec<PathBuf>,
    initial: T,
    write: fn(&Path, &T) -> io::Result<()>,
    failure: watch::Sender<Option<String>>,
) -> (watch::Sender<T>, impl Future<Output = ()>) {
    let (sender, values) = watch::channel(initial);
    let mut writer = Writer { paths, values, write, failure };
    let work = async move {
        let mut has_written = false;
        loop {
            if writer.failure.borrow().is_none() {
                match timeout(PRESENCE_INTERVAL, writer.values.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return,
                    Err(_) if has_written && block_in_place(|| writer.is_missing()) => {}
                    Err(_) => continue,
                }
            }
            has_written = true;
            block_in_place(|| writer.flush());
            sleep(WRITE_INTERVAL).await;
        }
    };
    (sender, work)
}

impl<T: DeserializeOwned> Stored<T> {
    /// Reads a file.
    pub fn read(path: &Path) -> Self {
        match read::<Option<T>>(path) {
            Ok(value) => value.map_or(Self::Missing, Self::Intact),
            Err(error) => Self::Damaged(format!("cannot read {}: {error}", path.display())),
        }
    }
}

impl<T> Stored<T> {
    /// Falls back on a second copy of the file.
    #[must_use]
    pub fn or(self, copy: Self) -> Self {
        match (self, copy) {
            (Self::Missing, copy) | (Self::Damaged(_), copy @ Self::Intact(_)) => copy,
            (original, _) => original,
        }
    }

    /// Returns the value of an intact file.
    pub const fn value(&self) -> Option<&T> {
        match self {
            Self::Intact(value) => Some(value),
            Self::Missing | Self::Damaged(_) => None,
        }
    }
}

/// Writes the latest value, also when its task is cancelled.
struct Writer<T: Clone + Serialize> {
    paths: Vec<PathBuf>,
    values: watch::Receiver<T>,
    write: fn(&Path, &T) -> io::Result<()>,
    failure: watch::Sender<Option<String>>,
}

impl<T: Clone + Serialize> Writer<T> {
    fn is_missing(&self) -> bool {
        !self.paths.iter().all(|path| path.exists())
    }

    fn flush(&mut self) {
        let value = self.values.borrow_and_update().clone();
        let written = self.paths.iter().try_for_each(|path| (self.write)(path, &value));
        if self.failure.borrow().is_none()
            && let Err(error) = &written
        {
            tracing::warn!(%error, paths = ?self.paths, "cannot write a cache file; retrying");
        }
        crate::publish(&self.failure, written.err().map(|error| error.to_string()));
    }
}

impl<T: Clone + Serialize> Drop for Writer<T> {
    fn drop(&mut self) {
        if self.values.borrow().has_changed() {
            self.flush();
        }
    }
}

/// Reads a file. A missing one has the default value.
pub fn read<T: Default + DeserializeOwned>(path: &Path) -> io::Result<T> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Removes a file if it exists. Its writer must have ended.
pub fn remove(path: &Path) -> Result<(), String> {
    [path, &path.with_extension("new")].into_iter().try_for_each(|path| {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("cannot remove {}: {error}", path.display()))
            }
            _ => Ok(()),
        }
    })
}

/// Replaces a file, and waits for the disk.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace(path, &serde_json::to_vec(value)?)
}

/// Replaces a file, and pads it with spaces. If the disk has no room for a new file, this overwrites the old one.
fn write_with_reserve(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(value)?;
    let needed = bytes.len();
    bytes.resize(needed + RESERVE, b' ');
    let Err(error) = replace(path, &bytes) else { return Ok(()) };

    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    let room = fs::metadata(path).ok().and_then(|old| usize::try_from(old.len()).ok());
    let Some(room) = room.filter(|room| is_full && *room >= needed) else { return Err(error) };
    // The unfinished file has taken the disk's last blocks.
    drop(fs::remove_file(path.with_extension("new")));
    bytes.resize(room, b' ');
    let mut file = File::options().write(true).open(path)?;
    file.write_all(&bytes)?;
    file.sync_data()
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_data()?;
    fs::rename(new, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
