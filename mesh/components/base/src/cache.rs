//! Files in the state directory in which components remember what they can also learn again.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::watch, task::block_in_place, time::sleep};

/// The least interval between two attempts to write a file.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Reads a file. Returns its value, a channel for later values, and the work that writes these. That work needs a task of its
/// own, so that nothing else waits for the disk.
pub fn open<T>(path: PathBuf) -> (T, watch::Sender<T>, impl Future<Output = ()>)
where
    T: Clone + Default + Serialize + DeserializeOwned,
{
    let value: T = read(&path).unwrap_or_else(|error| {
tracing::warn!(%error, file = %path.display(), "cannot read a file of the last agent, which is ignored"); T::default() });
    let (sender, mut values) = watch::channel(value.clone());
    let writer = async move {
        let mut has_failed = false;
        while has_failed || values.changed().await.is_ok() {
            let value = values.borrow_and_update().clone();
            let written = block_in_place(|| write(&path, &value));
            if !has_failed && let Err(error) = &written {
                tracing::warn!(%error, file = %path.display(), "cannot write a file for the next agent");
            }
            has_failed = written.is_err();
            sleep(WRITE_INTERVAL).await;
        }
    };
    (value, sender, writer)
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

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_data()?;
    fs::rename(new, path)
}
