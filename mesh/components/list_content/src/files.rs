//! A directory with one file for each content. These functions block.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use base::cache;
use portolan_model::is_list_name;

use crate::Content;

/// Reads a content. `key` is a list's name or a hash.
pub fn read(dir: &Path, key: &str) -> io::Result<Content> {
    let text: Option<String> = cache::read(&path(dir, key)?)?;
    Content::parse(text.ok_or(io::ErrorKind::NotFound)?).map_err(io::Error::other)
}

/// Returns true if a content's file exists.
pub fn exists(dir: &Path, key: &str) -> bool {
    path(dir, key).is_ok_and(|path| path.exists())
}

/// Writes a content, and waits for the disk.
pub fn write(dir: &Path, key: &str, content: &Content) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    cache::write(&path(dir, key)?, &content.text)
}

/// Removes all files but those with these keys, and the directory itself if there are no keys.
pub fn retain(dir: &Path, keys: &[&str]) -> io::Result<()> {
    if keys.is_empty() {
        return match fs::remove_dir_all(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        };
    }

    let kept = keys.iter().map(|key| path(dir, key)).collect::<io::Result<BTreeSet<_>>>()?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if !kept.contains(&path) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Removes the directory if it exists.
pub fn remove(dir: &Path) -> Result<(), String> {
    retain(dir, &[]).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

fn path(dir: &Path, key: &str) -> io::Result<PathBuf> {
    let path = is_list_name(key).then(|| dir.join(format!("{key}.json")));
    path.ok_or_else(|| io::ErrorKind::InvalidFilename.into())
}
