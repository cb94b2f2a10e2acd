//! A disk that a test can fill.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use portolan_testbed::output_within;

use crate::PATIENCE;

/// A small file system in memory. Drop unmounts it.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one with a size such as `256k`.
    pub fn mount(at: &Path, size: &str) -> Result<Self> {
        fs::create_dir_all(at)?;
        let disk = Self(at.to_owned());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "portolan-test"]);
        output_within(mount.arg(at), PATIENCE)?.success()?;
        Ok(disk)
    }

    /// Mounts it again with an option such as `ro`.
    pub fn remount(&self, option: &str) -> Result<()> {
        let mut mount = Command::new("mount");
        let options = format!("remount,{option}");
        output_within(mount.args(["-o", &options]).arg(&self.0), PATIENCE)?.success()?;
        Ok(())
    }

    /// Fills the file system with a file.
    pub fn fill(&self) -> Result<()> {
        let mut file = fs::File::create(self.0.join("ballast"))?;
        while file.write_all(&[0; 1024]).is_ok() {}
        Ok(())
    }

    /// Removes that file.
    pub fn free(&self) -> Result<()> {
        Ok(fs::remove_file(self.0.join("ballast"))?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut unmount = Command::new("umount");
        drop(output_within(unmount.arg("--lazy").arg(&self.0), PATIENCE));
    }
}
